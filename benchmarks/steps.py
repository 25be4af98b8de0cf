"""Break the latency of one command down into steps, and count its work.

Run: python -m benchmarks.steps [subject] [--only counts] [--functions]

One caller submits commands to three servers, one at a time. Each server records a timestamp wherever a
command passes between threads or processes. All processes share the monotonic clock, so the timestamps form
one timeline. The output is the median time from the call to each step. A second cluster then counts the
Python calls and instructions per command, by role and thread.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from . import counts
from .cluster import Cluster
from .subjects import CHECKOUT, SUBJECTS_BY_NAME
from .workloads import TIMEOUT, commands

COMMANDS = 2_000
_WARM_UP = 200

LEADER = ("call", "taken", "staged", "sent", "written", "answered", "committed", "applied", "woken")
FOLLOWER = ("decoded", "storing", "stored", "acknowledged")

Marks = dict[str, dict[int, int]]
"""Monotonic timestamps in nanoseconds, keyed by step and then by log index."""


class Recorder:
    """The timestamps of this process. A step that repeats keeps either its first or its last timestamp."""

    def __init__(self) -> None:
        self.marks: Marks = defaultdict(dict)

    def first(self, step: str, index: int) -> None:
        self.marks[step].setdefault(index, time.monotonic_ns())

    def last(self, step: str, index: int) -> None:
        self.marks[step][index] = time.monotonic_ns()


def instrument() -> Recorder:
    """Patch pyraft's internals in this process to record timestamps, and return the recorder."""
    from pyraft.core.apply.fsm_runner import FsmRunner
    from pyraft.core.leader.inflight import InflightList
    from pyraft.core.replication.append_entries import ResponseHandler
    from pyraft.core.replication.flow_control import SendWindow
    from pyraft.core.state.node_log import NodeLog
    from pyraft.core.state.proposals import ProposalQueue
    from pyraft.transport.base import IncomingRpc
    from pyraft.transport.network import NetworkTransport

    recorder = Recorder()
    taken_at = 0

    def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
        inner = getattr(owner, name)
        setattr(owner, name, lambda *arguments, **keywords: around(inner, *arguments, **keywords))

    def take(inner: Any, *arguments: Any) -> Any:
        nonlocal taken_at
        taken_at = time.monotonic_ns()
        return inner(*arguments)

    def stage(inner: Any, log: Any, entries: Any) -> Any:
        size = inner(log, entries)
        recorder.marks["taken"][entries[0].index] = taken_at
        recorder.last("staged", entries[0].index)
        return size

    def write_staged(inner: Any, log: Any, *arguments: Any) -> None:
        index = log.last.index
        inner(log, *arguments)
        recorder.last("written", index)

    def record_sent(inner: Any, window: Any, stream: Any, request: Any, *arguments: Any) -> None:
        inner(window, stream, request, *arguments)
        if request.entries:  # the request is encoded and sent right after this
            recorder.first("sent", request.entries[0].index)

    def report(inner: Any, answers: Any, request: Any, *arguments: Any) -> Any:
        if request.entries:
            recorder.first("answered", request.entries[0].index)
        return inner(answers, request, *arguments)

    def record_commit(inner: Any, commits: Any, before: int, commit: int) -> None:
        recorder.first("committed", commit)
        inner(commits, before, commit)

    def apply(inner: Any, runner: Any, fsm: Any, logs: Sequence[Any], *arguments: Any) -> None:
        recorder.first("applied", logs[0].index)
        inner(runner, fsm, logs, *arguments)

    def deliver(inner: Any, transport: Any, name: str, rpc: Any) -> None:
        if getattr(rpc.request, "entries", ()):
            recorder.first("decoded", rpc.request.entries[0].index)
        inner(transport, name, rpc)

    def replace_suffix(inner: Any, log: Any, entries: Any, *arguments: Any) -> None:
        recorder.first("storing", entries[0].index)
        inner(log, entries, *arguments)
        recorder.last("stored", entries[0].index)

    def respond(inner: Any, rpc: Any, response: Any) -> None:
        inner(rpc, response)
        if getattr(rpc.request, "entries", ()):
            recorder.first("acknowledged", rpc.request.entries[0].index)

    wrap(ProposalQueue, "take", take)
    wrap(NodeLog, "stage", stage)
    wrap(NodeLog, "write_staged", write_staged)
    wrap(SendWindow, "add", record_sent)
    wrap(ResponseHandler, "report", report)
    wrap(InflightList, "_send_to_fsm", record_commit)
    wrap(FsmRunner, "_apply_one_by_one", apply)
    wrap(NetworkTransport, "_deliver", deliver)
    wrap(NodeLog, "replace_suffix", replace_suffix)
    wrap(IncomingRpc, "respond", respond)
    return recorder


