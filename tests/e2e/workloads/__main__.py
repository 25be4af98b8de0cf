"""Run client workloads against real servers while killing and pausing them."""

import argparse
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from tests.e2e.workloads import client_crashes, kinds
from tests.e2e.workloads.fault_injector import FaultInjector, cluster
from tests.e2e.workloads.kinds import Workload

KINDS = {**kinds.KINDS, **client_crashes.KINDS}


def run(kind: str, folder: Path, seed: int, *, faults: int = 0, seconds: float = 0.0) -> str:
    """Run a workload for at least ``faults`` faults and ``seconds`` seconds, and return a one-line summary.

    Raises:
        AssertionError: The results violate an invariant, or the clients stopped making progress.
    """
    rng = random.Random(f"{kind} {seed}")
    stopped = Event()
    with cluster(folder) as servers, ThreadPoolExecutor() as pool:
        started = time.monotonic()
        workload: Workload = KINDS[kind](",".join(server.clients for server in servers), folder)
        working = [
            pool.submit(workload.work, number, random.Random(rng.random()), lambda: not stopped.is_set())
            for number in range(workload.workers)
        ]
        injector = FaultInjector(servers, rng, lambda: workload.steps)
        try:
            while injector.count < faults or time.monotonic() < started + seconds:
                injector.inject()
                for one in working:
                    if one.done():
                        one.result()
        finally:
            stopped.set()
        for one in working:
            one.result()
        workload.check()
    return (
        f"{kind}: {workload.steps} steps under {injector.count} faults ({injector.faults}) in "
        f"{time.monotonic() - started:.0f} s; clients recovered within {injector.longest_recovery:.1f} s; "
        f"client errors: {dict(workload.errors) or 'none'}"
    )


def main(arguments: list[str]) -> int:
    """Run the selected workloads in sequence."""
    parser = argparse.ArgumentParser(prog="tests.e2e.workloads", description=__doc__)
    parser.add_argument("kinds", nargs="*", choices=[*KINDS, []], help="workloads to run (default: all)")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of each workload (default: 60)")
    parser.add_argument("--seed", type=int, default=0, help="random seed for the faults (default: 0)")
    options = parser.parse_args(arguments)
    for kind in options.kinds or KINDS:
        folder = Path(tempfile.mkdtemp(prefix=f"pyraft-{kind}-"))
        print(f"{kind}: logs and data are in {folder}", flush=True)
        print(run(kind, folder, options.seed, seconds=options.seconds), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
