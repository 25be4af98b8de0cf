"""A pytest plugin that lets the calls of the CLI in one test share a parser, which takes 15 ms to build."""

import os
from functools import lru_cache
from importlib import import_module

import pytest


@pytest.fixture(scope="session", autouse=True)
def _reuse_cli_parser():
    module = import_module("pyraft.cli.main")  # As an attribute, this name is the function.
    make_parser = module.make_parser
    # Defaults come from the environment. It includes PYTEST_CURRENT_TEST, so each test gets a new parser.
    parser_for = lru_cache(maxsize=32)(lambda _environment, *command: make_parser(*command))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            module, "make_parser", lambda *command: parser_for(frozenset(os.environ.copy().items()), *command)
        )
        yield
