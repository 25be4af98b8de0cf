"""Count the Python calls and bytecode instructions that the servers execute for one command.

Unlike a time, a count hardly depends on the machine's load, so it shows small changes. It omits all work in C
and in the kernel, and is comparable only within one version of Python.
"""

import argparse
import re
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, NamedTuple

from .cluster import Cluster
from .subjects import PYRAFT, SUBJECTS_BY_NAME, Subject

COMMANDS = 254
"""The number of commands to count, which fill the journal exactly twice."""
_CONFIG = {
    "heartbeat_timeout": 60.0,
    "election_timeout": 60.0,
    "leader_lease_timeout": 30.0,
    "commit_timeout": 1.0,
}
"""Long timeouts. Otherwise, the slower the machine, the more work of timers would be counted."""
ROLES = ("leader", "follower")


class Row(NamedTuple):
    """The work per command of one function, on the threads of one kind."""

    role: str
    thread: str
    function: str
    calls: float
    instructions: float


@dataclass(slots=True)
class _Tally:
    calls: int = 0
    instructions: int = 0

    def trace(self, frame: FrameType, event: str, argument: object) -> Any:
        self.instructions += event == "opcode"
        return self.trace


class _ThreadTallies(threading.local):
    def __init__(self, threads: list[tuple[threading.Thread, dict[CodeType, _Tally]]]) -> None:
        self.by_code: dict[CodeType, _Tally] = defaultdict(_Tally)
        threads.append((threading.current_thread(), self.by_code))


class WorkCounter:
    """A tracer for all threads that start after it is created. Resuming a generator counts as a call."""

    def __init__(self) -> None:
        self._threads: list[tuple[threading.Thread, dict[CodeType, _Tally]]] = []
        self._current = _ThreadTallies(self._threads)
        # Python 3.12 reports instructions only if some frame has asked for them before tracing starts.
        sys._getframe().f_trace_opcodes = True
        threading.settrace(self._on_call)

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        tally = self._current.by_code[frame.f_code]
        tally.calls += 1
        frame.f_trace = tally.trace  # From Python 3.13, the next line takes effect only after this one.
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return tally.trace

    def take(self) -> list[tuple[str, str, int, int]]:
        """Return (thread, function, calls, instructions) for the work since the previous call."""
        found = []
        for thread, tallies in self._threads.copy():
            name = re.sub(r"pyraft-|-?\bn\d+|[-_]?\d[\d.:]*", "", thread.name).strip("-")
            for code, tally in tallies.copy().items():
                if tally.instructions:
                    file = "/".join(code.co_filename.split("/")[-2:])
                    found.append((name, f"{file}:{code.co_qualname}", tally.calls, tally.instructions))
                    tally.calls = tally.instructions = 0
        return found


def measure(subject: Subject, folder: Path, count: int = COMMANDS, callers: int = 1) -> list[Row]:
    """Return the work per command while each of ``callers`` threads submits ``count``, one at a time.

    The followers' rows add up to their average.
    """
    with Cluster(subject, folder, config=_CONFIG, count_work=True) as cluster:
        leader = cluster.leader()
        leader.call("submit", count=20, callers=1)
        for server in cluster.servers:
            server.call("work")
        leader.call("submit", count=count, callers=callers)
        rows = []
        for server in cluster.servers:
            role, servers = ("leader", 1) if server is leader else ("follower", len(cluster.servers) - 1)
            divisor = count * callers * servers
            for thread, function, calls, instructions in server.call("work"):
                rows.append(Row(role, thread, function, calls / divisor, instructions / divisor))
        cluster.check_equal(exactly=False)
    return rows


def totals(rows: Iterable[Row], depth: int) -> dict[tuple[str, ...], dict[str, float]]:
    """Add up calls and instructions by role (``depth`` 1), and also by thread (2) and by function (3)."""
    found: dict[tuple[str, ...], dict[str, float]] = defaultdict(lambda: defaultdict(float))
    for row in rows:
        for level in range(1, depth + 1):
            total = found[(row.role, row.thread, row.function)[:level]]
            total["calls"] += row.calls
            total["instructions"] += row.instructions
    return found


def report(rows: Iterable[Row], by_function: bool = False) -> str:
    """Format the counts as a tree, with the largest first. Parts below one instruction are omitted."""
    found = totals(rows, 3 if by_function else 2)

    def position(path: tuple[str, ...]) -> list[tuple[float, str]]:
        return [(-found[path[:level]]["instructions"], name) for level, name in enumerate(path, 1)]

    lines = ["   calls  instructions"]
    for path in sorted(found, key=position):
        calls, instructions = found[path]["calls"], found[path]["instructions"]
        if instructions >= 1:
            lines.append(f"{calls:8,.1f}{instructions:14,.0f}{'  ' * len(path)}{path[-1]}")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.counts", description=__doc__)
    names = [subject.name for subject in PYRAFT]
    parser.add_argument("subject", nargs="?", default=names[0], choices=names)
    parser.add_argument("--functions", action="store_true", help="list each function")
    parser.add_argument("--callers", type=int, default=1, help="number of concurrent callers")
    arguments = parser.parse_args()
    if arguments.callers < 1:
        parser.error(f"--callers must be at least 1, got {arguments.callers}")
    count = max(COMMANDS // arguments.callers, 40)
    with tempfile.TemporaryDirectory() as folder:
        rows = measure(SUBJECTS_BY_NAME[arguments.subject], Path(folder), count, arguments.callers)
    print(report(rows, arguments.functions))


if __name__ == "__main__":
    main()
