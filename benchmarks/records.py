"""The state ``records`` of ``benchmarks.state_machines``: a large ``Service`` or ``FSM`` on ``Raft.open``.

The leader's process sends one command at a time, with random pauses of 10 ms on average.
"""

import json
import os
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, BinaryIO

from pyraft import FSM, Log, Raft, Records, dispatch

from .control import serve_requests
from .members import running
from .processes import process_metrics

COUNT = 1_000_000
EVENTS = "snapshot", "idle snapshot", "verification"
SERVICE = "dataclasses"
"""The kind of record that a ``Service`` stores."""


@dataclass(frozen=True)
class User:
    name: str
    since: int
    mail: str


KINDS: dict[str, Callable[..., object]] = {
    SERVICE: User,
    "tuples": lambda **fields: (*fields.values(),),
    "frozendicts": frozendict,
}
_TIMEOUT = 120.0


def _write(users: dict[str, Any], log: Log, kind: str, first: int, end: int) -> None:
    for n in range(first, end):
        users[f"user-{n}"] = KINDS[kind](name=f"name {n}", since=log.index, mail=f"user-{n}@example.com")


class UserService(dispatch.Service, version=1, types=[User]):
    def __init__(self) -> None:
        self.users: dict[str, User] = {}

    @dispatch.since(1)
    def write(self, log: Log, first: int, end: int) -> None:
        _write(self.users, log, SERVICE, first, end)


class Users(FSM):
    """Each command names a kind of record, and a range of records to replace."""

    def __init__(self) -> None:
        self.users: dict[str, object] = {}

    def apply(self, log: Log) -> None:
        _write(self.users, log, *json.loads(log.data))

    def snapshot(self) -> Records:
        return Records(self)

    digest = snapshot

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)


class RequestHandler:
    def __init__(self, raft: Raft[Any]) -> None:
        self._raft, self._kind = raft, ""
        self._memory: list[float] = []
        self._rng = random.Random(1)

    def leader(self) -> str:
        return self._raft.wait_for_leader(_TIMEOUT).id

    def write(self, kind: str, count: int) -> None:
        for first in range(0, count, 5000):
            bounds = first, min(first + 5000, count)
            if kind == SERVICE:
                command = dispatch.encode(None, UserService.write, *bounds)
            else:
                command = json.dumps([kind, *bounds]).encode()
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
    fsm = UserService() if Path(folder).name == SERVICE else Users()
    with Raft.open(Path(folder, id), id=id, address=members[id], fsm=fsm, bootstrap=members) as raft:
        serve_requests(RequestHandler(raft))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
