"""Tests for the requests that run without a task, and for their interplay with those that have one."""

import logging
import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager
from http.client import parse_headers

import pytest

from pyraft.errors import ReadTimeoutError
from pyraft.futures import RaftFuture
from pyraft.server import AccessList
from pyraft.server.http import direct, messages, protocol
from pyraft.server.http.direct import DirectCycle
from pyraft.store._encoding.codec import pack
from tests.support.authorities import Authority
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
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


def hold(server, monkeypatch, method="apply"):
    """Make each write or refresh wait for a future that the test completes, and return the list of these futures."""
    futures = []

    def call(*arguments):
        futures.append(RaftFuture(server._runtime))
        return futures[-1]

    monkeypatch.setattr(server._app.gateway, method, call)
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
        (request("GET", "/v1/keys?limit=1#fragment"), 200, False),
        (request("GET", "/v1/keys/missing#?unknown"), 404, False),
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
    writes = hold(server, monkeypatch)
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
    refreshes = hold(server, monkeypatch, "refresh")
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


@contextmanager
def sent_together(server, *requests):
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(server)) for _ in requests]
        (loop,) = {connection.protocol.loop for connection in connections}
        with paused(loop):
            for connection, data in zip(connections, requests, strict=True):
                connection.send(data)
        yield connections


READS = request("GET", "/v1/keys"), request("POST", "/v1/read", pack([1, 0, 0, [["get", "a"]]]))


def test_failed_refresh_fails_every_read_that_shares_it(server, monkeypatch):
    refreshes = hold(server, monkeypatch, "refresh")
    with sent_together(server, *READS) as connections:
        eventually(lambda: refreshes, "the refresh has started")
        refreshes[0].set_exception(ReadTimeoutError("no leader"))
        assert [connection.response()[0] for connection in connections] == [503, 503]


def test_reads_that_share_a_refresh_are_repeated_if_the_state_is_replaced(server, monkeypatch):
    refreshes = hold(server, monkeypatch, "refresh")
    with sent_together(server, *READS, request("GET", "/v1/keys?timeout=0")) as connections:
        eventually(lambda: len(refreshes) == 2, "each timeout has a refresh")
        server.fsm._epoch += 1
        for future in refreshes[:2]:
            future.set_result(None)
        eventually(lambda: len(refreshes) == 4, "the reads that have time left are repeated")
        for future in refreshes[2:]:
            future.set_result(None)
        assert [connection.response()[0] for connection in connections] == [200, 200, 503]


def test_canceled_reads_end_without_a_response(server, monkeypatch):
    refreshes = hold(server, monkeypatch, "refresh")
    with sent_together(server, *READS) as connections:
        eventually(lambda: refreshes, "the refresh has started")
        accepted = [connection.protocol for connection in connections]
        accepted[0].loop.call_soon_threadsafe(lambda: [one.cycle.cancel() for one in accepted])
        assert [connection.file.read() for connection in connections] == [b"", b""]


@pytest.mark.parametrize(("first", "seconds", "batches"), [(2, 3600, 1), (2, 0, 2), (1, 3600, 2)])
def test_batch_includes_the_next_iteration_unless_it_is_overdue_or_a_lone_request(
    server, monkeypatch, first, seconds, batches
):
    monkeypatch.setattr(direct, "_GATHER_SECONDS", seconds)
    refreshes = hold(server, monkeypatch, "refresh")
    with ExitStack() as stack:
        connections = [stack.enter_context(Connection(server)) for _ in range(first + 1)]
        *early, late = [connection.protocol for connection in connections]

        def receive():
            for accepted in early:
                accepted.data_received(READS[0])
            late.loop.call_soon(late.data_received, READS[0])

        late.loop.call_soon_threadsafe(receive)
        eventually(lambda: late.cycle is not None and late.cycle._waiter is not None, "the last read waits")
        for future in refreshes:
            future.set_result(None)
        assert {connection.response()[0] for connection in connections} == {200}
    assert len(refreshes) == batches


