"""Tests for the CLI behind proxies that rewrite paths, balance requests or lose responses."""

import itertools
import json
import socket
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest

from pyraft import Client
from pyraft.cli import cluster, main
from pyraft.server.http import backup
from tests.support.clusters import EXPIRING_TIMEOUT, STABLE_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, running, send_http
from tests.support.http_proxies import BODIES, NormalizingProxy, Proxy
from tests.support.ports import free_ports

KEYS = [
    "/config/a",
    "config//a",
    "config/./a",
    "x/../config/a",
    "config/a/",
    "..",
    "../members/n2",
    "a b+%2F?#;",
]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster")) as servers:
        yield servers


@pytest.fixture
def leader(servers):
    return agreed_leader(servers)


@pytest.fixture
def follower(servers, leader):
    return next(server for server in servers if server is not leader)


def value_of(server, key):
    response = send_http(server, "GET", f"/v1/keys?{urlencode({'key': key})}")
    return response.body if response.status == 200 else None


@pytest.mark.parametrize("allows_sessions", [True, False])
@pytest.mark.parametrize("key", KEYS)
def test_a_proxy_does_not_change_a_key(leader, key, allows_sessions, capsys):
    send_http(leader, "PUT", "/v1/keys/config/a", b"other")
    with NormalizingProxy(leader).running() as proxy:
        proxy.allows_sessions = allows_sessions
        assert proxy.run("put", key, "1", "--expect", "0") == 0
        assert proxy.run("add", key, "2") == 0
        assert proxy.run("get", key) == 0
        assert capsys.readouterr().out == "3\n3"
        assert value_of(leader, key) == b"3"
        assert [proxy.run(verb, key) for verb in ("delete", "delete", "get")] == [0, 1, 1]
        assert capsys.readouterr().err == f"pyraft: key {key!r} not found\n" * 2
    assert value_of(leader, "config/a") == b"other"
    assert len(leader.raft.get_configuration().configuration.servers) == 3


def test_a_proxy_does_not_change_the_keys_of_a_client(leader):
    with NormalizingProxy(leader).running() as proxy, Client(proxy.address, follow=False) as client:
        for key in KEYS:
            client.put(key, key.encode()).result(WAIT_TIMEOUT)
        for key in KEYS:
            assert client.get(key).result(WAIT_TIMEOUT).value == value_of(leader, key) == key.encode()
            client.delete(key).result(WAIT_TIMEOUT)


def test_get_does_not_return_a_longer_key(leader, capsys):
    revision = send_http(leader, "PUT", "/v1/keys?key=/long/er", b"\xff").revision
    assert main(["get", "/long", "--servers", leader.clients]) == 1
    assert main(["get", "/long/er", "--json", "--servers", leader.clients]) == 0
    assert json.loads(capsys.readouterr().out) == {
        "key": "/long/er",
        "revision": revision,
        "value_base64": "/w==",
    }


@pytest.mark.parametrize("target", ["/v1/keys?key=", "/v1/keys/a?key=b"])
def test_a_request_must_name_exactly_one_key(leader, target):
    assert send_http(leader, "PUT", target, b"x").status == 400


@pytest.mark.parametrize("id", ["/n2", "n2/", "../keys/config/a"])
def test_a_proxy_does_not_change_a_member_id(leader, id, capsys):
    with NormalizingProxy(leader).running() as proxy:
        assert (proxy.run("members", "remove", id), proxy.writes) == (2, [])
    assert f"would change {id!r}" in capsys.readouterr().err
    assert main(["members", "remove", id, "--servers", leader.clients]) == 1


class LosingProxy(Proxy):
    """A proxy that replaces the responses to a session's commands with ``errors``, one after another."""

    errors = iter(())

    def respond(self, method, path, body, headers):
        self.error = (
            next(self.errors, None) if path.startswith("/v1/sessions/") and method == "POST" else None
        )
        return super().respond(method, path, body, headers)


