"""Tests for serving clients on a Unix socket, and for the errors that a second worker process gets."""

import os
import socket
import subprocess
import sys
from hashlib import sha256

import pytest

from pyraft import Client, ConfigError, TransportError
from pyraft._util.unix_sockets import connect_unix, listen_unix
from pyraft.client.http.endpoints import Endpoint, parse_advertised, parse_endpoints
from pyraft.server import AccessList, Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses

pytestmark = pytest.mark.quick


def open_server(directory, clients, **options):
    (address,) = free_addresses(1)
    return Server(directory, id="n1", address=address, clients=clients, bootstrap={"n1": address}, **options)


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


def test_local_clients_need_no_token_and_the_port_still_does(tmp_path):
    path = tmp_path / "data/member.sock"
    (tmp_path / "tokens").write_text(f"grafana read {sha256(b'secret').hexdigest()}")
    options = {"local_clients": f"unix:{path}", "rights": AccessList.load(tmp_path / "tokens")}
    with (
        open_server(path.parent, "127.0.0.1:0", tls=False, **options) as server,
        Client(f"unix:{path}", timeout=WAIT_TIMEOUT) as local,
        Client(server.clients, token="secret", timeout=WAIT_TIMEOUT) as remote,
    ):
        assert [local.add("n").result() for _ in "12"] == [1, 2] and path.stat().st_mode & 0o777 == 0o600
        assert remote.add("n").exception() and remote.get("n").result().value == b"2"
    listen_unix(str(path)).close()


def test_local_clients_socket_is_released_without_a_start(tmp_path):
    options = {"clients": free_addresses(1)[0], "local_clients": f"unix:{tmp_path}/s"}
    with pytest.raises(ConfigError) as kept:  # Its traceback keeps the sockets from the garbage collector.
        open_server(tmp_path / "data", config="wrong", **options)
    (server := open_server(tmp_path / "data", **options)).stop()
    listen_unix(f"{tmp_path}/s").close()
    del kept, server


@pytest.mark.parametrize(("clients", "local"), [("unix:a", "unix:b"), ("127.0.0.1:0", "127.0.0.1:0")])
def test_local_clients_must_be_a_socket_beside_a_port(tmp_path, clients, local):
    with pytest.raises(ConfigError, match="local_clients must be"):
        open_server(tmp_path, clients, local_clients=local)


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


@pytest.mark.nightly
def test_second_worker_is_told_the_cause_and_pointed_to_embed(tmp_path):
    with open_server(tmp_path / "data", "127.0.0.1:0") as server:
        arguments = [str(tmp_path / "data"), server.raft.status().address, server.clients]
        done = subprocess.run(
            [sys.executable, "-c", SECOND_WORKER, *arguments], capture_output=True, text=True, timeout=100
        )

    lines = done.stdout.splitlines()
    assert len(lines) == 5, done.stderr
    assert all("another worker has already opened" in line and "pyraft.embed()" in line for line in lines)