def call_one_by_one(raft: Any, recorder: Recorder, count: int) -> None:
    """Submit ``count`` commands on the leader, one at a time, after the warm-up."""
    make = commands(0, 128)
    for _ in range(_WARM_UP + count):
        start = time.monotonic_ns()
        future = raft.apply(make())
        future.result(TIMEOUT)
        recorder.last("woken", future.index)
        recorder.marks["call"][future.index] = start


def timeline(leader: Marks, followers: list[Marks]) -> list[tuple[str, str, float]]:
    """Return (role, step, median microseconds since the call) for each step, in time order.

    For each command, only the follower that acknowledged first is used, because it completes the quorum.
    """
    indexes = sorted(leader["call"])[_WARM_UP:]
    since: dict[tuple[str, str], list[int]] = defaultdict(list)
    for index in indexes:
        faster = min(followers, key=lambda marks: marks["acknowledged"].get(index, 1 << 62))
        for role, steps, marks in (("leader", LEADER, leader), ("follower", FOLLOWER, faster)):
            for step in steps:
                if index in marks[step]:
                    since[role, step].append(marks[step][index] - leader["call"][index])
    medians = [(role, step, median(times) / 1000) for (role, step), times in since.items()]
    return sorted(medians, key=lambda row: row[2])


def measure(subject_name: str, folder: Path, count: int) -> list[tuple[str, str, float]]:
    """Return the ``timeline`` of ``count`` commands on a new cluster in ``folder``."""
    with Cluster(SUBJECTS_BY_NAME[subject_name], folder) as cluster:
        leader = cluster.leader()
        for server in cluster.servers:
            server.call("watch_steps")
        leader.call("take_steps", count=count)
        cluster.check_equal(exactly=False)
        marks = {server.id: _parse_marks(server.call("steps")) for server in cluster.servers}
    return timeline(marks.pop(leader.id), list(marks.values()))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    ours = [name for name, subject in SUBJECTS_BY_NAME.items() if subject.libraries == ("pyraft",)]
    parser.add_argument("subject", nargs="?", default="pyraft-lmdb-tcp", choices=ours)
    parser.add_argument("--only", choices=["times", "counts"], help="omit the other part")
    parser.add_argument("--functions", action="store_true", help="also show the counts of each function")
    parser.add_argument("--callers", type=int, default=1, help="count with this many blocking callers")
    parser.add_argument("--checkout", type=Path, default=CHECKOUT, help="count the library in this directory")
    arguments = parser.parse_args()
    if arguments.callers < 1:
        parser.error(f"--callers must be at least 1, got {arguments.callers}")
    if arguments.only != "counts":
        _print_times(arguments.subject)
    if arguments.only != "times":
        _print_counts(arguments)


def _print_counts(arguments: argparse.Namespace) -> None:
    subject = replace(SUBJECTS_BY_NAME[arguments.subject], checkout=str(arguments.checkout.resolve()))
    count = max(counts.COMMANDS // arguments.callers, 40)
    with tempfile.TemporaryDirectory(dir=_results_dir()) as folder:
        rows = counts.measure(subject, Path(folder), count, arguments.callers)
    print(f"{subject.name}: work per command, {arguments.callers:,} at a time")
    print(counts.report(rows, arguments.functions))


def _print_times(subject_name: str) -> None:
    with tempfile.TemporaryDirectory(dir=_results_dir()) as folder:
        rows = measure(subject_name, Path(folder), COMMANDS)
    print(f"{subject_name}: one command at a time, medians of {COMMANDS:,}, microseconds since the call")
    for role, step, at in rows:
        print(f"{at:8,.0f}  {'':{0 if role == 'leader' else 14}}{role}: {step}")


def _results_dir() -> Path:
    """Return the results directory. The system's temporary directory may be in memory, so it is not used."""
    home = CHECKOUT / "benchmarks" / "results"
    home.mkdir(exist_ok=True)
    return home


def _parse_marks(marks: dict[str, dict[str, int]]) -> Marks:
    """Convert the log indexes, which JSON turned into strings, back to integers."""
    return defaultdict(dict, {step: {int(i): at for i, at in times.items()} for step, times in marks.items()})


if __name__ == "__main__":
    main()
