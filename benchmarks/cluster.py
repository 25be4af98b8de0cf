"""Run the servers under test as separate processes on the loopback interface."""

from __future__ import annotations

import json
import math
import os
import select
import socket
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any

from .subjects import CHECKOUT, Subject
from .workloads import UnsupportedError

REQUEST_TIMEOUT = 120.0


class WrongResultError(Exception):
    """The servers' states are incorrect, which invalidates the round's measurements."""


def free_ports(count: int) -> list[int]:
    """Return ``count`` loopback ports that are currently unused."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in sockets:
            sock.bind(("127.0.0.1", 0))
        return [sock.getsockname()[1] for sock in sockets]


class Server:
    """A server process, controlled through the protocol in control.py."""

    def __init__(self, subject: Subject, settings: dict[str, Any], stderr: Path) -> None:
        self.id: str = settings["id"]
        self._subject = subject
        self._settings = settings
        self._stderr = stderr
        self.start()

    def start(self) -> None:
        """Start the process. Call ``wait_ready`` to wait until the server knows a leader."""
        self._received = b""
        with self._stderr.open("ab") as log:
            self.process = subprocess.Popen(
                self._subject.command(self._settings),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=CHECKOUT,
            )

    def wait_ready(self) -> None:
        library = self.receive(60)["library"]
        checkout = self._subject.checkout
        if checkout and not Path(library).is_relative_to(checkout):
            raise WrongResultError(
                f"server {self.id} imported {library} instead of the library in {checkout}"
            )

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
                raise RuntimeError(f"server {self.id} exited; the end of its log:\n{self._log()}")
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
        except (subprocess.TimeoutExpired, BrokenPipeError):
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

    def _log(self) -> str:
        return self._stderr.read_text(errors="replace")[-2000:]


class Cluster:
    """The server processes of one subject."""

    def __init__(
        self,
        subject: Subject,
        folder: Path,
        servers: int = 3,
        config: dict[str, Any] | None = None,
        count_work: bool = False,
    ) -> None:
        members = [[f"n{i + 1}", f"127.0.0.1:{port}"] for i, port in enumerate(free_ports(servers))]
        self.submitted = 0
        """The number of commands that every server must have applied."""
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.servers: list[Server] = []
        try:
            for id, _ in members:
                settings: dict[str, Any] = {
                    "id": id,
                    "path": str(folder / id),
                    "members": members,
                    "config": config or {},
                }
                if count_work:
                    settings["count_work"] = True
                self.servers.append(Server(subject, settings, folder / f"{id}.log"))
            for server in self.servers:
                server.wait_ready()
        except BaseException:
            self.kill()
            raise

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if kind is not None:
            self.kill()
        for server in self.servers:
            server.close()

    def kill(self) -> None:
        for server in self.servers:
            server.kill()

    def leader(self) -> Server:
        """Poll until all servers agree on a leader, and return that server."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            leaders = {server.call("who_leads") for server in self.servers}
            if len(leaders) == 1 and leaders != {None}:
                id = leaders.pop()
                return next(server for server in self.servers if server.id == id)
            time.sleep(0.02)
        raise RuntimeError("the servers did not agree on a leader within 30 s")

    def run(self, caller: Server, timeout: float = REQUEST_TIMEOUT, **workload_args: Any) -> dict[str, float]:
        """Run a workload on ``caller``, add its commands to ``submitted``, and return its metrics."""
        metrics: dict[str, float] = caller.call("run", timeout, **workload_args)
        if workload_args.get("operation", "apply") == "apply":
            self.submitted += int(metrics["submitted"])
        return metrics

    def check_equal(self, exactly: bool = True, seconds: float = 60) -> int:
        """Check that all servers applied the same commands, and return the number of commands.

        Args:
            exactly: Also require that number to equal ``submitted``.

        Raises:
            WrongResultError: If the check fails.
        """
        index = self.leader().call("last_index")
        states = [
            server.call("applied", seconds + 10, index=index, seconds=seconds) for server in self.servers
        ]
        return check_states(states, self.submitted if exactly else None)


def check_states(states: list[dict[str, int]], submitted: int | None) -> int:
    """Return the command count that all ``states`` share. See ``Cluster.check_equal``."""
    if len({(state["count"], state["digest"]) for state in states}) != 1:
        raise WrongResultError(f"the servers differ: {states}")
    count = states[0]["count"]
    if submitted is not None and count != submitted:
        raise WrongResultError(f"{submitted} commands were acknowledged, but {count} were applied")
    return count


def first_to_write(servers: list[Server], dead: str, timeout: float) -> float:
    """Make all ``servers`` try to write, and return the monotonic time of the first acknowledgment.

    Raises:
        RuntimeError: If no write succeeds within ``timeout`` seconds.
    """
    for server in servers:
        server.send("write_when_leading", dead=dead, seconds=timeout)
    first = math.inf
    waiting = list(servers)
    while waiting:
        for server in select.select(waiting, [], [], timeout + 10)[0] or waiting:
            if server.receive(timeout + 10):
                first = min(first, time.monotonic())
            waiting.remove(server)
    if first == math.inf:
        raise RuntimeError("no server completed a write")
    return first
