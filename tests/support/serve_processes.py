"""Members that run as ``pyraft serve`` subprocesses, and their clients."""

import io
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, redirect_stdout
from http.client import HTTPException
from unittest.mock import patch

import pytest

from pyraft.cli import main
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import PROJECT, environment

STABLE_OPTIONS = [f"--set={name}_timeout={STABLE_TIMEOUT}" for name in ("heartbeat", "election")]
"""Options for a test that relies on its leader. They slow the first election, which no command can start."""


class Process:
    """A server process that is restarted with the same command line.

    Attributes:
        code: The directory that contains the pyraft package to run.
    """

    def __init__(self, root, id, clients, members, code=PROJECT):
        self.code = code
        self.clients = f"127.0.0.1:{clients}"
        self.log = root / f"{id}.log"
        named = ",".join(f"{id}=127.0.0.1:{port}" for id, port in members.items())
        self.command = ["serve", str(root / id), "--id", id, "--clients", self.clients, "--members", named]
        self.command.append("--until-eof")  # Do not outlive the tests.
        self.process = None

    def command_line(self):
        return [sys.executable, "-m", "pyraft", *self.command]

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command_line(),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=environment(
                    PYTHONPATH=str(self.code), PYTHONSAFEPATH="1"
                ),  # Without PYTHONSAFEPATH, Python would import pyraft from the working directory.
            )

    def kill(self):
        self.process.kill()
        self.process.wait(WAIT_TIMEOUT)
        self.process.stdin.close()

    def freeze(self):
        """Suspend the process. It keeps its memory and its connections."""
        self.process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)


def run_cli(arguments, variables):
    """Run the CLI in this process, which saves starting an interpreter, and return its exit code and output."""
    output = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True)
    with patch.dict(os.environ, variables), redirect_stdout(output):
        code = main(list(map(str, arguments)))
    return code, output.buffer.getvalue().decode()


def pyraft(*arguments, servers=(), code=0):
    """Run the CLI in this process, check its exit code, and return its standard output."""
    addresses = ",".join(server.clients for server in servers) or "127.0.0.1:1"
    actual, output = run_cli(arguments, {"PYRAFT_SERVERS": addresses})
    assert code in (None, actual), f"{arguments}: {actual}\n{output}"
    return output


def pyraft_process(*arguments, servers=(), code=0, text=None):
    """Like ``pyraft``, but in a process of its own, with ``text`` as its input."""
    done = subprocess.run(
        [sys.executable, "-m", "pyraft", *arguments],
        input=text,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT * 2,
        env=environment(PYRAFT_SERVERS=",".join(server.clients for server in servers) or "127.0.0.1:1"),
    )
    assert code in (None, done.returncode), f"{arguments}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


@contextmanager
def settled(servers):
    """Run the processes with stable timers, and enter the block once each has caught up with a leader."""
    with ExitStack() as stack:
        for server in servers:
            server.command += STABLE_OPTIONS
            server.start()
            stack.callback(server.kill)
        eventually(lambda: all(map(is_ready, servers)), "all members are ready")
        yield


@pytest.fixture
def servers(tmp_path):
    ports = free_ports(6)
    members = {f"n{number}": port for number, port in enumerate(ports[:3], 1)}
    servers = [Process(tmp_path, id, port, members) for id, port in zip(members, ports[3:], strict=True)]
    with settled(servers):
        yield servers


class Writer(threading.Thread):
    """A thread that writes each number once, rotating through the members, and records the acknowledged ones."""

    def __init__(self, servers, name):
        super().__init__(daemon=True)
        self.servers = servers
        self.prefix = name
        self.acknowledged = []
        self.keep_running = True

    def run(self):
        number = 0
        while self.keep_running:
            number += 1
            server = self.servers[number % len(self.servers)]
            try:
                response = send_http(
                    server, "PUT", f"/v1/keys/{self.prefix}/{number}?timeout=3", b"%d" % number
                )
            except OSError, HTTPException:
                time.sleep(0.02)  # Do not spin while the members restart.
                continue
            if response.status == 204:
                self.acknowledged.append(number)


def is_ready(server):
    try:
        return send_http(server, "GET", "/v1/ready").status == 200
    except OSError, HTTPException:
        return False


def find_leader(members):
    for member in members:
        if send_http(member, "GET", "/v1/status?alone").json["role"] == "leader":
            return member
    return None