def test_a_write_whose_response_is_lost_is_applied_once_and_succeeds(follower, capsys):
    key = "lost/once"
    with LosingProxy(follower).running() as proxy:
        for arguments in (["put", key, "1", "--expect", "0"], ["add", key], ["delete", key]):
            statuses = (200, 307, 401, 410, 502, 503)
            proxy.errors = iter((status, BODIES["gateway"]) for status in statuses)
            assert proxy.run(*arguments) == 0
            assert next(proxy.errors, None) is None
    assert capsys.readouterr().out == "2\n"


def test_the_outcome_is_unknown_if_every_response_is_lost(leader, monkeypatch):
    with LosingProxy(leader).running() as proxy:
        proxy.errors = itertools.repeat((503, BODIES["imitation"]))
        # Time passes only with each request, so the timeout expires after three attempts.
        clock = SimpleNamespace(monotonic=lambda: 10.0 * len(proxy.writes))
        monkeypatch.setattr(cluster, "time", clock)
        assert proxy.run("add", "unknown", "--timeout", "30") == 4
    assert value_of(leader, "unknown") == b"1"


def test_the_outcome_is_unknown_if_the_session_ends_before_the_retry(leader):
    with LosingProxy(leader).running() as proxy:

        def errors():
            yield 502, b""
            assert send_http(leader, "DELETE", proxy.writes[-1].partition("?")[0]).status == 204

        proxy.errors = errors()
        assert proxy.run("add", "ended") == 4
    assert value_of(leader, "ended") == b"1"


def test_a_write_closes_its_session_and_its_key_keeps_its_ttl(leader, monkeypatch):
    monkeypatch.setattr(cluster, "_PROBE_SECONDS", WAIT_TIMEOUT)  # How long the CLI waits for the close.
    with Proxy(leader).running() as proxy:
        assert proxy.run("put", "expiring", "x", "--ttl", "600") == 0
    assert send_http(leader, "POST", proxy.writes[-1].partition("?")[0]).status == 410
    assert value_of(leader, "expiring") == b"x"
    assert main(["put", "expiring", "x", "--ttl", "0.1", "--servers", leader.clients]) == 0
    eventually(lambda: value_of(leader, "expiring") is None, "the key expires")


