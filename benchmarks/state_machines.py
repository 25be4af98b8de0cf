"""Measure the cost of ``Store`` operations without a cluster.

Run: python -m benchmarks.state_machines [KEYS]

Long operations are measured in CPU time, which other processes barely affect. Short ones, such as the
snapshot copy that blocks commands, report the fastest of several runs.
"""

from __future__ import annotations

import io
import resource
import sys
from time import perf_counter, process_time

from pyraft import Log, Sessions, Store
from pyraft.store import commands
from pyraft.store.extensions import do, open_session
from pyraft.testing.conformance.common import captured_bytes

VALUE = b"x" * 100
BATCH = 64


def main(keys: int) -> None:
    """Fill a store with ``keys`` keys and print the cost of each operation."""
    store = Store()
    written = 0
    spent = 0.0
    while written < keys:
        # Multiplying by a prime inserts the keys in a scattered order.
        numbers = range(written + 1, min(written + BATCH, keys) + 1)
        logs = [Log(n, 1, data=commands.write({f"key/{n * 7919 % keys}": VALUE})) for n in numbers]
        before = process_time()
        store.apply_batch(logs)
        spent += process_time() - before
        written += len(logs)
    print_row("a new key", spent / keys * 1e6, "µs")
    print_row("a written key", _overwrite_us(store, keys), "µs")
    print_row("a command of a session", _session_command_us(), "µs")
    print_row("a page of 1,000 keys", _fastest(lambda: store.page("key/5")) * 1e3, "ms")
    print_row("commands wait for a snapshot", _fastest(store.snapshot) * 1e3, "ms")
    before = process_time()
    state = captured_bytes(store.snapshot())
    print_row("writing the snapshot, meanwhile", process_time() - before, "s")
    before = process_time()
    Store().restore(io.BytesIO(state))
    print_row("restoring it", process_time() - before, "s")
    print_row("the snapshot", len(state) / 1e6, "MB")
    print_row("most memory of the process", resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3, "MB")


def _overwrite_us(store: Store, keys: int) -> float:
    logs = [Log(keys + n, 1, data=commands.write({f"key/{n}": VALUE})) for n in range(1, BATCH + 1)]
    return _fastest(lambda: store.apply_batch(logs), 200) / BATCH * 1e6


def _session_command_us() -> float:
    fsm = Sessions(Store())
    fsm.apply(Log(1, 1, extensions=open_session(10)))
    batches = []
    for first in range(1, 200 * BATCH, BATCH):
        numbers = range(first, first + BATCH)
        data = commands.write({"a": VALUE})
        batches.append([Log(n + 1, 1, data=data, extensions=do(1, n, first)) for n in numbers])
    return _fastest(lambda: fsm.apply_batch(batches.pop(0)), len(batches)) / BATCH * 1e6  # type: ignore[attr-defined]


def _fastest(operation: object, times: int = 5) -> float:
    best = float("inf")
    for _ in range(times):
        before = perf_counter()
        kept = operation()  # type: ignore[operator]
        best = min(best, perf_counter() - before)
        del kept  # free the result outside the timed section
    return best


def print_row(label: str, amount: float, unit: str) -> None:
    """Print one row of the table."""
    print(f"{label:34}{amount:10.1f} {unit}", flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000)
