"""Fixtures for scripted reads."""

from contextlib import ExitStack

import pytest

from tests.support.read_scripts import ReadScript


@pytest.fixture
def script():
    """A function that starts a ``ReadScript``, which is closed when the test ends."""
    with ExitStack() as stack:

        def start(*args, **kwargs):
            cluster = stack.enter_context(ReadScript(*args, **kwargs))
            cluster.begin()
            return cluster

        yield start
