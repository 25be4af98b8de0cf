"""TCP and TLS connections with deadlines and non-blocking writes from any thread.

Several threads may send on a connection, but only one receives. The receiving thread closes the connection,
and the socket is closed only once no thread is using it. Otherwise its file descriptor could be reused for
another file while a thread is still writing to it.

``TlsConnection`` runs OpenSSL on memory buffers, because an ``SSLSocket`` cannot send without blocking from
one thread while another thread receives. Records must be sent in the order in which they were encrypted, so
``put`` holds one lock from encrypting the data until it is queued. The blocking ``send`` has only one caller
at a time and releases that lock before it writes, so that the receiving thread can continue.
"""

import errno
import os
import select
import socket
import ssl
import struct
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any
from weakref import WeakSet

from ..._util.addresses import split_address
from ..._util.advice import describe_listen_error
from ...errors import ConfigError, TransportError
from ...runtime.resolver import Resolver, socket_address
from ...runtime.threads import Runtime
from ..base import PossibleProtocolMismatchError

RECEIVE_BYTES = 64 * 1024
_MAX_TIMEOUT = 2_000_000.0  # seconds; poll() takes milliseconds as a 32-bit integer
_TCP_INFO = struct.Struct("=3xB20xI28xI")
"""Three fields of Linux's ``struct tcp_info``.

They are the unanswered probes, the unacknowledged packets and the milliseconds since the last ACK.
"""
_TCP_RTO_MAX_MS = 44  # The number of a Linux socket option that the socket module does not define.
_MAX_RTO_MS = 5000
"""The maximum retransmission timeout, which can be set on Linux 6.15 and later.

By default the timeout doubles up to two minutes, during which a route that has recovered still appears dead.
"""
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # SO_LINGER with a timeout of 0
_KEEPALIVE = (("TCP_KEEPIDLE", 10), ("TCP_KEEPALIVE", 10), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3))
"""TCP keepalive settings: idle seconds, seconds between probes, and failed probes before the peer is dead."""

_MAX_RECORD_BYTES = 16_384  # One read returns at most one TLS record (RFC 8446, 5.1).
_TLS_ALERT_SECONDS = 0.2
_NO_ROUTE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH, errno.EHOSTUNREACH)
"""The errors for an address that this host cannot use, which say nothing about the peer's process."""

closed_after_fork: WeakSet[socket.socket] = WeakSet()
"""The sockets that a forked child closes.

If the child outlived the server, its copies would keep the port bound and hide the server's death from peers.
"""


def _close_in_child() -> None:
    for sock in list(closed_after_fork):
        with suppress(OSError):
            sock.close()  # Unlike shutdown(), this does not affect the parent's socket.


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)


class _HandshakeAbortedError(ConnectionAbortedError, PossibleProtocolMismatchError):
    """The peer closed the connection during the TLS handshake."""


