"""Check that ``import pyraft`` is lazy and still exposes every public name."""

import inspect
import pydoc
from importlib import import_module
from typing import get_type_hints

import pytest

import pyraft
from tests.support.project import run_python
from tools.generate_reference import PUBLIC_MODULES

SLOW = {"asyncio", "ssl", "subprocess", "grpc", "lmdb", "msgpack"}


def test_importing_pyraft_imports_nothing_else():
    probe = "import sys; before = {*sys.modules}; import pyraft; print(*{*sys.modules} - before)"

    assert sorted(run_python(probe).split()) == ["pyraft", "pyraft._util", "pyraft._util.version"]


def test_importing_raft_and_fsm_loads_no_slow_modules():
    probe = f"import sys; from pyraft import FSM, Config, Raft; print(*{SLOW} & {{*sys.modules}})"

    assert run_python(probe).split() == []


def test_a_subinterpreter_can_import_raft_and_run():
    """Each interpreter of an InterpreterPoolExecutor imports the program again, and refuses most extension modules."""
    program = "from pyraft import FSM, Config, Raft, VersionedFSM, run; print(Raft.__name__, flush=True)"

    assert (
        run_python(f"from concurrent import interpreters; interpreters.create().exec({program!r})").strip()
        == "Raft"
    )


def public_objects(module):
    for name in PUBLIC_MODULES[module] or import_module(module).__all__:
        value = getattr(import_module(module), name)
        yield value
        for member in filter(
            lambda member: not member.startswith("_"), dir(value) if inspect.isclass(value) else ()
        ):
            found = inspect.getattr_static(value, member, None)
            yield found.fget if isinstance(found, property) else getattr(found, "__func__", found)


@pytest.mark.parametrize("module", PUBLIC_MODULES)
def test_public_annotations_can_be_evaluated(module):
    """Annotations are evaluated on demand, so one may fail, or find a method that is called ``list``."""
    for value in public_objects(module):
        for each in value, getattr(value, "__init__", None):
            if inspect.isfunction(each):
                inspect.signature(each)
            if inspect.isfunction(each) or inspect.isclass(each):
                get_type_hints(each)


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