@pytest.mark.parametrize(
    ("method", "target", "headers", "status"),
    [
        ("GET", "/v1/keys/same", "", 200),
        ("GET", "/v1/keys/s%61me?", "if-none-match: {etag}\r\nif-none-match: 0\r\n", 304),
        ("DELETE", "/v1/keys/same", "", 204),
        ("GET", "/v1/keys/%ff", "", 400),
        ("GET", "/v1/keys/same?key=other", "", 400),
        ("GET", "/other/v1/keys/same", "", 404),
    ],
)
def test_direct_response_equals_that_of_a_task(server, method, target, headers, status):
    responses = []
    for closing in ("", "connection: close\r\n"):
        with Connection(server) as connection:
            connection.send(request("PUT", "/v1/keys/same", b"value"))
            connection.response()
            connection.send(request(method, target, headers=headers.format_map(connection.headers) + closing))
            response = connection.response()
            del connection.headers["connection"]
            fields = [(name, name in ("date", "etag") or value) for name, value in connection.headers.items()]
            responses.append((*response, fields))
    assert responses[0] == responses[1]
    assert responses[0][0] == status


def test_short_response_waits_for_a_slow_reader(server):
    with Connection(server) as connection:
        accepted = connection.protocol
        with paused(accepted.loop):
            accepted.flow.pause_writing()
        connection.send(request("GET", "/v1/keys/missing"))
        eventually(
            lambda: accepted.cycle is not None and accepted.cycle.response_started, "the response waits"
        )
        assert not accepted.cycle.response_complete
        accepted.loop.call_soon_threadsafe(accepted.flow.resume_writing)
        assert connection.response()[0] == 404


def test_body_counts_toward_the_memory_budget_until_the_response(server, monkeypatch):
    monkeypatch.setattr(server._app, "_budget", messages.MemoryBudget(5))
    with Connection(server) as connection:
        for body, status in [(b"12345", 204), (b"12345", 204), (b"123456", 503)]:
            connection.send(request("PUT", "/v1/keys/budget", body))
            assert connection.response()[0] == status


def test_direct_request_succeeds_when_uvicorn_wraps_the_application_for_logging(tmp_path, caplog):
    caplog.set_level(logging.NOTSET + 1, "uvicorn.error")
    with running(tmp_path, 1) as (server,), Connection(server) as connection:
        connection.send(request("PUT", "/v1/keys/a", b"value"))
        assert connection.response()[0] == 204


def test_each_write_times_out_at_its_own_deadline(server, monkeypatch):
    monkeypatch.setattr(messages, "_GRACE_SECONDS", 0.0)
    writes = hold(server, monkeypatch)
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
    def expire(accepted):
        accepted.timeout_keep_alive = 0
        accepted._idle_timer.cancel()
        accepted._close_if_idle()

    writes = hold(server, monkeypatch)
    with Connection(server) as connection:
        connection.send(request("GET", "/v1/keys/missing"))
        assert connection.response()[0] == 404
        connection.send(request("PUT", "/v1/keys/held"))
        eventually(lambda: writes, "the write is submitted")
        accepted = connection.protocol
        accepted.loop.call_soon_threadsafe(expire, accepted)
        eventually(lambda: accepted._idle_timer is None, "the timer has fired")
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
        writes = hold(server, monkeypatch)
        server._http.config.timeout_graceful_shutdown = EXPIRING_TIMEOUT
        quick.send(request("PUT", "/v1/keys/held"))
        eventually(lambda: writes, "the first write is submitted")
        stuck.send(request("PUT", "/v1/keys/held?timeout=60"))
        eventually(lambda: len(writes) == 2, "the second write is submitted")
        shutdown = quick.protocol.shutdown
        # The event loop completes the write, because this thread could miss the grace period.
        monkeypatch.setattr(quick.protocol, "shutdown", lambda: (shutdown(), writes[0].set_result(7)))
        server._http.should_exit = True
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
