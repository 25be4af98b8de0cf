"""Tests for the CLI behind a proxy that forwards a write, loses the response and returns its own error."""

import json

import pytest

from pyraft.cli import main
from pyraft.server.http import protocol
from tests.support.clusters import EXPIRING_TIMEOUT
from tests.support.http_clusters import running, send_http
from tests.support.http_proxies import BODIES, Proxy

STATUSES = [200, 202, 302, 307, 400, 401, 403, 404, 405, 408, 409, 410, 412, 413, 421, 422, 429, 499]
STATUSES += [500, 501, 502, 503, 504, 507, 524]
WRITES = [
    ["put", "colour", "red"],
    ["put", "colour", "red", "--expect", "0"],
    ["put", "colour", "red", "--ttl", "60"],
    ["delete", "colour"],
    ["add", "hits"],
    ["delete", "--prefix", "old/"],
    ["members", "add", "n2", "127.0.0.1:1", "--no-vote"],
    ["members", "remove", "n2"],
    ["members", "move", "n1", "127.0.0.1:1"],
    ["members", "promote", "n1"],
    ["members", "demote", "n1"],
    ["members", "lead", "n1"],
    ["restore", "a.backup", "--yes"],
]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster"), 1) as (server,):
        assert send_http(server, "PUT", "/v1/keys/taken", b"x").status == 204
        yield server


@pytest.fixture
def proxy(server):
    with Proxy(server).running() as proxy:
        proxy.allows_sessions = False
        yield proxy


@pytest.mark.parametrize("kind", BODIES)
def test_an_applied_write_is_not_repeated_and_its_outcome_is_unknown(proxy, server, kind):
    for count, status in enumerate(STATUSES, 1):
        proxy.error = status, BODIES[kind]
        assert proxy.run("add", kind) == 4, status
        assert send_http(server, "GET", f"/v1/keys/{kind}").body == b"%d" % count


@pytest.mark.parametrize("arguments", WRITES, ids=" ".join)
def test_every_write_is_sent_once(proxy, arguments, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert proxy.run("backup", "a.backup") == 0
    capsys.readouterr()
    proxy.forwards_writes = False
    for count, status in enumerate((200, 307, 401, 404, 412, 429, 503, 507), 1):
        proxy.error = status, BODIES["imitation"]
        assert (proxy.run(*arguments), len(proxy.writes)) == (4, count), status
    assert not capsys.readouterr().out


@pytest.mark.parametrize("allows_sessions", [False, True])
def test_the_servers_own_rejections_keep_their_exit_codes(proxy, allows_sessions):
    proxy.allows_sessions = allows_sessions
    assert proxy.run("put", "taken", "y", "--expect", "0") == 1
    assert proxy.run("delete", "missing") == 1
    assert proxy.run("add", "taken") == 1
    assert proxy.run("put", "short", "y", "--ttl", "0.001") == 2
    assert proxy.run("put", "free", "y") == 0


def test_a_server_with_too_many_connections_proves_that_it_rejected_the_write(server, monkeypatch, capsys):
    monkeypatch.setattr(protocol, "MAX_CONNECTIONS", 0)
    assert main(["add", "never", "--servers", server.clients, "--timeout", str(EXPIRING_TIMEOUT)]) == 3
    assert "too many connections" in capsys.readouterr().err


def test_receipt_is_returned_only_on_request(server):
    """Released clients attribute a rejection to a proxy if it has any key other than ``error``."""
    assert [*send_http(server, "DELETE", "/v1/keys/missing").json] == ["error"]
    answer = send_http(server, "DELETE", "/v1/keys/missing?receipt=0123456789abcdef")
    assert json.loads(answer.body)["receipt"] == "0123456789abcdef 404"
