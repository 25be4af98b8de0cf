"""Tests for serving clients on a Unix socket, and for the errors that a second worker process gets."""

import os
import socket
import subprocess
import sys

import pytest

from pyraft import Client, ConfigError, TransportError
from pyraft.client.http.endpoints import Endpoint, parse_advertised, parse_endpoints
from pyraft.runtime.unix_sockets import connect_unix, listen_unix
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses


def open_server(directory, clients):
    (address,) = free_addresses(1)
    return Server(directory, id="n1", address=address, clients=clients, bootstrap={"n1": address})


def test_server_replaces_a_dead_socket_but_neither_a_live_one_nor_a_file(tmp_path):
    path = tmp_path / "client.sock"
    listen_unix(str(path)).close()

    with open_server(tmp_path / "a", f"unix:{path}") as server:
        with pytest.raises(TransportError, match="already in use"):
            open_server(tmp_path / "b", f"unix:{path}")
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            assert client.add("n").result() == 1

    (tmp_path / "notes").write_text("precious")
    with pytest.raises(TransportError, match="is not a socket"):
        open_server(tmp_path / "b", f"unix:{tmp_path}/notes")
    assert (tmp_path / "notes").read_text() == "precious"


def test_long_path_works_without_proc(tmp_path, monkeypatch):
    directory = tmp_path / ("d" * 150)
    directory.mkdir()
    is_directory = os.path.isdir
    monkeypatch.setattr(os.path, "isdir", lambda path: path != "/proc/self/fd" and is_directory(path))

    with listen_unix(f"{directory}/s") as listener, connect_unix(f"{directory}/s", WAIT_TIMEOUT):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.family == socket.AF_UNIX


def test_unix_addresses_are_parsed_only_where_the_user_gives_them():
    assert parse_endpoints("unix:/my data/a.sock, db1:7100 unix:7100") == [
        Endpoint("/my data/a.sock", 0),
        Endpoint("db1", 7100),
        Endpoint("unix", 7100),
    ]
    assert parse_advertised("unix:/a.sock") is None
    with pytest.raises(ConfigError, match="needs the path of a socket"):
        parse_endpoints("unix:")


SECOND_WORKER = """
import sys
from pyraft import Raft, RaftError, Store
from pyraft.server import Server

directory, address, clients = sys.argv[1:]
for attempt in (
    lambda: Raft.open(directory, id="n1", address=address, fsm=Store()),
    lambda: Raft.open(directory + "2", id="n1", address=address, fsm=Store()),
    lambda: Server(directory, id="n1", address=address, clients=clients),
    lambda: Server(directory, id="n1", address=address, clients="127.0.0.1:0"),
    lambda: Server(directory + "3", id="n1", address=address, clients="127.0.0.1:0"),
):
    try:
        attempt()
    except RaftError as error:
        print(error)
"""


@pytest.mark.slow
def test_second_worker_is_told_the_cause_and_pointed_to_embed(tmp_path):
    with open_server(tmp_path / "data", "127.0.0.1:0") as server:
        arguments = [str(tmp_path / "data"), server.raft.status().address, server.clients]
        done = subprocess.run(
            [sys.executable, "-c", SECOND_WORKER, *arguments], capture_output=True, text=True, timeout=100
        )

    lines = done.stdout.splitlines()
    assert len(lines) == 5, done.stderr
    assert all("another worker has already opened" in line and "pyraft.embed()" in line for line in lines)
