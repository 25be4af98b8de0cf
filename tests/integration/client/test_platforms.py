"""The client on imitations of other platforms, against a real server."""

import errno
import socket
import sys

import pytest

from pyraft import Client, ConfigError
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.project import run_python

CLIENT = """
import pyraft.client.http.tls
from pyraft import Client

with Client(address, timeout=30) as client:
    client.put("key", b"1").result()
    assert client.get("key").result().value == b"1"
    with client.lock("lock") as hold:
        assert not hold.is_lost
    client.queue("jobs").put(b"job").result()
    assert client.queue("jobs").take(30).result() is not None
    changes = iter(client.watch())
    next(changes)
    client.put("watched", b"2").result()
    assert "watched" in repr(next(changes))
"""

COMMANDS = """
import contextlib
from pyraft.cli import main

def run(line):
    assert main(["--servers", address, "--timeout", "30", *line.split()]) == 0, line

for line in ["put a 1", "get a", "add n", "list", "status", "members", "locks", "queue put q x", "queue list"]:
    run(line)
with open("keys", "w") as file, contextlib.redirect_stdout(file):
    run("export")
for line in ["backup saved", "delete a", "delete n", "import keys", "delete a", "restore --yes saved", "get a"]:
    run(line)
"""

SERVERS = """
import pyraft, sqlite3, sys
from pyraft.cli import main
from pyraft.server import Server

for start in (
    lambda: pyraft.Raft.open("data", id="a", address="127.0.0.1:0", fsm=pyraft.Store()),
    lambda: Server("data", id="a", address="127.0.0.1:0", clients="127.0.0.1:0"),
    lambda: pyraft.embed("data", id="a", address="127.0.0.1:0"),
    lambda: pyraft.logstore.LMDBStore("data"),
    lambda: pyraft.transport.TcpTransport("127.0.0.1:0"),
):
    try:
        start()
    except pyraft.ConfigError as error:
        print(error)
sys.stderr = sys.stdout
for line in ["dev", "log data", "check data", f"lock --servers {address} name -- true"]:
    assert main(line.split()) == 2
assert not os.listdir()
sqlite3.connect("tables.db").execute("CREATE TABLE t (id INTEGER PRIMARY KEY)")
assert main(["restore", "--servers", address, "--yes", "tables.db"]) == 2
"""


@pytest.fixture
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("servers"), size=1) as (server,):
        yield server


@pytest.fixture
def on_windows(server, tmp_path):
    start = (
        f"import os, tests.support.like_windows\nos.chdir({str(tmp_path)!r})\naddress = {server.clients!r}"
    )
    return lambda program: run_python(start + program)


@pytest.mark.parametrize("program", [CLIENT, COMMANDS], ids=["Client", "commands"])
def test_client_works_on_windows(on_windows, program):
    on_windows(program)


def test_server_says_that_windows_is_unsupported(on_windows):
    assert ["Windows" in line for line in on_windows(SERVERS).splitlines()] == [True] * 10


def test_client_refuses_to_start_without_the_gil(server, monkeypatch):
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)

    for start in (lambda: Client(server.clients), server.client):
        with pytest.raises(ConfigError, match="PYTHON_GIL=1"):
            start()


def test_connection_is_served_although_setsockopt_fails_as_on_macos(server, monkeypatch):
    def fail(*arguments):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr("asyncio.trsock.TransportSocket.setsockopt", fail)

    with socket.create_connection(server.clients.split(":"), WAIT_TIMEOUT) as connection:
        connection.sendall(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 200")
