"""Tests that a TCP connection delivers bytes intact and in order without blocking the sender."""

import errno
import socket
import struct
import threading
from contextlib import closing

import pytest

from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport._tcp import connection as tcp_connection
from pyraft.transport._tcp.connection import TcpConnection


def submit(job):
    threading.Thread(target=job, daemon=True).start()


@pytest.fixture
def pair():
    """A connection, and the plain socket at its other end."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        plain = socket.create_connection(listener.getsockname(), timeout=20)
        sock, _ = listener.accept()
    with plain, closing(TcpConnection(ThreadRuntime(), submit, 20.0, sock)) as connection:
        yield connection, plain


def test_data_beyond_the_socket_buffer_is_sent_later_in_order(pair):
    connection, plain = pair
    pieces = [bytes([number]) * 3_000_000 for number in range(10)]
    pieces[5:5] = [b"small"] * 3
    for piece in pieces:
        connection.put(piece)  # returns although the peer is not reading
    sent = b"".join(pieces)
    received = bytearray()
    while len(received) < len(sent):
        received += plain.recv(1 << 20)
    assert received == sent
    connection.put(b"and on")
    assert plain.recv(100) == b"and on"


def test_abort_wakes_receivers_and_senders(pair):
    connection, _ = pair
    connection.put(bytes(30_000_000))
    connection.abort()
    assert connection.receive(600) == b""
    connection.put(b"nothing")
    with pytest.raises(OSError, match="closed"):
        connection.send(b"nothing")


def fail_to_start(job):
    raise RuntimeError("can't start new thread")


def test_connection_fails_if_no_thread_can_send_the_remainder(pair, monkeypatch):
    connection, _ = pair
    monkeypatch.setattr(connection, "_submit", fail_to_start)
    connection.put(bytes(30_000_000))
    assert connection.receive(20) == b""


def test_connection_fails_if_no_thread_can_send_data_queued_during_a_send(pair, monkeypatch):
    connection, plain = pair
    monkeypatch.setattr(connection, "_submit", fail_to_start)
    monkeypatch.setattr(connection, "_send_all", lambda data, deadline: connection.put(b"meanwhile"))
    connection.send(b"first")
    assert plain.recv(100) == b""


# ── connecting ──


class OnThePeersPort(socket.socket):
    """A socket whose source port is the destination port, which the kernel may pick if that port is free."""

    def connect(self, address):
        self.bind(address)
        super().connect(address)


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()


def test_tcp_self_connect_is_treated_as_connection_refused(monkeypatch):
    """The request would otherwise be echoed back and mistaken for a response from a peer that is down."""
    address = free_address()
    monkeypatch.setattr(tcp_connection.socket, "socket", OnThePeersPort)
    connection = TcpConnection(ThreadRuntime(), submit, 20.0)
    with closing(connection), pytest.raises(ConnectionRefusedError):
        connection.connect([address[0]], address[1], ThreadRuntime().now() + 20)
    monkeypatch.undo()
    with socket.create_server(address, reuse_port=False):
        pass  # the port is free, so the peer can start immediately


class Clock(ThreadRuntime):
    """A runtime whose clock advances only when a connection attempt times out."""

    seconds = 0.0

    def now(self):
        return self.seconds


def test_unresponsive_address_leaves_time_to_try_the_next(monkeypatch):
    """Packets to one of a host's addresses may be dropped, for example by a firewall that blocks IPv6."""
    silent, clock = "127.0.0.2", Clock()

    class Swallowed(socket.socket):
        def connect(self, address):
            if address[0] == silent:
                clock.seconds += self.gettimeout()
                raise TimeoutError
            super().connect(address)

    monkeypatch.setattr(tcp_connection.socket, "socket", Swallowed)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = TcpConnection(clock, submit, 20.0)
        with closing(connection):
            connection.connect([silent, silent, "127.0.0.1"], listener.getsockname()[1], deadline=60.0)
            assert connection.is_idle
    assert clock.seconds < 60


def test_timeout_uses_16_bytes_on_32_bit_systems_with_64_bit_time():
    given = []

    class Socket:
        def setsockopt(self, level, option, value):
            given.append(value)
            if len(given) == 1:
                raise OSError(errno.EINVAL, "Invalid argument")

    tcp_connection.set_timeout(Socket(), socket.SO_RCVTIMEO, 2.5)

    assert struct.unpack("=qq", given[1]) == (2, 500_000)
