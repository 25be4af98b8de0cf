"""Start and stop the processes of a cluster's members. Every benchmark uses this module."""

import json
import os
import select
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from .processes import process_metrics
from .subjects import CHECKOUT
from .workloads import UnsupportedError

REQUEST_TIMEOUT = 120.0


def free_addresses(count: int) -> list[str]:
    """Return ``count`` loopback addresses that are currently unused."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{sock.getsockname()[1]}" for sock in sockets]


@contextmanager
def running(folder: Path, commands: Iterable[list[str]]) -> Iterator[list[Member]]:
    """Run one member per command, named n0, n1 and so on, and kill them all when the block ends."""
    folder.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        members = []
        for number, command in enumerate(commands):
            members.append(Member(f"n{number}", command, folder))
            stack.callback(members[-1].kill)
        yield members


def usage(members: Iterable[Member], metric: str) -> list[float]:
    """Return one of the ``process_metrics`` for each member that is running."""
    return [process_metrics(each.process.pid).get(metric, 0.0) for each in members if each.is_running]


class Member:
    """A member's process. Requests need a program that implements the protocol in control.py."""

    def __init__(self, id: str, command: list[str], folder: Path) -> None:
        self.id = id
        self._command = command
        self._stderr = folder / f"{id}.log"
        self.start()

    def start(self) -> None:
        self._received = b""
        with self._stderr.open("ab") as log:
            self.process = subprocess.Popen(
                self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, cwd=CHECKOUT
            )

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def call(self, method: str, timeout: float = REQUEST_TIMEOUT, **arguments: Any) -> Any:
        """Send a request and return its result. See ``receive`` for the exceptions."""
        self.send(method, **arguments)
        return self.receive(timeout)

    def send(self, method: str, **arguments: Any) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"do": method, "with": arguments}).encode() + b"\n")
        self.process.stdin.flush()

    def fileno(self) -> int:
        """Return the descriptor of the response pipe, for use with ``select``."""
        assert self.process.stdout is not None
        return self.process.stdout.fileno()

    def receive(self, timeout: float) -> Any:
        """Return the result of the next response.

        Raises:
            UnsupportedError: If the library does not support the operation.
            RuntimeError: If the request fails, the server exits, or ``timeout`` seconds pass.
        """
        deadline = time.monotonic() + timeout
        while b"\n" not in self._received:
            if not select.select([self], [], [], max(0.0, deadline - time.monotonic()))[0]:
                raise RuntimeError(f"server {self.id} did not respond within {timeout:g} s")
            data = os.read(self.fileno(), 1 << 16)
            if not data:
                raise RuntimeError(f"server {self.id} exited; the end of its log:\n{self.log_tail()}")
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        response = json.loads(line)
        error: str | None = response.get("error")
        if error is None:
            return response["ok"]
        if error.startswith("unsupported: "):
            raise UnsupportedError(error.removeprefix("unsupported: "))
        raise RuntimeError(f"server {self.id}: {error}")

    def kill(self) -> None:
        """Kill the process with SIGKILL. Its files are kept."""
        self.process.kill()
        self._reap()

    def close(self) -> None:
        """Shut the server down gracefully, and kill it if that takes too long."""
        assert self.process.stdin is not None
        try:
            self.process.stdin.close()
            self.process.wait(20)
        except subprocess.TimeoutExpired, BrokenPipeError:
            self.process.kill()
        self._reap()

    def _reap(self) -> None:
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            try:
                pipe.close()
            except BrokenPipeError:
                pass  # the server exited with an unread request in the pipe

    def log_tail(self) -> str:
        return self._stderr.read_text(errors="replace")[-2000:]
