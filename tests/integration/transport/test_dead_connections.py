"""Tests that the sender of a snapshot detects a connection whose packets are silently dropped.

Heartbeats use a different connection, so they would not reveal the failure.
"""

import io
import socket
import threading
import time
from contextlib import closing, suppress
from queue import Queue

import pytest

from pyraft.configuration import Configuration, Server
from pyraft.errors import RaftError, TransportError
from pyraft.messages import (
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
)
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import GrpcTransport, TcpTransport
from pyraft.transport._grpc import client as grpc_client
from pyraft.transport._grpc import options as grpc_options
from pyraft.transport._snapshot_stream import DEAD_SECONDS
from pyraft.transport._tcp import client as tcp_client
from pyraft.transport._tcp import connection as tcp_connection
from tests.integration.transport.dead_paths import linux_only, swallow, swallow_what_comes_to, user_timeouts
from tests.support.clusters import eventually

HEADER = RpcHeader("a", "10.0.0.1:7000")
MEMBERS = Configuration.of_voters({"a": "10.0.0.1:7000", "b": "10.0.0.2:7000"})
RESPONSE = InstallSnapshotResponse(RpcHeader("b", "10.0.0.2:7000"), 7, True)
GRANTED = RequestVoteResponse(RpcHeader("b", "10.0.0.2:7000"), 7, True)
SOON = 1.0
QUIET = 0.7
"""Seconds to wait until no data is in flight and each end has acknowledged everything."""

pytestmark = linux_only


class SnapshotHandler:
    """A snapshot handler that waits for ``proceed`` before reading and for ``answer`` before responding."""

    def __init__(self):
        self.began, self.received = threading.Event(), threading.Event()
        self.proceed, self.answer = threading.Event(), threading.Event()
        self.proceed.set()
        self.answer.set()

    def receive(self, rpc):
        rpc.respond(GRANTED)

    def receive_snapshot(self, request, source):
        self.began.set()
        self.proceed.wait(60)
        while source.read(1 << 20):
            pass
        self.received.set()
        self.answer.wait(60)
        return RESPONSE


class BlockingSource(io.BytesIO):
    """A source that returns its first byte and then blocks until the test releases it."""

    def __init__(self, data):
        super().__init__(data)
        self.released = threading.Event()

    def read(self, size=-1):
        if self.tell():
            self.released.wait(60)
            return super().read(size)
        return super().read(1)


@pytest.fixture
def handler():
    return SnapshotHandler()


@pytest.fixture(params=[TcpTransport, GrpcTransport])
def pair(request, handler, monkeypatch):
    """The sending transport and the receiver's address. Connections count as dead after one second."""
    monkeypatch.setattr(tcp_client, "DEAD_SECONDS", SOON)
    monkeypatch.setattr(
        tcp_connection, "_KEEPALIVE", tuple((name, 1) for name, _ in tcp_connection._KEEPALIVE)
    )
    monkeypatch.setattr(grpc_client, "DEAD_SECONDS", SOON)
    monkeypatch.setattr(grpc_options, "DEAD_SECONDS", SOON)
    monkeypatch.setattr(grpc_client, "_PING_SECONDS", SOON)
    with closing(request.param("127.0.0.1:0")) as sender, closing(request.param("127.0.0.1:0")) as receiver:
        receiver.serve(handler)
        yield sender, receiver.local_address
        handler.proceed.set()  # otherwise close() would wait for the handler
        handler.answer.set()


