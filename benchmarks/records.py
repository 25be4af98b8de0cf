"""The state ``records`` of ``benchmarks.state_machines``: the manual's large ``FSM`` on ``Raft.open``.

The leader's process sends one command at a time, with random pauses of 10 ms on average.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import BinaryIO

from pyraft import FSM, Log, Raft, Records

from .control import serve_requests
from .members import running
from .processes import process_metrics

COUNT = 1_000_000
EVENTS = "snapshot", "idle snapshot", "verification"
KINDS: dict[str, Callable[..., object]] = {
    "tuples": lambda **fields: (*fields.values(),),
    "frozendicts": frozendict,
}
_TIMEOUT = 120.0


class Users(FSM):
    """Each command names a kind of record, and a range of records to replace."""

    def __init__(self) -> None:
        self.users: dict[str, object] = {}

    def apply(self, log: Log) -> None:
        kind, *bounds = json.loads(log.data)
        for n in range(*bounds):
            self.users[f"user-{n}"] = KINDS[kind](
                name=f"name {n}", since=log.index, mail=f"user-{n}@example.com"
            )

    def snapshot(self) -> Records:
        return Records(self)

    digest = snapshot

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)


class RequestHandler:
    def __init__(self, raft: Raft[Users]) -> None:
        self._raft, self._kind = raft, ""
        self._memory: list[float] = []
        self._rng = random.Random(1)

    def leader(self) -> str:
        return self._raft.wait_for_leader(_TIMEOUT).id

    def write(self, kind: str, count: int) -> None:
        for first in range(0, count, 5000):
            command = json.dumps([kind, first, min(first + 5000, count)]).encode()
            self._raft.apply(command, _TIMEOUT, forward=True).result()

    def measure(self, kind: str, event: str) -> list[str]:
        self._kind, self._memory = kind, []
        raft, quiet_until = self._raft, time.monotonic() + 1
        quiet = median(self._latencies(lambda: time.monotonic() > quiet_until))
        term, started = raft.term, time.monotonic()
        future = raft.verify_state(_TIMEOUT) if event == "verification" else raft.snapshot()
        latencies = [] if event == "idle snapshot" else self._latencies(future.done)
        outcome = getattr(future.result(), "outcome", "equal")
        duration = f"{time.monotonic() - started:.1f} s" if outcome == "equal" else outcome
        times = (
            [f"{1000 * each:.1f} ms" for each in (quiet, median(latencies), max(latencies))]
            if latencies
            else []
        )
        growth = f"{max(self._memory) / max(self._memory[0], 1) - 1:.0%}" if latencies else ""
        return [duration, *(times or [""] * 3), str(raft.term - term), growth]

    def _latencies(self, is_over: Callable[[], bool]) -> list[float]:
        latencies: list[float] = []
        while not latencies or not is_over():
            started = time.monotonic()
            self.write(self._kind, 1)
            latencies.append(time.monotonic() - started)
            self._memory.append(process_metrics(os.getpid()).get("rss_anon_bytes", 0.0))
            time.sleep(self._rng.expovariate(100))
        return latencies


def run(folder: Path, addresses: list[str], scale: float) -> None:
    """Print a table with one row for each kind of record and each event."""
    print("| Records | Event | Duration | Quiet median | Median | Slowest | Elections | More memory |")
    print("|---" * 8 + "|")
    for kind in KINDS:
        command = [sys.executable, "-m", "benchmarks.records", str(folder / kind)]
        with running(folder, [[*command, f"n{n}", *addresses] for n in range(3)]) as members:
            members[0].call("write", kind=kind, count=int(COUNT * scale))
            for event in EVENTS:
                cells = members[int(members[0].call("leader")[1:])].call("measure", kind=kind, event=event)
                print(f"| {kind} | {event} | {' | '.join(cells)} |", flush=True)


def _serve(folder: str, id: str, *addresses: str) -> None:
    members = {f"n{number}": address for number, address in enumerate(addresses)}
    with Raft.open(Path(folder, id), id=id, address=members[id], fsm=Users(), bootstrap=members) as raft:
        serve_requests(RequestHandler(raft))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
