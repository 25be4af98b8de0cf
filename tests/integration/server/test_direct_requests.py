"""Tests for the requests that run without a task, and for their interplay with those that have one."""

from __future__ import annotations

import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager
from http.client import parse_headers

import pytest

from pyraft.futures import RaftFuture
from pyraft.server import AccessList
from pyraft.server.http import messages, protocol
from pyraft.server.http.direct import DirectCycle
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http


def request(method, target, body=b"", headers=""):
    head = f"{method} {target} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(body)}\r\n{headers}\r\n"
    return head.encode() + body


class Connection:
    def __init__(self, server, context=None):
        host, port = server.clients.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), WAIT_TIMEOUT)
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_hostname=host)
        self.file, self.send = self.socket.makefile("rb"), self.socket.sendall
        self._server = server

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.file.close()
        self.socket.close()

    @property
    def protocol(self):
        """The server's end of the connection."""

        def find():
            connections = [*self._server._http.server_state.connections]
            return [one for one in connections if one.client == self.socket.getsockname()]

        eventually(find, "the connection is accepted")
        return find()[0]

    def response(self):
        status = int(self.file.readline().split()[1])
        self.headers = parse_headers(self.file)
        return status, self.file.read(int(self.headers.get("content-length", 0)))


def hold_writes(server, monkeypatch):
    """Make each write wait for a future that the test completes, and return the list of these futures."""
    futures = []

    def apply(*arguments):
        futures.append(RaftFuture(server._runtime))
        return futures[-1]

    monkeypatch.setattr(server._app.gateway, "apply", apply)
    return futures


@contextmanager
def paused(loop):
    is_paused, resume = threading.Event(), threading.Event()
    loop.call_soon_threadsafe(lambda: (is_paused.set(), resume.wait(WAIT_TIMEOUT)))
    assert is_paused.wait(WAIT_TIMEOUT)
    try:
        yield
    finally:
        resume.set()


@pytest.mark.parametrize(
    ("data", "status", "is_direct"),
    [
        (request("PUT", "/v1/keys/a?timeout=5", b"1"), 204, True),
        (request("GET", "/v1/keys?prefix=a"), 200, True),
        (request("POST", "/v1/sessions"), 200, True),
        (request("POST", "/v1/read", b"\xc0"), 400, True),
        (request("HEAD", "/v1/keys/missing", headers="connection: close\r\n"), 404, False),
        (request("GET", "/v1/keys/missing", headers="connection: close\r\n"), 404, False),
        (request("GET", "/v1/sessions/99999/news"), 410, False),
        (request("GET", "/v1/status"), 200, False),
    ],
)
def test_only_ordinary_requests_are_direct(server, data, status, is_direct):
    with Connection(server) as connection:
        accepted = connection.protocol
        connection.send(data)
        assert connection.response()[0] == status
        assert isinstance(accepted.cycle, DirectCycle) == is_direct
    eventually(lambda: not server._http.server_state.tasks, "the request is forgotten")


def test_body_that_arrives_in_pieces_continues_in_a_task(server):
    data = request("PUT", "/v1/keys/pieces", b"abcdef")
    with Connection(server) as connection:
        connection.send(data[:-3])
        eventually(lambda: connection.protocol.cycle is not None, "the first piece has arrived")
        connection.send(data[-3:])
        assert connection.response() == (204, b"")
        connection.send(request("GET", "/v1/keys/pieces"))
        assert connection.response() == (200, b"abcdef")


def test_client_that_expects_100_continue_receives_it(server):
    data = request("PUT", "/v1/keys/continued", b"abc", "expect: 100-continue\r\n")
    with Connection(server) as connection:
        connection.send(data[:-3])
        assert connection.response()[0] == 100
        connection.send(data[-3:])
        assert connection.response()[0] == 204


def test_pipelined_request_waits_for_a_direct_one(server, monkeypatch):
    writes = hold_writes(server, monkeypatch)
    with Connection(server) as connection:
        connection.send(request("PUT", "/v1/keys/held"))
        eventually(lambda: writes, "the write is submitted")
        connection.send(request("GET", "/v1/keys/missing"))
        eventually(lambda: connection.protocol.pipeline, "the read is queued")
        writes[0].set_result(7)
        assert [connection.response()[0], connection.response()[0]] == [204, 404]
        connection.send(request("GET", "/v1/keys/missing"))
        assert connection.response()[0] == 404


