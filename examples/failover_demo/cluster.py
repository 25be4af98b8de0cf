"""Start, kill, freeze and restart ``pyraft serve`` processes.

Each server runs with ``--until-eof`` and reads a pipe that only this process holds. The servers therefore
exit with the demo, even if the demo is killed.
"""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from enum import StrEnum
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from pyraft import Client, Entry

HOST = "127.0.0.1"
START_TIMEOUT = 60.0  # seconds from process start to the first response; about one second is typical
STOP_TIMEOUT = 30.0
STATUS_TIMEOUT = 0.5
READ_TIMEOUT = 60.0

# These ports are below the ephemeral range (from 32768 on Linux, 49152 elsewhere), so an outgoing connection
# cannot take the port of a killed server before that server restarts.
PORTS = range(25_000, 32_000)

type Status = dict[str, Any]
"""The response body of ``GET /v1/status?alone``."""


class ClusterError(Exception):
    """A server failed to start, stop or recover as expected."""


class ProcessState(StrEnum):
    """The state that the demo has put a server process in."""

    DOWN = "down"
    RUNNING = "running"
    FROZEN = "frozen"


class ServerProcess:
    """A server whose data directory and ports stay the same across restarts."""

    def __init__(self, name: str, folder: Path, client_port: int, members: str) -> None:
        self.name = name
        self.directory = folder / name
        self.log_path = folder / f"{name}.log"
        self.clients = f"{HOST}:{client_port}"
        self.process = ProcessState.DOWN
        self._members = members
        self._popen: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process without waiting for it to become ready."""
        arguments = ["--id", self.name, "--clients", self.clients, "--members", self._members, "--until-eof"]
        with self.log_path.open("ab") as log:
            self._popen = subprocess.Popen(
                [
                    sys.executable,
                    "-X",
                    "faulthandler",
                    "-m",
                    "pyraft",
                    "serve",
                    str(self.directory),
                    *arguments,
                ],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C reaches only the demo, which stops the servers
            )
        self.process = ProcessState.RUNNING

    def wait_ready(self) -> None:
        """Block until the server responds to a status request.

        Raises:
            ClusterError: If the process exits or does not respond in time.
        """
        assert self._popen is not None
        deadline = time.monotonic() + START_TIMEOUT
        while self.status() is None:
            if self._popen.poll() is not None:
                raise ClusterError(f"{self.name} exited during startup: {self.log_path.read_text()[-500:]}")
            if time.monotonic() > deadline:
                raise ClusterError(f"{self.name} did not respond within {START_TIMEOUT:g} s of starting")
            time.sleep(0.02)

    def status(self) -> Status | None:
        """Return the server's own status, or None if it does not respond in time."""
        connection = HTTPConnection(self.clients, timeout=STATUS_TIMEOUT)
        try:
            connection.request("GET", "/v1/status?alone")
            status: Status = json.load(connection.getresponse())
            return status
        except OSError, HTTPException, ValueError:
            return None
        finally:
            connection.close()

    def entries(self) -> list[Entry]:
        """Return all of this server's entries, once it has applied everything that is committed."""
        with Client(self.clients, follow=False, timeout=READ_TIMEOUT) as client:
            return client.list(limit=sys.maxsize).result()

    def kill(self) -> None:
        """Send SIGKILL, which allows no cleanup, and wait for the process to exit."""
        assert self._popen is not None and self._popen.stdin is not None
        self.process = ProcessState.DOWN
        self._popen.kill()
        self._popen.wait()
        self._popen.stdin.close()

    def freeze(self) -> None:
        """Send SIGSTOP and wait until the process is paused. It keeps its memory and its connections."""
        assert self._popen is not None
        self.process = ProcessState.FROZEN
        os.kill(self._popen.pid, signal.SIGSTOP)
        _, wait_status = os.waitpid(self._popen.pid, os.WUNTRACED)
        if not os.WIFSTOPPED(wait_status):
            raise ClusterError(
                f"{self.name} exited unexpectedly (wait status {wait_status}) before it was frozen"
            )

    def thaw(self) -> None:
        """Send SIGCONT to resume the process."""
        assert self._popen is not None
        os.kill(self._popen.pid, signal.SIGCONT)
        self.process = ProcessState.RUNNING

    def request_stop(self) -> None:
        """Close the server's standard input, which starts a graceful shutdown."""
        if self._popen is not None and self._popen.stdin is not None:
            self._popen.stdin.close()

    def wait_stopped(self) -> int:
        """Wait for the process to exit and return its exit code."""
        assert self._popen is not None
        try:
            code = self._popen.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"{self.name} did not shut down within {STOP_TIMEOUT:g} s") from None
        self.process = ProcessState.DOWN
        return code

    def exited_unexpectedly(self) -> bool:
        """Return whether the process has exited although the demo did not stop it."""
        return (
            self.process is ProcessState.RUNNING
            and self._popen is not None
            and self._popen.poll() is not None
        )

    def abort(self) -> None:
        """Send SIGABRT, which makes the process dump the stack of each thread to its log and exit."""
        if self._popen is not None and self._popen.poll() is None:
            self._popen.send_signal(signal.SIGCONT)
            self._popen.send_signal(signal.SIGABRT)
            self._popen.wait()


class Cluster:
    """A group of server processes that form one cluster."""

    def __init__(self, servers: Mapping[str, ServerProcess]) -> None:
        self.servers = servers

    @classmethod
    def start(cls, names: list[str], folder: Path, attempts: int = 3) -> Cluster:
        """Start one server per name on free ports, with data directories under ``folder``.

        Another process may take a port before the server binds it. In that case, the whole cluster is started
        again with new ports and directories.
        """
        for attempt in range(1, attempts + 1):
            cluster = cls._on_free_ports(names, folder / f"try-{attempt}")
            try:
                for server in cluster.servers.values():
                    server.start()
                for server in cluster.servers.values():
                    server.wait_ready()
                return cluster
            except ClusterError:
                cluster.close()
                if attempt == attempts:
                    raise
            except BaseException:
                cluster.close()
                raise
        raise AssertionError("unreachable")

    @classmethod
    def _on_free_ports(cls, names: list[str], folder: Path) -> Cluster:
        folder.mkdir(parents=True)
        ports = free_ports(2 * len(names))
        members = ",".join(f"{name}={HOST}:{port}" for name, port in zip(names, ports, strict=False))
        return cls(
            {
                name: ServerProcess(name, folder, port, members)
                for name, port in zip(names, ports[len(names) :], strict=True)
            }
        )

    @property
    def clients(self) -> str:
        """The client addresses of all servers, separated by commas."""
        return ",".join(server.clients for server in self.servers.values())

    def stop(self) -> list[str]:
        """Shut down all servers gracefully and return a message for each nonzero exit code."""
        for server in self.servers.values():
            server.request_stop()
        codes = {name: server.wait_stopped() for name, server in self.servers.items()}
        return [f"{name} shut down with exit code {code}" for name, code in codes.items() if code != 0]

    def close(self) -> None:
        """Kill any server process that is still alive."""
        for server in self.servers.values():
            if server._popen is not None and server._popen.poll() is None:
                server.kill()


def free_ports(count: int) -> list[int]:
    """Return ``count`` loopback ports that are currently unused."""
    found: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        with socket.socket() as probe:
            try:
                probe.bind((HOST, port))
            except OSError:
                continue
        found.append(port)
        if len(found) == count:
            return found
    raise ClusterError(f"failed to find {count} free ports between {PORTS.start} and {PORTS.stop - 1}")