def send(pair, source, size):
    """Start sending a snapshot, and return a queue that receives the response or the error."""
    sender, address = pair
    snapshot = InstallSnapshotRequest(HEADER, 7, 42, 6, MEMBERS, 1, size)
    outcome = Queue()

    def run():
        try:
            outcome.put(sender.install_snapshot(Server("b", address), snapshot, source, 600.0, lambda: False))
        except RaftError as error:
            outcome.put(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


def test_dead_connection_is_detected_during_the_transfer(pair, handler):
    source = BlockingSource(b"x" * 1000)
    outcome = send(pair, source, 1000)
    assert handler.began.wait(10)
    time.sleep(QUIET)
    assert swallow(pair[1])

    source.released.set()

    assert isinstance(outcome.get(timeout=30), TransportError)


def test_dead_connection_is_detected_after_the_last_byte(pair, handler):
    handler.answer.clear()
    outcome = send(pair, io.BytesIO(b"x" * 1000), 1000)
    assert handler.received.wait(10)
    time.sleep(QUIET)

    assert swallow(pair[1])

    assert isinstance(outcome.get(timeout=30), TransportError)


def test_slow_receiver_is_not_considered_dead(pair, handler):
    size = 3_000_000  # more than the socket buffers hold
    handler.proceed.clear()
    handler.answer.clear()
    outcome = send(pair, io.BytesIO(b"x" * size), size)
    time.sleep(1.5 * SOON)
    handler.proceed.set()
    time.sleep(1.5 * SOON)
    handler.answer.set()

    assert outcome.get(timeout=30) == RESPONSE


def test_timeouts_on_another_connection_do_not_abort_the_snapshot(pair, handler):
    """A snapshot that saturates a slow link also causes timeouts, and aborting would restart it endlessly."""
    sender, address = pair
    peer, vote = Server("b", address), RequestVoteRequest(HEADER, 7, 3, 2)
    assert sender.call(peer, vote, 10) == GRANTED
    assert swallow(address)
    source = BlockingSource(b"x" * 1000)
    outcome = send(pair, source, 1000)
    assert handler.began.wait(10)

    for _ in range(3):
        with suppress(TransportError):
            sender.call(peer, vote, 0.1)
    assert sender.call(peer, vote, 10) == GRANTED

    source.released.set()
    assert outcome.get(timeout=30) == RESPONSE


@pytest.mark.parametrize(
    ("keepalive", "seconds"), [(None, DEAD_SECONDS), (11.0, 11.0), (600.0, DEAD_SECONDS)]
)
def test_grpc_connections_set_tcp_user_timeout(handler, keepalive, seconds):
    """Otherwise pipelines would reopen on the same dead connection, while votes and heartbeats use another."""
    with (
        closing(GrpcTransport("127.0.0.1:0", keepalive=keepalive)) as sender,
        closing(GrpcTransport("127.0.0.1:0")) as receiver,
    ):
        receiver.serve(handler)
        sender.call(Server("b", receiver.local_address), RequestVoteRequest(HEADER, 7, 3, 2), 10)
        assert user_timeouts(receiver.local_address) == [seconds * 1000]


@pytest.fixture
def connected():
    """A connection, and the plain socket at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        plain = socket.create_connection(listener.getsockname(), timeout=20)
        sock, _ = listener.accept()
    runtime = ThreadRuntime()
    connection = tcp_connection.TcpConnection(runtime, lambda job: runtime.spawn("job", job), 20.0, sock)
    with plain, closing(connection):
        yield connection, plain


def test_connection_reports_how_long_an_ack_is_outstanding(connected):
    connection, plain = connected
    assert connection.seconds_without_ack() is None
    swallow_what_comes_to(plain)
    assert connection.seconds_without_ack() is None

    connection.put(b"x")

    eventually(lambda: (connection.seconds_without_ack() or 0.0) > 0.3)
    connection.close()
    assert connection.seconds_without_ack() is None


def test_peer_with_a_full_receive_buffer_still_acknowledges(connected):
    connection, plain = connected
    connection.put(bytes(30_000_000))
    eventually(lambda: connection.seconds_without_ack() is None)
    time.sleep(1.0)
    assert (connection.seconds_without_ack() or 0.0) < 1.0

    swallow_what_comes_to(plain)
    eventually(lambda: (connection.seconds_without_ack() or 0.0) > 1.0)
