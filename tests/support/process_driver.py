"""Control a server subprocess with JSON lines on its standard streams.

The other end is server_process.py, or server.py or go/server/main.go in tests/e2e/interop/.
"""

import itertools
import json
import subprocess
import threading
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import PROJECT


class OperationError(Exception):
    """An error response from a server.

    Attributes:
        outcome: "refused" (the command is in no log), "unknown" or "other".
    """

    def __init__(self, server: str, text: str, outcome: str) -> None:
        super().__init__(f"{server}: {text} [{outcome}]")
        self.outcome = outcome


class ServerExitedError(Exception):
    """The server process exited before it responded."""


class Process:
    """A server process controlled through its standard streams."""

    def __init__(self, id: str, command: list[str], log: Path) -> None:
        self.id = id
        self.log = log
        with log.open("ab") as stderr:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True, cwd=PROJECT
            )
        self.pid = self._process.pid
        self._lock = threading.Lock()
        self._waiting: dict[int, Future[Any]] = {0: Future()}
        self._numbers = itertools.count(1)
        self._ready = self._waiting[0]
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def wait_ready(self) -> None:
        self._ready.result(2 * WAIT_TIMEOUT)

    def send(self, do: str, **arguments: Any) -> Future[Any]:
        """Send a request. The future resolves to the result, or fails with OperationError or ServerExitedError."""
        number, future = next(self._numbers), Future[Any]()
        assert self._process.stdin is not None
        with self._lock:
            if self._waiting is _EXITED:
                future.set_exception(ServerExitedError(f"{self.id} has exited"))
                return future
            self._waiting[number] = future
            try:
                self._process.stdin.write(json.dumps({"n": number, "do": do, "with": arguments}) + "\n")
                self._process.stdin.flush()
            except OSError, ValueError:
                pass  # The pipe is broken or closed; the reader thread fails all pending futures.
        return future

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def stop(self) -> None:
        """Close the standard input of the process, and wait for it to exit."""
        assert self._process.stdin is not None
        with self._lock:
            self._process.stdin.close()
        try:
            self._process.wait(WAIT_TIMEOUT)
        finally:
            self.kill()

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process with SIGKILL and wait for it to exit."""
        self._process.kill()
        self._process.wait(WAIT_TIMEOUT)
        self._reader.join(WAIT_TIMEOUT)
        for end in (self._process.stdin, self._process.stdout):
            try:
                assert end is not None
                end.close()
            except OSError:
                pass

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            if not line.endswith("\n"):
                break  # The process was killed in the middle of a line.
            response = json.loads(line)
            with self._lock:
                future = self._waiting.pop(response["n"])
            if "error" in response:
                future.set_exception(OperationError(self.id, response["error"], response["outcome"]))
            else:
                future.set_result(response.get("ok"))
        with self._lock:
            left, self._waiting = self._waiting, _EXITED
        for future in left.values():
            future.set_exception(
                ServerExitedError(f"{self.id} has exited; end of its log:\n{self.log_tail()}")
            )

    def log_tail(self) -> str:
        return self.log.read_text(errors="replace")[-3000:]


_EXITED: dict[int, Future[Any]] = {}
