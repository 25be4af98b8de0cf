"""Run seeds against one copy of the library, which must be first on the import path.

    PYTHONPATH=<copy>:<project> python worker.py <copy> short|long <first> <end> <seconds> <workload> <limit>
    PYTHONPATH=<copy>:<project> python worker.py <copy> calm

The worker prints one line of JSON per seed and exits after the first failure. It is run as a script rather
than a module, so that the working directory does not precede the copy on the path.
"""

import gc
import json
import logging
import os
import signal
import sys
import traceback
from pathlib import Path
from time import process_time

import pyraft
from pyraft.errors import RaftError
from pyraft.testing import SimCluster
from pyraft.testing.checkers.invariants import Violation
from pyraft.testing.scenario import run_scenario
from pyraft.testing.sim.tasks import SimulationError
from tests.fuzz.scenarios import draw_scenario

_DETECTED = (Violation, SimulationError, TimeoutError, RaftError)
"""The errors that count as catching a mutant: violations, simulation errors, timeouts and Raft errors."""


_MAX_CPU_SECONDS = 90.0  # CPU seconds per seed, many times what any seed needs.


def run_seeds(first: int, end: int, seconds: float, workload: str, limit: float, long: int) -> None:
    """Run the seeds in ``range(first, end)`` until one fails or the process has used ``limit`` CPU seconds."""
    for seed in range(first, end):
        # Limit CPU time, which does not depend on the machine's load. The signal terminates the process.
        signal.setitimer(signal.ITIMER_PROF, _MAX_CPU_SECONDS)
        try:
            failure = run_scenario(draw_scenario(seed, seconds=seconds, workload=workload, long=long)).failure
        except _DETECTED as raised:  # The cluster failed to start.
            failure = raised
        _print_result(
            seed=seed,
            cpu=process_time(),
            failure=_failure_kind(failure),
            detected=isinstance(failure, _DETECTED),
            text="" if failure is None else _first_line(failure),
            traceback="" if failure is None else "".join(traceback.format_exception(failure)),
        )
        if failure is not None or process_time() >= limit:
            return


def _failure_kind(failure: BaseException | None) -> str:
    if failure is None:
        return ""
    return failure.invariant if isinstance(failure, Violation) else type(failure).__name__


def _first_line(failure: BaseException) -> str:
    # The message of a violation starts with the invariant ID, which is reported separately.
    return str(failure).removeprefix(f"{_failure_kind(failure)}: ").split("\n")[0][:200]


def run_calm() -> None:
    """Run three servers without faults for two seconds, and report whether commands succeed."""
    error, completed = "", 0
    try:
        with SimCluster(3, 1) as cluster:
            cluster.client(rate=20.0)
            cluster.run(2.0)
            completed = len(cluster.history)
    except _DETECTED as failure:
        error = f"{type(failure).__name__} {failure}".split("\n")[0][:200]
    _print_result(calm=not error and completed >= 5, failure=error)


def _print_result(**values: object) -> None:
    print(json.dumps(values), flush=True)


def _pin_to_cpu(number: int) -> None:
    if hasattr(os, "sched_setaffinity"):
        cpus = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cpus[number % len(cpus)]})


def main(arguments: list[str]) -> None:
    copy, mode, *rest = arguments
    found = Path(pyraft.__file__).parents[1]
    if found.resolve() != Path(copy).resolve():
        raise SystemExit(f"pyraft was imported from {found}, expected {copy}")
    logging.disable(logging.WARNING)  # Errors stay enabled, because the checker treats them as violations.
    _pin_to_cpu(int(os.environ.get("WORKER", "0")))
    # Each run ends with a collection, which need not scan the imported objects.
    gc.freeze()
    gc.disable()
    if mode == "calm":
        run_calm()
    else:
        run_seeds(int(rest[0]), int(rest[1]), float(rest[2]), rest[3], float(rest[4]), int(mode == "long"))


if __name__ == "__main__":
    main(sys.argv[1:])
