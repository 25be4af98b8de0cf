"""Run seeds or tests against a mutant, in a forked process that imports the mutated source from memory."""

import gc
import logging
import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from time import process_time
from typing import NamedTuple

import pytest

from .mutant import Mutant
from .planting import PROJECT, plant_in_imports
from .staleness import reference_error

SEED_SECONDS = 10.0  # The virtual duration of a seed, as in `make simulate-each`.
# The CPU seconds after which a seed or a test counts as hung. Unlike real time, they do not depend on load.
_HANG_SECONDS = 60.0
_PRELOADED = "tests.fuzz.scenarios", "pyraft.cli.main", "hypothesis", "pdb", "unittest.mock"
_PINNED = "tests/sim/smoke/test_digests.py"  # It fails after any change of behavior, even a harmless one.


class Failure(NamedTuple):
    """A seed or a test that failed.

    Attributes:
        check: A seed such as "short seed 7", or the node ID of a test.
        is_broken: Whether the code could not run, for example because of a NameError, so that no checker or
            assertion detected a bug.
    """

    check: str
    text: str
    is_broken: bool = False


def preload() -> None:
    """Import what the library and the tests depend on, so that a trial need only import the project."""
    for name in _PRELOADED:
        import_module(name)
    for name in list(sys.modules):
        if f"{name}.".startswith(("pyraft.", "tests.fuzz.")):
            del sys.modules[name]
    gc.collect()
    gc.freeze()


def run_seeds(mutant: Mutant | None, workload: str, seeds: Iterable[str], seconds: float) -> Failure | None:
    """Return the first failure among ``seeds``. No further seed starts after ``seconds`` of CPU time."""
    return _in_child(mutant, partial(_run_seeds, workload, seeds, seconds))


def run_tests(mutant: Mutant | None, tests: Sequence[str]) -> Failure | None:
    """Return the first failure among ``tests``, which are paths or node IDs.

    Without a mutant, it is also a failure if pytest cannot find them.
    """
    return _in_child(mutant, partial(_run_tests, tests, mutant is None))


class _Reporter:
    """The child's end of a trial, which is also a pytest plugin."""

    def __init__(self, parent: Connection) -> None:
        self._parent = parent

    def start(self, check: str) -> None:
        self._parent.send(check)
        signal.setitimer(signal.ITIMER_PROF, _HANG_SECONDS)  # The signal terminates the process.

    def fail(self, check: str, text: str, details: str, is_broken: bool = False) -> None:
        error = reference_error(details)
        self._parent.send(Failure(check, error or text.partition("\n")[0][:200], is_broken or bool(error)))

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self.start(nodeid)

    def pytest_exception_interact(
        self, call: pytest.CallInfo[object], report: pytest.TestReport | pytest.CollectReport
    ) -> None:
        assert call.excinfo is not None
        details = "\n".join([report.longreprtext, *(text for _, text in report.sections)])
        self.fail(report.nodeid, call.excinfo.exconly(), details, is_broken=call.when == "collect")


def _in_child(mutant: Mutant | None, work: Callable[[_Reporter], None]) -> Failure | None:
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(prefix="pyraft-mutant-") as folder, reader:
        child = context.Process(target=_child_main, args=(mutant, work, writer, folder))
        with writer:
            child.start()
        check = ""
        try:
            while isinstance(message := reader.recv(), str):
                check = message
            return message
        except EOFError:
            child.join()
            if check and child.exitcode == -signal.SIGPROF:
                return Failure(check, "it does not finish")
            return Failure(check, f"the process exited with status {child.exitcode}", is_broken=True)
        finally:
            child.kill()  # A mutant may have left threads that never end.
            child.join()


def _child_main(
    mutant: Mutant | None, work: Callable[[_Reporter], None], parent: Connection, folder: str
) -> None:
    os.chdir(PROJECT)
    tempfile.tempdir = folder
    sys.stdout = sys.stderr = open(os.devnull, "w")  # noqa: SIM115
    gc.disable()  # Almost every object that an import creates stays alive.
    reporter = _Reporter(parent)
    reporter.start("")
    try:
        if mutant is not None:
            plant_in_imports(mutant)
        import_module("tests.fuzz.scenarios")
        gc.freeze()
        work(reporter)
    except Exception as error:
        reporter.fail("", repr(error), traceback.format_exc(), is_broken=True)
    parent.send(None)


def _run_seeds(workload: str, seeds: Iterable[str], seconds: float, reporter: _Reporter) -> None:
    # The library must not be imported before the mutant is planted.
    from pyraft.errors import RaftError
    from pyraft.testing.checkers.invariants import Violation
    from pyraft.testing.scenario import run_scenario
    from pyraft.testing.sim.tasks import SimulationError
    from tests.fuzz.scenarios import draw_scenario

    detected = Violation, SimulationError, TimeoutError, RaftError
    logging.disable(logging.WARNING)  # Errors stay enabled, because the checker treats them as violations.
    for seed in seeds:
        reporter.start(seed)
        length, _, number = seed.split()
        scenario = draw_scenario(
            int(number), seconds=SEED_SECONDS, workload=workload, long=int(length == "long")
        )
        try:
            failure = run_scenario(scenario).failure
        except detected as raised:  # The cluster failed to start.
            failure = raised
        details = "" if failure is None else "".join(traceback.format_exception(failure))
        # Any other error is an accident of the simulator, and not the finding of a checker.
        if isinstance(failure, detected) or reference_error(details):
            return reporter.fail(seed, str(failure) or repr(failure), details)
        if process_time() >= seconds:
            return


def _run_tests(tests: Sequence[str], must_pass: bool, reporter: _Reporter) -> None:
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    options = ["-q", "-p", "timeout", "-p", "no:cacheprovider", "--tb=short", "--deselect", _PINNED]
    # The parent acts on the first failure, so this report matters only if no test has failed.
    if (status := pytest.main([*options, *tests], plugins=[reporter])) and must_pass:
        reporter.fail("", f"pytest exited with {status!r}", "")