def test_reads_share_a_read_index_only_if_they_arrived_before_it_was_requested(server, monkeypatch):
    refreshes = []

    def refresh(*arguments):
        refreshes.append(RaftFuture(server._runtime))
        return refreshes[-1]

    monkeypatch.setattr(server._app.gateway, "refresh", refresh)
    with ExitStack() as stack:
        *early, stale, late = connections = [stack.enter_context(Connection(server)) for _ in range(5)]
        (loop,) = {connection.protocol.loop for connection in connections}
        with paused(loop):
            stale.send(request("GET", "/v1/keys/missing?max_age=60"))
            for connection in early:
                connection.send(request("GET", "/v1/keys/missing"))
        eventually(lambda: len(refreshes) == 2, "the early reads and the stale read have a refresh each")
        late.send(request("GET", "/v1/keys/missing"))
        eventually(lambda: len(refreshes) == 3, "the late read has its own refresh")
        for future in refreshes:
            future.set_result(None)
        assert [connection.response()[0] for connection in connections] == [404] * 5
    assert len(refreshes) == 3


def test_each_write_times_out_at_its_own_deadline(server, monkeypatch):
    monkeypatch.setattr(messages, "_GRACE_SECONDS", 0.0)
    writes = hold_writes(server, monkeypatch)
    with Connection(server) as patient, Connection(server) as first, Connection(server) as second:
        patient.send(request("PUT", "/v1/keys/held?timeout=60"))
        eventually(lambda: writes, "the write is submitted")
        first.send(request("PUT", "/v1/keys/held?timeout=0.05"))
        second.send(request("PUT", "/v1/keys/held?timeout=0.15"))
        assert [first.response()[0], second.response()[0]] == [504, 504]
        writes[0].set_result(7)
        assert patient.response()[0] == 204


def test_large_responses_wait_for_a_slow_reader(server):
    value = bytes(range(256)) * 2000
    assert send_http(server, "PUT", "/v1/keys/large", value).status == 204
    with Connection(server) as connection:
        accepted = connection.protocol
        accepted.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        connection.send(request("GET", "/v1/keys/large"))
        eventually(lambda: accepted.flow.write_paused, "the server waits for the client")
        assert accepted.transport.get_write_buffer_size() < 3 * messages._CHUNK_BYTES
        assert connection.response() == (200, value)


def test_idle_timeout_spares_a_request_in_progress(server, monkeypatch):
    monkeypatch.setattr(server._http.config, "timeout_keep_alive", 0.3)
    writes = hold_writes(server, monkeypatch)
    with Connection(server) as connection:
        connection.send(request("GET", "/v1/keys/missing"))
        assert connection.response()[0] == 404
        connection.send(request("PUT", "/v1/keys/held"))
        eventually(lambda: writes and connection.protocol._idle_timer is None, "the timer has fired")
        writes[0].set_result(7)
        assert connection.response()[0] == 204
        assert connection.file.read() == b"", "the connection is closed once it is idle"


def test_incomplete_head_after_a_direct_request_times_out(server, monkeypatch):
    with Connection(server) as connection:
        connection.send(request("GET", "/v1/keys/missing"))
        assert connection.response()[0] == 404
        monkeypatch.setattr(protocol, "_HEAD_SECONDS", 0.05)
        accepted = connection.protocol
        monkeypatch.setattr(accepted, "timeout_keep_alive", 3600)
        connection.send(b"GET /v1/keys/")
        assert connection.file.read() == b""


def test_shutdown_lets_a_request_finish_and_cancels_one_that_does_not(tmp_path, monkeypatch):
    with running(tmp_path, 1) as (server,), Connection(server) as quick, Connection(server) as stuck:
        writes = hold_writes(server, monkeypatch)
        server._http.config.timeout_graceful_shutdown = 0.5
        quick.send(request("PUT", "/v1/keys/held"))
        eventually(lambda: writes, "the first write is submitted")
        stuck.send(request("PUT", "/v1/keys/held?timeout=60"))
        eventually(lambda: len(writes) == 2, "the second write is submitted")
        cycle = quick.protocol.cycle
        server._http.should_exit = True
        eventually(lambda: not cycle.keep_alive, "the shutdown has begun")
        writes[0].set_result(7)
        assert (quick.response()[0], quick.headers["connection"]) == (204, "close")
        assert stuck.file.read() == b""


def test_direct_requests_over_tls_have_the_permissions_of_their_certificate(tmp_path):
    ca, tokens = Authority(tmp_path, "members"), tmp_path / "tokens"
    tokens.write_text("writer write certificate\nreader read certificate\n")
    value = bytes(range(256)) * 4
    with running(tmp_path, 1, tls=ca.tls("member"), rights=AccessList.load(tokens)) as (server,):
        for name, statuses in [("writer", [204, 200]), ("reader", [403, 200]), (None, [401, 401])]:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(ca.file)
            if name is not None:
                context.load_cert_chain(*ca.issue(name))
            requests = request("PUT", "/v1/keys/a", value), request("GET", "/v1/keys/a")
            for data, expected in zip(requests, statuses, strict=True):
                with Connection(server, context) as connection:
                    accepted = connection.protocol
                    connection.send(data)
                    status, body = connection.response()
                    assert (status, body == value) == (expected, expected == 200)
                    assert isinstance(accepted.cycle, DirectCycle)
