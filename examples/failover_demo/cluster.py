"""The server processes, ``pyraft serve``: start, kill, freeze, restart, and never leave one behind.

Each server's standard input is a pipe that only this process holds, so a server ends with us
however we end.
"""

from __future__ import annotations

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
from typing import Any, TypeAlias

from pyraft import Client, Entry

HOST = "127.0.0.1"
START_TIMEOUT = 60.0  # seconds from starting a process to its first answer; most need one
STOP_TIMEOUT = 30.0
STATUS_TIMEOUT = 0.5
READ_TIMEOUT = 60.0

# Below the ports that systems give to outgoing connections (from 32768 on Linux, 49152
# elsewhere): the port of a server that was killed must still be free when it is restarted.
PORTS = range(25_000, 32_000)

Status: TypeAlias = dict[str, Any]
"""What ``GET /v1/status?alone`` answers."""


class ClusterError(Exception):
    """The servers do not do what the demo needs; the text says which and what."""


class Process(StrEnum):
    """What the demo has done to a server."""

    DOWN = "down"
    RUNNING = "running"
    FROZEN = "frozen"


class ServerProcess:
    """One server: its directory and ports, which it keeps, and its process, which comes and goes."""

    def __init__(self, name: str, folder: Path, client_port: int, members: str) -> None:
        self.name = name
        self.directory = folder / name
        self.log_path = folder / f"{name}.log"
        self.clients = f"{HOST}:{client_port}"
        self.process = Process.DOWN
        self._members = members
        self._popen: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the process; it answers a little later."""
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
                start_new_session=True,  # Ctrl-C is for the demo; it ends the servers itself
            )
        self.process = Process.RUNNING

    def wait_ready(self) -> None:
        """Block until the server answers.

        Raises:
            ClusterError: it ended, or does not answer in time.
        """
        assert self._popen is not None
        deadline = time.monotonic() + START_TIMEOUT
        while self.status() is None:
            if self._popen.poll() is not None:
                raise ClusterError(
                    f"{self.name} ended instead of starting: {self.log_path.read_text()[-500:]}"
                )
            if time.monotonic() > deadline:
                raise ClusterError(f"{self.name} does not answer {START_TIMEOUT:g} s after its start")
            time.sleep(0.02)

    def status(self) -> Status | None:
        """What the server thinks of itself, or None if it does not answer in time."""
        connection = HTTPConnection(self.clients, timeout=STATUS_TIMEOUT)
        try:
            connection.request("GET", "/v1/status?alone")
            said: Status = json.load(connection.getresponse())
            return said
        except (OSError, HTTPException, ValueError):
            return None
        finally:
            connection.close()

    def entries(self) -> list[Entry]:
        """All that this server holds, once it has applied everything that is committed."""
        with Client(self.clients, follow=False, timeout=READ_TIMEOUT) as client:
            return client.list(limit=sys.maxsize).result()

    def kill(self) -> None:
        """SIGKILL: no goodbye, no flush.  Returns once the process is gone."""
        assert self._popen is not None and self._popen.stdin is not None
        self.process = Process.DOWN
        self._popen.kill()
        self._popen.wait()
        self._popen.stdin.close()

    def freeze(self) -> None:
        """SIGSTOP: it keeps its memory and connections and does nothing.  Returns once it stands still."""
        assert self._popen is not None
        self.process = Process.FROZEN
        os.kill(self._popen.pid, signal.SIGSTOP)
        _, how = os.waitpid(self._popen.pid, os.WUNTRACED)
        if not os.WIFSTOPPED(how):
            raise ClusterError(f"{self.name} ended by itself (wait status {how}) when it was to be frozen")

    def thaw(self) -> None:
        """SIGCONT: it goes on as if no time had passed."""
        assert self._popen is not None
        os.kill(self._popen.pid, signal.SIGCONT)
        self.process = Process.RUNNING

    def ask_to_stop(self) -> None:
        """End its standard input; it shuts down in order."""
        if self._popen is not None and self._popen.stdin is not None:
            self._popen.stdin.close()

    def wait_stopped(self) -> int:
        """The exit code, once it has shut down."""
        assert self._popen is not None
        try:
            code = self._popen.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            raise ClusterError(f"{self.name} has not shut down within {STOP_TIMEOUT:g} s") from None
        self.process = Process.DOWN
        return code

    def ended_by_itself(self) -> bool:
        """Whether the process is gone although nobody touched it."""
        return self.process is Process.RUNNING and self._popen is not None and self._popen.poll() is not None

    def abort(self) -> None:
        """End it, and have it write where each of its threads stands into its log."""
        if self._popen is not None and self._popen.poll() is None:
            self._popen.send_signal(signal.SIGCONT)
            self._popen.send_signal(signal.SIGABRT)
            self._popen.wait()


class Cluster:
    """Three servers."""

    def __init__(self, servers: Mapping[str, ServerProcess]) -> None:
        self.servers = servers

    @classmethod
    def start(cls, names: list[str], folder: Path, attempts: int = 3) -> Cluster:
        """Start a server for each name below ``folder``, on ports that are free.

        A port may be taken between finding it free and listening on it; then everything is
        started again on other ports, in other directories.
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
        raise AssertionError("not reached")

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
        """Where clients find them."""
        return ",".join(server.clients for server in self.servers.values())

    def stop(self) -> list[str]:
        """Shut every server down in order; return what went wrong."""
        for server in self.servers.values():
            server.ask_to_stop()
        codes = {name: server.wait_stopped() for name, server in self.servers.items()}
        return [f"{name} shut down with exit code {code}" for name, code in codes.items() if code != 0]

    def close(self) -> None:
        """Leave no process behind, whatever state it is in."""
        for server in self.servers.values():
            if server._popen is not None and server._popen.poll() is None:
                server.kill()


def free_ports(count: int) -> list[int]:
    """Ports of the loopback interface on which nobody listens at this moment."""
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
    raise ClusterError(f"there are no {count} free ports from {PORTS.start} to {PORTS.stop - 1}")
