"""Check that ``import pyraft`` is lazy and still exposes every public name."""

import ast
import importlib
import pydoc
from pathlib import Path

import pytest

import pyraft
from tests.support.project import run_python

SLOW = {"asyncio", "ssl", "subprocess", "grpc", "lmdb", "msgpack"}


def test_importing_pyraft_imports_nothing_else():
    probe = "import sys; before = {*sys.modules}; import pyraft; print(*{*sys.modules} - before)"

    assert run_python(probe).split() == ["pyraft"]


def test_importing_raft_and_fsm_loads_no_slow_modules():
    probe = f"import sys; from pyraft import FSM, Config, Raft; print(*{SLOW} & {{*sys.modules}})"

    assert run_python(probe).split() == []


def test_lazy_exports_match_the_type_checking_imports():
    """Type checkers read the import statements, while the runtime uses a lookup table."""
    seen = {}
    for node in ast.walk(ast.parse(Path(pyraft.__file__).read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            module = importlib.import_module(f"pyraft.{node.module}")
            seen |= {alias.name: getattr(module, alias.name) for alias in node.names}

    assert {name: getattr(pyraft, name) for name in pyraft.__all__} == seen
    assert len(set(pyraft.__all__)) == len(pyraft.__all__)


def test_star_import_dir_and_pydoc_show_the_public_names():
    everything = {}
    exec("from pyraft import *", everything)

    assert everything.keys() >= {*pyraft.__all__}
    assert {*dir(pyraft)} >= {*pyraft.__all__, "__version__", "metrics", "logstore", "snapshots", "transport"}
    assert "class Raft(" in pydoc.plain(pydoc.render_doc(pyraft))


def test_submodules_are_available_without_explicit_import():
    program = "import pyraft; print(pyraft.metrics.METRICS[0].name, pyraft.transport.InmemNetwork.__name__)"

    assert run_python(program).split()[1] == "InmemNetwork"


def test_misspelled_name_raises():
    with pytest.raises(AttributeError, match="'pyraft' has no attribute 'Rafd'"):
        pyraft.Rafd  # noqa: B018
    with pytest.raises(ImportError, match="cannot import name 'Rafd'"):
        exec("from pyraft import Rafd")
