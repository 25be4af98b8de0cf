"""The state ``records`` of ``benchmarks.state_machines``: the manual's large ``FSM`` on ``Raft.open``.

The leader's process sends one command at a time, with random pauses of 10 ms on average.
"""

import json
import random
import sys
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import BinaryIO

from pyraft import FSM, FSMSnapshot, Log, Raft, SnapshotSink

from .control import serve_requests
from .members import running

COUNT = 1_000_000
EVENTS = "idle snapshot", "snapshot", "verification"
_TIMEOUT = 120.0

_Records = dict[str, tuple[str, int, str]]


class RecordsSnapshot(FSMSnapshot):
    def __init__(self, records: _Records) -> None:
        self.records = records

    def persist(self, sink: SnapshotSink) -> None:
        for item in self.records.items():
            sink.write(json.dumps(item).encode() + b"\n")


class Records(FSM):
    """Each command names a range of records to replace."""

    def __init__(self) -> None:
        self.records: _Records = {}

    def apply(self, log: Log) -> None:
        for number in range(*json.loads(log.data)):
            self.records[f"user-{number}"] = f"name {number}", log.index, f"user-{number}@example.com"

    def snapshot(self) -> FSMSnapshot:
        return RecordsSnapshot(self.records.copy())

    digest = snapshot

    def restore(self, source: BinaryIO) -> None:
        self.records = {key: tuple(record) for key, record in map(json.loads, source)}


class RequestHandler:
    def __init__(self, raft: Raft[Records]) -> None:
        self._raft = raft
        self._rng = random.Random(1)

    def leader(self) -> str:
        return self._raft.wait_for_leader(_TIMEOUT).id

    def write(self, count: int) -> None:
        for first in range(0, count, 5000):
            command = json.dumps([first, min(first + 5000, count)]).encode()
            self._raft.apply(command, _TIMEOUT, forward=True).result()

    def measure(self, event: str) -> list[str]:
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
        return [duration, *(times or [""] * 3), str(raft.term - term)]

    def _latencies(self, is_over: Callable[[], bool]) -> list[float]:
        latencies: list[float] = []
        while not latencies or not is_over():
            started = time.monotonic()
            self.write(1)
            latencies.append(time.monotonic() - started)
            time.sleep(self._rng.expovariate(100))
        return latencies


def run(folder: Path, addresses: list[str], scale: float) -> None:
    """Print a table with one row for each event."""
    print("| State | Event | Duration | Quiet median | Median | Slowest | Elections |\n" + "|---" * 7 + "|")
    commands = [
        [sys.executable, "-m", "benchmarks.records", str(folder), f"n{n}", *addresses] for n in range(3)
    ]
    with running(folder, commands) as members:
        members[0].call("write", count=int(COUNT * scale))
        for event in EVENTS:
            leader = members[int(members[0].call("leader")[1:])]
            print(f"| records | {event} | {' | '.join(leader.call('measure', event=event))} |", flush=True)


def _serve(folder: str, id: str, *addresses: str) -> None:
    members = {f"n{number}": address for number, address in enumerate(addresses)}
    with Raft.open(Path(folder, id), id=id, address=members[id], fsm=Records(), bootstrap=members) as raft:
        serve_requests(RequestHandler(raft))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