class TcpConnection:
    has_begun_handshake = False  # whether the peer has sent any part of a TLS handshake

    def __init__(
        self,
        runtime: Runtime,
        submit: Callable[[Callable[[], None]], Any],
        timeout: float,
        sock: socket.socket | None = None,
    ) -> None:
        """Wrap the accepted socket ``sock``, or remain unconnected until ``connect`` is called.

        Args:
            submit: Runs a function on another thread.
            timeout: Seconds without progress after which sending fails.
        """
        self._runtime = runtime
        self._submit = submit
        self._timeout = timeout
        self._lock = runtime.lock()
        self._backlog: deque[bytes | memoryview] = deque()
        self._writing = False  # whether a thread is writing outside the lock, so that put() must queue
        self._aborted = False
        self._closed = False
        self._expects_more = False  # whether the last timed receive filled its buffer, so poll() is skipped
        self._sock = sock
        if sock is not None:
            self._prepare(sock)

    def connect(self, ips: Sequence[str], port: int, deadline: float) -> str:
        """Connect to ``port`` on the first reachable address in ``ips``, and return that address.

        Raises:
            TimeoutError: No connection was established by ``deadline``.
            ConnectionRefusedError: Every address to which there is a route refused the connection.
            OSError: Connecting failed for every address.
        """
        failures = []
        for attempt, ip in enumerate(ips):
            remaining = deadline - self._runtime.now()
            if remaining <= 0:
                raise TimeoutError("connection timed out")
            try:
                # Split the time, because this address may silently drop packets.
                self._connect_to(ip, port, remaining / (len(ips) - attempt))
            except OSError as error:
                failures.append(error)
            else:
                return ip
        # Prefer any other error to a refusal, and a refusal to a missing route.
        raise min(failures, key=lambda e: (e.errno in _NO_ROUTE, isinstance(e, ConnectionRefusedError)))

    def _connect_to(self, ip: str, port: int, timeout: float) -> None:
        family, address = socket_address(ip, port)
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            with self._lock:
                if self._aborted:
                    raise ConnectionAbortedError("closed")
                self._sock = sock
            sock.settimeout(timeout)
            sock.connect(address)
            _reject_self_connection(sock)
            self._prepare(sock)
            if self.is_aborted:
                raise ConnectionAbortedError("closed")
        except OSError:
            with self._lock:
                self._sock = None
                sock.close()
            raise

    def handshake(self, deadline: float) -> None:
        """Perform the handshake, which plain TCP does not need. Called by the receiving thread."""

    def _prepare(self, sock: socket.socket) -> None:
        closed_after_fork.add(sock)
        # Python's timeouts would add a poll() to every socket call.
        sock.settimeout(None)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_timeout(sock, socket.SO_SNDTIMEO, self._timeout)  # in case send() ignores MSG_DONTWAIT
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE:
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if sys.platform == "linux":
            with suppress(OSError):  # Older kernels lack this option.
                sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _MAX_RTO_MS)

    @property
    def is_aborted(self) -> bool:
        """Whether this side has shut down the connection."""
        return self._aborted

    @property
    def is_idle(self) -> bool:
        """Whether the connection is open and has no unread data, so that it can be reused."""
        sock = self._sock
        if sock is None:
            return False
        try:
            sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return True
        except OSError:
            pass
        return False

    def seconds_without_ack(self) -> float | None:
        """Return the seconds since the peer's last TCP acknowledgment, or None if no acknowledgment is due.

        A zero-window advertisement counts as an acknowledgment. On platforms other than Linux the result is
        always None.
        """
        if sys.platform != "linux":
            return None
        with self._lock:
            if self._sock is None or self._closed:
                return None
            try:
                info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            except OSError:
                return None
        probes, unacknowledged, milliseconds = _TCP_INFO.unpack(info)
        is_due = unacknowledged > 0 or probes > 1  # The loss of a single window probe is harmless.
        return milliseconds / 1000 if is_due else None

    def receive(self, timeout: float, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """Return the next available bytes, or ``b""`` once the peer has closed the connection.

        An infinite ``timeout`` saves a system call and a handoff of the GIL.

        Raises:
            TimeoutError: No data arrived for ``timeout`` seconds.
            OSError: The connection failed.
        """
        sock = self._sock
        if sock is None:
            return b""
        if timeout == inf:
            return sock.recv(max_bytes)
        deadline = self._runtime.now() + timeout
        while self._expects_more or _wait_until_ready(sock, select.POLLIN, deadline - self._runtime.now()):
            try:
                data = sock.recv(max_bytes, socket.MSG_DONTWAIT)
            except BlockingIOError:
                self._expects_more = False
            else:
                self._expects_more = len(data) == max_bytes
                return data
        raise TimeoutError(f"no data received for {timeout:g} s")

    def put(self, data: bytes) -> None:
        """Send ``data`` after all previously queued data. Can be called from any thread and never blocks.

        A worker writes whatever the socket does not accept immediately. If writing fails, the connection is
        shut down, which the receiving thread notices.
        """
        with self._lock:
            if self._closed or self._aborted:
                return
            if self._writing:
                self._backlog.append(data)
                return
            sent = self._send_nonblocking(data)
            if sent == len(data):
                return
            self._backlog.append(memoryview(data)[sent:])
            self._writing = True
        self._write_in_background()

    def _write_in_background(self) -> None:
        try:
            self._submit(self._write)
        except RuntimeError:  # The workers have been shut down, or no thread can be started.
            self.abort()
            self._write_ended()

    def _send_nonblocking(self, data: bytes) -> int:
        assert self._sock is not None
        try:
            return self._sock.send(data, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return 0
        except OSError:
            self._shut_down()
            return len(data)

    def _write(self) -> None:
        while True:
            with self._lock:
                chunk = self._backlog.popleft() if self._backlog and not self._aborted else None
                if chunk is None:
                    break
            try:
                self._send_all(chunk)
            except OSError:
                self.abort()
        self._write_ended()

    def send(self, data: bytes, deadline: float = inf) -> None:
        """Send ``data`` and block until the socket has accepted all of it.

        No other thread may send on the connection at the same time.

        Raises:
            OSError: The connection failed, made no progress for its timeout, or did not finish by
                ``deadline``.
        """
        with self._lock:
            if self._closed or self._aborted:
                raise ConnectionAbortedError("closed")
            self._writing = True
        try:
            self._send_all(data, deadline)
        finally:
            self._write_ended()

    def _send_all(self, data: bytes | memoryview, deadline: float = inf) -> None:
        assert self._sock is not None
        unsent, stalled_at = memoryview(data), inf
        while unsent:
            try:
                unsent, stalled_at = unsent[self._sock.send(unsent, socket.MSG_DONTWAIT) :], inf
            except BlockingIOError:
                pass
            if unsent:
                now = self._runtime.now()
                stalled_at = min(stalled_at, now)
                remaining = min(deadline, stalled_at + self._timeout) - now
                if remaining <= 0:
                    raise TimeoutError("timed out waiting for the peer to accept data")
                # Try again even after a timeout: a narrow link may free too little space for poll() to report.
                _wait_until_ready(self._sock, select.POLLOUT, remaining)

    def _write_ended(self) -> None:
        with self._lock:
            more = bool(self._backlog) and not self._aborted and not self._closed
            self._writing = more
            if self._closed and self._sock is not None:
                self._sock.close()
        if more:  # More data was queued after the writer last checked the backlog.
            self._write_in_background()

    def abort(self) -> None:
        """Shut down the connection and wake all threads that are blocked on it. Thread-safe."""
        with self._lock:
            self._aborted = True
            self._backlog.clear()
            if not self._closed:
                self._shut_down()

    def close(self) -> None:
        """Release the socket. The caller must ensure that no other thread is still receiving."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._backlog.clear()
            self._shut_down()
            if self._sock is not None and not self._writing:
                self._sock.close()

    def _shut_down(self) -> None:
        if self._sock is not None:
            with suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)


def resolve(resolver: Resolver, address: str, deadline: float) -> tuple[Sequence[str], int]:
    """Return the IP addresses and the port of a peer's ``address``.

    Raises:
        OSError: The address is malformed, or ``Resolver.resolve`` failed.
    """
    try:
        host, port = split_address(address, "address")
    except ConfigError as error:
        raise OSError(str(error)) from error
    return resolver.resolve(host, deadline), port


def _reject_self_connection(sock: socket.socket) -> None:
    """Reject a TCP self-connection, in which the local and remote addresses are the same.

    This can happen when no process is listening on a local port and the kernel picks that same port as the
    source port. Each request is then echoed back and parses as a response, so the leader would count a server
    that is down toward its quorum.

    Raises:
        ConnectionRefusedError: The socket is connected to itself.
    """
    if sock.getsockname() == sock.getpeername():
        # Avoid TIME_WAIT, so that the port stays free.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        raise ConnectionRefusedError("Connection refused (the socket connected to itself)")


def _wait_until_ready(sock: socket.socket, event: int, seconds: float) -> bool:
    """Wait up to ``seconds`` for ``event`` or a failure of ``sock``, and return whether either occurred.

    Unlike SO_RCVTIMEO and SO_SNDTIMEO, this timeout does not start again after each signal.
    """
    descriptor = sock.fileno()
    if descriptor < 0:
        return True  # The next call on the closed socket raises OSError.
    poller = select.poll()
    poller.register(descriptor, event)
    return bool(poller.poll(min(max(seconds, 0.0), _MAX_TIMEOUT) * 1000))


def set_timeout(sock: socket.socket, option: int, seconds: float) -> None:
    microseconds = max(int(min(seconds, _MAX_TIMEOUT) * 1_000_000), 1)  # 0 would disable the timeout.
    value = divmod(microseconds, 1_000_000)
    try:
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", *value))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # On 32-bit systems with a 64-bit time_t, which includes all recent ones, struct timeval is larger.
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("qq", *value))


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket. As in Go and gRPC, an empty host means all IPv4 and IPv6 addresses.

    Raises:
        TransportError: The address cannot be bound.
    """
    bind = f"{host}:{port}"
    try:
        dual_stack = host in ("", "::") and socket.has_dualstack_ipv6()
        name = "::" if dual_stack else host or None
        addresses = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, kind, protocol, _, address = addresses[0]
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if dual_stack:  # Override the system default.
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            sock.bind(address)
            sock.listen(128)
        except OSError:
            sock.close()
            raise
    except OSError as error:
        raise TransportError(describe_listen_error(bind, port, error)) from error
    return sock


class TlsConnection(TcpConnection):
    """A ``TcpConnection`` encrypted with TLS. ``handshake`` must complete before any data is sent or received."""

    def __init__(
        self,
        runtime: Runtime,
        submit: Callable[[Callable[[], None]], Any],
        timeout: float,
        context: ssl.SSLContext,
        peer_host: str = "",
        sock: socket.socket | None = None,
    ) -> None:
        """Wrap the accepted socket ``sock``, or remain unconnected until ``connect`` is called.

        Args:
            peer_host: For an outbound connection, the host name that the peer's certificate must match.
        """
        super().__init__(runtime, submit, timeout, sock)
        self._tls_lock = runtime.lock()
        self._is_within_record = False  # Whether OpenSSL may hold decrypted bytes that did not fit a read.
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=sock is not None,
            server_hostname=peer_host if sock is None else None,
        )

    def handshake(self, deadline: float) -> None:
        """Perform the TLS handshake, in which both sides verify each other's certificate.

        Raises:
            TimeoutError: The handshake did not finish by ``deadline``.
            OSError: A certificate was rejected, or the peer does not use TLS.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                done = False
            except ssl.SSLError:
                with suppress(OSError):
                    # Send the TLS alert, so that the peer learns the reason.
                    super().send(self._outgoing.read())
                raise
            else:
                done = True
            super().send(self._outgoing.read())
            if done:
                return
            remaining = deadline - self._runtime.now()
            if remaining <= 0:
                raise TimeoutError("TLS handshake timed out")
            data = super().receive(remaining)
            if not data:
                raise _HandshakeAbortedError("the peer closed the connection during the TLS handshake")
            self.has_begun_handshake = True
            self._incoming.write(data)

    def peer_certificate(self) -> tuple[dict[str, Any], bytes]:
        """Return the peer's verified certificate, both decoded and in DER form."""
        with self._tls_lock:
            return self._tls.getpeercert() or {}, self._tls.getpeercert(binary_form=True) or b""

    @property
    def is_idle(self) -> bool:
        return not self._incoming.pending and not self._tls.pending() and super().is_idle

    def receive(self, timeout: float, max_bytes: int = RECEIVE_BYTES) -> bytes:
        while True:
            try:
                # A read that finds nothing costs an exception and a handoff of the GIL.
                if self._is_within_record or self._incoming.pending or self._incoming.eof:
                    with self._tls_lock:
                        data = self._tls.read(min(max_bytes, _MAX_RECORD_BYTES))
                    self._is_within_record = len(data) == max_bytes
                    return data
            except ssl.SSLWantReadError:
                self._is_within_record = False
            except ssl.SSLZeroReturnError, ssl.SSLEOFError:
                return b""
            data = super().receive(timeout)
            with self._tls_lock:
                if data:
                    self._incoming.write(data)
                else:
                    self._incoming.write_eof()

    def put(self, data: bytes) -> None:
        with self._tls_lock:
            try:
                encrypted = self._encrypt(data)
            except ssl.SSLError:  # The peer has closed the TLS session.
                self.abort()
                return
            super().put(encrypted)

    def send(self, data: bytes, deadline: float = inf) -> None:
        with self._tls_lock:
            encrypted = self._encrypt(data)
        try:
            super().send(encrypted, deadline)
        except ConnectionResetError, BrokenPipeError:
            # The peer may have rejected this side's certificate, which it reports only after the handshake.
            # In that case, receive() raises an SSLError with the peer's TLS alert, which is a more useful error.
            with suppress(TimeoutError, ConnectionResetError):
                self.receive(_TLS_ALERT_SECONDS)
            raise

    def _encrypt(self, data: bytes) -> bytes:
        if data:  # OpenSSL would treat an empty write as EOF.
            self._tls.write(data)
        return self._outgoing.read()
