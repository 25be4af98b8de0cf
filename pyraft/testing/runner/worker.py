"""Worker processes that run one seed at a time.

Each worker uses one CPU core, and a crash or a hang affects only the seed that it is running.
"""

import faulthandler
import gc
import logging
import os
import signal
import sys
import traceback
from collections import Counter
from dataclasses import dataclass, replace
from multiprocessing import get_context
from multiprocessing.connection import Connection
from time import perf_counter, process_time

from ..scenario import Scenario, run_scenario
from ..sim.violation import Violation
from .options import ScenarioOptions

_SUMMED = ("steps", "virtual_seconds", "cpu_seconds", "real_seconds", "operations")


@dataclass(frozen=True)
class SeedReport:
    """The result of running one seed.

    Attributes:
        digest: A hash of the run's scheduling decisions. Two runs of one seed must have the same digest.
        failure: A one-line description of the failure, or "" if the seed passed.
        details: The failure with its traceback and notes.
        scenario: The scenario as JSON, if the seed failed.
        workload: The workload of the last scenario that was run, which is the one that failed, if any did.
        earlier_digests: The digests of the scenarios before that one.
    """

    seed: int
    digest: int = 0
    steps: int = 0
    virtual_seconds: float = 0.0
    cpu_seconds: float = 0.0
    real_seconds: float = 0.0
    operations: int = 0
    coverage: dict[str, int] | None = None
    failure: str = ""
    details: str = ""
    scenario: str = ""
    workload: str = "core"
    earlier_digests: tuple[int, ...] = ()


def usable_cpus() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


class WorkerProcess:
    """A handle to a worker process.

    Attributes:
        connection: The pipe to the process. It becomes readable when a report arrives or the process dies.
        seed: The seed that is running, or None if the worker is idle.
        is_rerun: Whether the seed is running a second time, to check determinism.
    """

    def __init__(self, number: int, options: ScenarioOptions, hang_after: float) -> None:
        self.number = number
        self.seed: int | None = None
        self.is_rerun = False
        self._options = options
        self._hang_after = hang_after
        # A fork would copy this process's idle simulation workers and their locks, but not their threads.
        context = get_context("spawn")
        self.connection, child_connection = context.Pipe()
        self._process = context.Process(
            target=_work,
            args=(child_connection, number, options, hang_after),
            name=f"pyraft-sim-{number}",
            daemon=True,
        )
        self._process.start()
        child_connection.close()

    def run(self, seed: int, is_rerun: bool = False) -> None:
        self.seed, self.is_rerun = seed, is_rerun
        self.connection.send(seed)

    def report(self) -> SeedReport:
        """Wait for the current seed's report. If the process has died, return a report of that failure."""
        seed, self.seed = self.seed, None
        assert seed is not None
        try:
            report: SeedReport = self.connection.recv()
        except EOFError, OSError:
            self._process.join(10)
            failure = (
                f"the worker process died with exit code {self._process.exitcode} "
                "(if it hung, see its stack traces above)"
            )
            return SeedReport(
                seed, failure=failure, details=failure, scenario=self._options.scenario(seed).to_json()
            )
        return report

    @property
    def is_alive(self) -> bool:
        return self._process.is_alive()

    def respawn(self) -> WorkerProcess:
        self.kill()
        return WorkerProcess(self.number, self._options, self._hang_after)

    def kill(self) -> None:
        self.connection.close()
        self._process.kill()
        self._process.join()
        self._process.close()


def _work(connection: Connection, number: int, options: ScenarioOptions, hang_after: float) -> None:
    # Ctrl-C reaches the entire process group. The parent is responsible for stopping this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    logging.disable(logging.WARNING)  # keep errors enabled, because the checker inspects them
    if sys.platform == "linux":
        cpus = sorted(os.sched_getaffinity(0))
        # Give each worker its own CPU, or two simulations might pin themselves to the same one.
        os.sched_setaffinity(0, {cpus[number % len(cpus)]})
    gc.collect()
    gc.freeze()  # exclude imported objects from the collection after each seed
    # Each seed ends with a collection. Automatic ones would only rescan the seed's live objects.
    gc.disable()
    while True:
        try:
            seed = connection.recv()
        except EOFError, OSError:
            return
        faulthandler.dump_traceback_later(hang_after, exit=True, file=sys.__stderr__ or sys.stderr)
        report = _run_workloads(options.scenarios(seed))
        faulthandler.cancel_dump_traceback_later()
        try:
            connection.send(report)
        except OSError:
            return


def _run_workloads(scenarios: list[Scenario]) -> SeedReport:
    """Run the scenarios of one seed until one fails, and return their combined report."""
    total = run_seed(scenarios[0])
    for scenario in scenarios[1:]:
        if total.failure:
            break
        report = run_seed(scenario)
        total = replace(
            report,
            earlier_digests=(*total.earlier_digests, total.digest),
            coverage=dict(Counter(total.coverage) + Counter(report.coverage)),
            **{name: getattr(total, name) + getattr(report, name) for name in _SUMMED},
        )
    return total


def run_seed(scenario: Scenario) -> SeedReport:
    started, cpu_started = perf_counter(), process_time()
    result = run_scenario(scenario)
    failure = result.failure
    return SeedReport(
        seed=scenario.seed,
        digest=result.digest,
        steps=result.steps,
        virtual_seconds=result.virtual_seconds,
        cpu_seconds=process_time() - cpu_started,
        real_seconds=perf_counter() - started,
        operations=result.operations,
        coverage=result.coverage,
        failure="" if failure is None else describe(failure),
        details="" if failure is None else "".join(traceback.format_exception(failure)),
        scenario="" if failure is None else scenario.to_json(),
        workload=scenario.workload,
    )


def describe(failure: Exception) -> str:
    """Return a one-line description of a failure."""
    line = str(failure).split("\n", 1)[0]
    return line if isinstance(failure, Violation) else f"{type(failure).__name__}: {line}"
