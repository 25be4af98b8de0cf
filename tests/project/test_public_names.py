"""Check that ``import pyraft`` is lazy and still exposes every public name."""

import inspect
import pydoc

import pytest

import pyraft
from tests.support.project import run_python

SLOW = {"asyncio", "ssl", "subprocess", "grpc", "lmdb", "msgpack"}


def test_importing_pyraft_imports_nothing_else():
    probe = "import sys; before = {*sys.modules}; import pyraft; print(*{*sys.modules} - before)"

    assert sorted(run_python(probe).split()) == ["pyraft", "pyraft._version"]


def test_importing_raft_and_fsm_loads_no_slow_modules():
    probe = f"import sys; from pyraft import FSM, Config, Raft; print(*{SLOW} & {{*sys.modules}})"

    assert run_python(probe).split() == []


def test_public_signatures_can_be_inspected():
    """Annotations are evaluated on demand, so one may fail, or find a method that is called ``list``."""
    for name in pyraft.__all__:
        value = getattr(pyraft, name)
        for function in filter(inspect.isfunction, [value, *vars(value).values()]):
            inspect.signature(function)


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
