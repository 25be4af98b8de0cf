"""Helpers for tests of ``pyraft.embed``."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from tests.support.clusters import eventually

ROOT = Path(__file__).parents[2]

STATE = """
from pyraft import Replicated, command, query

class Counter(Replicated):
    def __init__(self):
        self.total = 0

    @command
    def add(self, amount):
        self.total += amount
        return self.total

    @query
    def version(self):
        return {version!r}
"""
"""The source of a state machine. Use versions of different lengths, so that Python notices each change."""


def pids(directory: Path, role: str) -> list[int]:
    """Return the processes of ``directory`` that have the role "member" or "supervisor"."""
    return [pid for pid, line in _command_lines() if f"pyraft.embedding.{role} {directory} " in f"{line} "]


def _command_lines() -> Iterator[tuple[int, str]]:
    if not Path("/proc/self").exists():
        table = subprocess.run(["ps", "-Aww", "-o", "pid=,args="], capture_output=True, text=True, check=True)
        yield from ((int(line.split()[0]), line) for line in table.stdout.splitlines())
        return
    for name in filter(str.isdecimal, os.listdir("/proc")):  # Slim containers have no ps.
        with suppress(OSError):
            yield int(name), os.fsdecode(Path("/proc", name, "cmdline").read_bytes()).replace("\0", " ")


def pid_of(directory: Path, role: str, other_than: int | None = None) -> int:
    """Wait until exactly one process has ``role``, and return its ID."""

    def find() -> int | None:
        found = pids(directory, role)
        return found[0] if len(found) == 1 and found[0] != other_than else None

    return eventually(find, f"{directory} has one {role} other than {other_than}")


def starts(directory: Path) -> int:
    """Return how often the member has started."""
    return (directory / "member.log").read_text().count("serves clients at")


def wait_until_gone(directory: Path) -> None:
    """Wait until neither a supervisor nor a member runs in ``directory``."""
    eventually(
        lambda: not pids(directory, "supervisor") + pids(directory, "member"), "the processes have exited"
    )


def kill_all(directory: Path) -> None:
    """Kill the supervisor and the member of ``directory``."""
    for pid in pids(directory, "supervisor") + pids(directory, "member"):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
