"""Tests that run ``pyraft serve --fsm`` with an SQLite state machine in real processes, and kill them."""

import json
from contextlib import suppress
from http.client import HTTPException

import pytest

from pyraft import Client
from pyraft.cli import main
from pyraft.server.gateway.sessions import pack_request
from pyraft.store import read_answer
from pyraft.store._encoding.codec import unpack
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.orders import Orders
from tests.support.ports import free_ports
from tests.support.serve_processes import Process, is_ready, settled

OPTIONS = ["--fsm", "tests.support.orders:Orders", "--set", "snapshot_threshold=8"]
OPTIONS += ["--set", "snapshot_interval=0.1", "--set", "trailing_logs=2"]


@pytest.fixture
def servers(tmp_path):
    ports = free_ports(6)
    members = {f"n{number}": port for number, port in enumerate(ports[:3], 1)}
    servers = [Process(tmp_path, id, port, members) for id, port in zip(members, ports[3:], strict=True)]
    for server in servers:
        server.command += OPTIONS
    with settled(servers):
        yield servers


def wait_until_ready(servers):
    for server in servers:
        eventually(lambda server=server: is_ready(server), f"{server.clients} is ready")


def post(server, path, body=None):
    """Repeat a session request until it succeeds, as a client does, and return the decoded response."""

    def attempt():
        with suppress(OSError, HTTPException):
            response = send_http(server, "POST", path, body)
            return response.status == 200 and unpack(response.body)

    return eventually(attempt, f"{path} succeeds")


def connect(servers):
    return Client([server.clients for server in servers], ttl=600, timeout=WAIT_TIMEOUT)


@pytest.mark.nightly
def test_commands_count_once_across_kills_a_restore_and_a_recovery(servers, tmp_path, capsys):
    def pyraft(*arguments):
        return main([*map(str, arguments), "--servers", ",".join(server.clients for server in servers)])

    wait_until_ready(servers)
    session = f"/v1/sessions/{post(servers[0], '/v1/sessions?ttl=600')[1]}"
    request = pack_request(1, 1, [b"first"])
    first_results = post(servers[0], session, request)[2]
    assert [*map(read_answer, first_results)] == [1]

    items = ["first", *map(str, range(200))]
    with connect(servers) as client:
        for item in items[1:40]:
            client.apply(item.encode()).result()
        eventually(lambda: any("checkpoint taken" in s.log.read_text() for s in servers), "a checkpoint")
        futures = [client.apply(item.encode()) for item in items[40:]]
        futures[0].result()
        for server in servers:
            server.kill()
        for server in servers:
            server.start()
        assert [future.result() for future in futures] == [*range(41, 202)]
        assert client.call(Orders.items).result() == items
        wait_until_ready(servers)
        assert post(servers[1], session, request)[2] == first_results

        eventually(lambda: pyraft("backup", tmp_path / "backup") == 0, "the backup succeeds")
        client.apply(b"after the backup").result()
        eventually(lambda: pyraft("restore", tmp_path / "backup", "--yes") == 0, "the restore succeeds")
        assert client.call(Orders.items).result() == items
    with connect(servers) as client:
        assert client.apply(b"last").result() == 202
    eventually(lambda: pyraft("verify") == 0, "all members have the same state")

    for server in servers:
        server.kill()
    capsys.readouterr()
    assert main(["check", str(tmp_path / "n1"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["state_index"] > 200
    assert main(["recover", str(tmp_path / "n1"), "--yes", "--no-copy"]) == 0
    servers[0].start()
    wait_until_ready(servers[:1])
    with connect(servers[:1]) as client:
        assert client.call(Orders.items).result() == [*items, "last"]
