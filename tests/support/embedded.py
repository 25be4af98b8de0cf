"""Helpers for tests of ``pyraft.embed``."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses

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


class Site:
    """A web server in its own process group, with the application in ``home``."""

    def __init__(self, home: Path, probe: str = "0") -> None:
        self.probe = probe  # The path that ``wait_for`` requests.
        self.home, self.directory = home, home / "data"
        self.address, self.member = free_addresses(2)

    @contextmanager
    def running(
        self, source: str, server: str, *options: str, linger: float = 0, wait: bool = True, **variables: str
    ):
        """Serve ``source``, which finds ``variables``, DATA, MEMBER and LINGER in its environment."""
        # After USR2, `python -m gunicorn` would run again with gunicorn's own directory on sys.path.
        (self.home / "run.py").write_text("from gunicorn.app.wsgiapp import run\nrun()\n")
        command = ["run.py"] if server == "gunicorn" else ["-m", server]
        command = [server] if os.path.isabs(server) else [sys.executable, *command]
        (self.home / "web.py").write_text(source)
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "MEMBER": self.member, "LINGER": str(linger)}
        environment["HOME"] = environment["XDG_RUNTIME_DIR"] = str(self.home)  # gunicorn's control socket
        environment |= {"DATA": str(self.directory), **variables}
        with (self.home / "web.log").open("wb") as log:
            process = subprocess.Popen(
                [*command, *options, "web:app"],
                cwd=self.home,
                env=environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            if wait:
                self.wait_for(lambda page: True, "the site responds")
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print((self.home / "web.log").read_text())
            kill_all(self.directory)

    def get(self, path: object = 0) -> dict:
        connection = HTTPConnection(self.address, timeout=WAIT_TIMEOUT)
        try:
            connection.request("GET", f"/{path}")
            return json.load(connection.getresponse())
        finally:
            connection.close()

    def wait_for(self, condition, what: str) -> dict:
        def attempt():
            with suppress(OSError, HTTPException):
                page = self.get(self.probe)
                return condition(page) and page

        return eventually(attempt, what)
