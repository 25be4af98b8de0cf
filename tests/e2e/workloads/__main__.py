"""``python -m tests.e2e.workloads``: clients of real servers that are killed and frozen, for as long as you like."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

from tests.e2e.workloads import client_crashes, kinds
from tests.e2e.workloads.fault_injector import Storm, cluster
from tests.e2e.workloads.kinds import Workload

KINDS = {**kinds.KINDS, **client_crashes.KINDS}


def run(kind: str, folder: Path, seed: int, *, blows: int = 0, seconds: float = 0.0) -> str:
    """At least so many blows and seconds; what happened, in a line.

    Raises:
        AssertionError: what clients were told was not true, or they were told nothing.
    """
    rng = random.Random(f"{kind} {seed}")
    over = Event()
    with cluster(folder) as servers, ThreadPoolExecutor() as pool:
        began = time.monotonic()
        workload: Workload = KINDS[kind](",".join(server.clients for server in servers), folder)
        working = [
            pool.submit(workload.work, number, random.Random(rng.random()), lambda: not over.is_set())
            for number in range(workload.workers)
        ]
        storm = Storm(servers, rng, lambda: workload.steps)
        try:
            while storm.count < blows or time.monotonic() < began + seconds:
                storm.strike()
                for one in working:
                    if one.done():
                        one.result()
        finally:
            over.set()
        for one in working:
            one.result()
        workload.judge()
    return (
        f"{kind}: {workload.steps} steps through {storm.count} blows ({storm.blows}) in "
        f"{time.monotonic() - began:.0f} s, after which clients went on within {storm.longest_pause:.1f} s; "
        f"trouble told: {dict(workload.trouble) or 'none'}"
    )


def main(arguments: list[str]) -> int:
    """Run what was chosen, one after the other."""
    parser = argparse.ArgumentParser(prog="tests.e2e.workloads", description=__doc__)
    parser.add_argument("kinds", nargs="*", choices=[*KINDS, []], help="default: all, one after the other")
    parser.add_argument("--seconds", type=float, default=60.0, help="for each; default: 60")
    parser.add_argument("--seed", type=int, default=0, help="of the blows; default: 0")
    options = parser.parse_args(arguments)
    for kind in options.kinds or KINDS:
        folder = Path(tempfile.mkdtemp(prefix=f"pyraft-{kind}-"))
        print(f"{kind}: logs and data are in {folder}", flush=True)
        print(run(kind, folder, options.seed, seconds=options.seconds), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