@pytest.mark.parametrize(
    "arguments",
    [["add", "paused"], ["members", "promote", "n1"], ["status"], ["backup", "file"]],
    ids=" ".join,
)
def test_a_paused_first_server_receives_only_health_checks(leader, arguments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as paused:
        addresses = f"127.0.0.1:{paused.getsockname()[1]},{leader.clients}"
        assert main([*arguments, "--servers", addresses]) == 0
        paused.setblocking(False)
        with paused.accept()[0] as connection:
            assert connection.recv(100).startswith(b"GET /v1/health ")


def test_backup_from_a_single_paused_server_times_out(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as paused:
        address = f"127.0.0.1:{paused.getsockname()[1]}"
        assert main(["backup", str(tmp_path / "file"), "--servers", address, "--timeout", "0.1"]) == 3


@contextmanager
def pausing_server(sent):
    """Yield the address of a server that responds to one health check, sends ``sent``, and then pauses."""
    is_paused, is_finished = threading.Event(), threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path.startswith("/v1/backup"):
                is_paused.set()
                self.wfile.write(sent)
            if is_paused.is_set():
                is_finished.wait()
            else:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{listener.server_port}"
        finally:
            is_finished.set()
            listener.shutdown()


def test_backup_fails_over_from_a_server_that_pauses_after_its_health_check(leader, tmp_path, monkeypatch):
    monkeypatch.setattr(cluster, "_MIN_SILENCE_SECONDS", 0.0)
    with pausing_server(b"") as address:
        servers = f"{address},{leader.clients}"
        assert (
            main(["backup", str(tmp_path / "file"), "--servers", servers, "--timeout", str(STABLE_TIMEOUT)])
            == 0
        )


def test_backup_fails_if_the_server_pauses_during_the_transfer(leader, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(cluster, "_MIN_SILENCE_SECONDS", 0.0)
    body = send_http(leader, "GET", "/v1/backup").body
    with pausing_server(
        b"HTTP/1.0 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(body), body[:-5])
    ) as address:
        assert (
            main(["backup", str(tmp_path / "file"), "--servers", address, "--timeout", str(EXPIRING_TIMEOUT)])
            == 3
        )
    assert "timed out" in capsys.readouterr().err
    assert [*tmp_path.iterdir()] == []


def test_backup_outlasts_the_timeout_while_the_server_responds_to_health_checks(
    leader, tmp_path, monkeypatch
):
    class SlowSnapshot(Proxy):
        health_checks = 0

        def respond(self, method, path, body, headers):
            if path.startswith("/v1/backup"):
                eventually(
                    lambda: self.health_checks > 8, "the timeout has passed"
                )  # Six checks per timeout.
            else:
                self.health_checks += 1
            return super().respond(method, path, body, headers)

    monkeypatch.setattr(cluster, "_MIN_SILENCE_SECONDS", 0.0)
    with SlowSnapshot(leader).running() as proxy:
        assert proxy.run("backup", str(tmp_path / "file"), "--timeout", str(STABLE_TIMEOUT)) == 0


def test_the_redirect_of_a_restore_keeps_its_parameters(leader, follower):
    response = send_http(follower, "PUT", "/v1/backup?timeout=5", b"")
    assert (response.status, response.headers["location"]) == (
        307,
        f"http://{leader.clients}/v1/backup?timeout=5",
    )


class Balancer(Proxy):
    """A proxy that sends each request to the next of ``targets``."""

    def respond(self, method, path, body, headers):
        self.server = next(self.targets)
        return super().respond(method, path, body, headers)


@pytest.fixture
def file(servers, leader, tmp_path, monkeypatch):
    """A backup of several chunks in which the colour is red. The members' own ports appear unreachable."""
    monkeypatch.setattr(backup, "_CHUNK_BYTES", 100)
    send_http(leader, "PUT", "/v1/keys/colour", b"red")
    (tmp_path / "file").write_bytes(send_http(leader, "GET", "/v1/backup").body)
    send_http(leader, "PUT", "/v1/keys/colour", b"blue")
    unreachable = {"clients": f"127.0.0.1:{free_ports(1)[0]}"}
    for gateway in (server._app.gateway for server in servers):
        monkeypatch.setattr(gateway, "_about", lambda about=gateway._about: about() | unreachable)
    return tmp_path / "file"


def test_restore_through_a_balancer_that_never_chooses_the_leader(leader, follower, file):
    with Proxy(follower).running() as proxy:
        assert (proxy.run("restore", str(file), "--yes"), len(proxy.writes)) == (0, 1)
    assert value_of(leader, "colour") == b"red"


def test_a_follower_reports_that_the_leader_rejected_a_corrupt_backup(leader, follower, file):
    assert send_http(follower, "PUT", "/v1/backup?forward=true", file.read_bytes()[:-1]).status == 422
    assert value_of(leader, "colour") == b"blue"


def test_a_forwarded_restore_whose_response_is_lost_is_not_repeated(leader, follower, file, monkeypatch):
    streams, calls = leader._app.gateway.transfers, []
    handle_rpc = streams.handle_rpc

    def lose_response(*arguments):
        calls.append(handle_rpc(*arguments))
        raise ConnectionResetError

    monkeypatch.setattr(streams, "handle_rpc", lose_response)
    assert (main(["restore", str(file), "--yes", "--servers", follower.clients]), len(calls)) == (4, 1)
    assert value_of(leader, "colour") == b"red"


def test_a_follower_cancels_its_upload_when_a_stalled_leader_is_replaced(leader, follower, file, monkeypatch):
    streams, is_canceled, is_finished = leader._app.gateway.transfers, threading.Event(), threading.Event()
    handle_rpc = streams.handle_rpc

    def stall(*arguments):
        # After a round trip of the leadership, only the canceled upload prevents the restore.
        for server in (follower, leader):
            send_http(server, "POST", f"/v1/members/{server.raft.status().id}/lead")
        is_canceled.wait(WAIT_TIMEOUT)
        try:
            return handle_rpc(*arguments)
        finally:
            is_finished.set()

    monkeypatch.setattr(streams, "handle_rpc", stall)
    assert send_http(follower, "PUT", "/v1/backup?forward=true", file.read_bytes()).status in (307, 503)
    is_canceled.set()
    assert is_finished.wait(WAIT_TIMEOUT)
    assert value_of(leader, "colour") == b"blue"
