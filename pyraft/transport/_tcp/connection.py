"""One TCP connection: deadlines, and answers and requests that are written without a thread's help.

Several threads may send, one receives.  The socket is closed by the receiver, once nobody is
inside it: a descriptor closed under another thread's hands may already be somebody else's.

A TCP connection whose bytes are encrypted.

OpenSSL works on memory here, because the connection must do what its sockets cannot: send without
blocking from any thread while another one receives.  What is encrypted first must be sent first:
so one lock is held from encrypting to the place in the line.  Who sends alone and blocks does
not hold it meanwhile, so that who receives can go on.
"""

from __future__ import annotations

import errno
import socket
import ssl
import struct
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from ...errors import TransportError
from ...runtime.threads import Runtime
from ..base import PossibleProtocolMismatchError

RECEIVE_BYTES = 64 * 1024
_LONGEST_TIMEOUT = 10_000_000.0
_TCP_INFO = struct.Struct("=3xB20xI28xI")
"""Of Linux' struct tcp_info: probes without answer, packets on their way, milliseconds since an acknowledgement."""
_TCP_RTO_MAX_MS = 44
_LONGEST_PAUSE_MS = 5000
"""Between two attempts to send the same bytes, from Linux 6.15 on.

Otherwise pauses double up to two minutes, in which a path that works again looks dead.
"""
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)
_KEEPALIVE = (("TCP_KEEPIDLE", 10), ("TCP_KEEPALIVE", 10), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3))
"""Seconds of silence, seconds between probes, and probes without answer after which a peer is gone."""

_LAST_WORDS_SECONDS = 0.2


class _HandshakeAbortedError(ConnectionAbortedError, PossibleProtocolMismatchError):
    """The peer closed the connection during the TLS handshake."""


class Connection:
    """A connection, made or accepted."""

    def __init__(
        self,
        runtime: Runtime,
        submit: Callable[[Callable[[], None]], Any],
        timeout: float,
        sock: socket.socket | None = None,
    ) -> None:
        """Take ``sock``, or none until ``connect``.

        Args:
            submit: runs a job on another thread.
            timeout: seconds without progress after which sending fails.
        """
        self._runtime = runtime
        self._submit = submit
        self._timeout = timeout
        self._lock = runtime.lock()
        self._backlog: deque[bytes | memoryview] = deque()
        self._writing = False
        self._aborted = False
        self._closed = False
        self._receive_timeout = 0.0
        self._sock = sock
        if sock is not None:
            self._prepare(sock)

    def connect(self, addresses: Sequence[Any], deadline: float) -> None:
        """Connect to the first of ``addresses`` (of getaddrinfo) that answers.

        Raises:
            OSError: none does; TimeoutError: not by ``deadline``.
        """
        failure: OSError = OSError("it has no address")
        for number, (family, kind, protocol, _, address) in enumerate(addresses):
            left = deadline - self._runtime.now()
            if left <= 0:
                raise TimeoutError("no connection in time")
            sock = socket.socket(family, kind, protocol)
            with self._lock:
                if self._aborted:
                    sock.close()
                    raise ConnectionAbortedError("closed")
                self._sock = sock
            try:
                sock.settimeout(left / (len(addresses) - number))  # packets to this one may vanish
                sock.connect(address)
                _refuse_itself(sock)
                self._prepare(sock)
            except OSError as error:
                failure = error
                with self._lock:
                    self._sock = None
                    sock.close()
                continue
            if self._aborted:
                raise ConnectionAbortedError("closed")
            return
        raise failure

    def handshake(self, deadline: float) -> None:
        """Do what must be done before the first byte: nothing here.  By the thread that receives."""

    def _prepare(self, sock: socket.socket) -> None:
        # Timeouts of the operating system's: Python's would cost a poll for each call.
        sock.settimeout(None)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        set_timeout(sock, socket.SO_SNDTIMEO, self._timeout)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE:
            if hasattr(socket, name):
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        if sys.platform == "linux":
            with suppress(OSError):  # an older one
                sock.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _LONGEST_PAUSE_MS)

    @property
    def is_quiet(self) -> bool:
        """Whether it is open and nothing has come that nobody asked for."""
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

    def unanswered(self) -> float | None:
        """Seconds since the other machine's last sign, None while none is due.

        That it has no room is a sign, too.  Also None where the system does not say: not Linux.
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
        probes, on_their_way, milliseconds = _TCP_INFO.unpack(info)
        is_due = on_their_way > 0 or probes > 1  # one probe for room may be lost without harm
        return milliseconds / 1000 if is_due else None

    def receive(self, timeout: float, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """The next bytes, b"" once the peer has closed.

        Raises:
            TimeoutError: none came for ``timeout`` seconds.
            OSError: the connection is broken.
        """
        sock = self._sock
        if sock is None:
            return b""
        if timeout != self._receive_timeout:
            set_timeout(sock, socket.SO_RCVTIMEO, timeout)
            self._receive_timeout = timeout
        try:
            return sock.recv(max_bytes)
        except BlockingIOError as error:
            raise TimeoutError(f"nothing came for {timeout:g} s") from error

    def put(self, data: bytes) -> None:
        """Send ``data`` after all that was put before.  Any thread; never blocks.

        What the connection does not take at once is written by another thread.  If it breaks,
        who receives learns of it.
        """
        with self._lock:
            if self._closed or self._aborted:
                return
            if self._writing:
                self._backlog.append(data)
                return
            sent = self._send_at_once(data)
            if sent == len(data):
                return
            self._backlog.append(memoryview(data)[sent:])
            self._writing = True
        self._write_elsewhere()

    def _write_elsewhere(self) -> None:
        try:
            self._submit(self._write)
        except RuntimeError:  # the workers have been shut down, or there is no thread to be had
            self.abort()
            self._write_ended()

    def _send_at_once(self, data: bytes) -> int:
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
                piece = self._backlog.popleft() if self._backlog and not self._aborted else None
                if piece is None:
                    break
            try:
                self._send_all(piece)
            except OSError:
                self.abort()
        self._write_ended()

    def send(self, data: bytes, deadline: float = inf) -> None:
        """Send ``data``, and block until the connection has taken it.  For who is the only sender.

        Raises:
            OSError: it broke, or took nothing for the timeout, or not all by ``deadline``.
        """
        with self._lock:
            if self._closed or self._aborted:
                raise ConnectionAbortedError("closed")
            self._writing = True
        try:
            if deadline == inf:
                self._send_all(data)
            else:
                self._send_by(deadline, data)
        finally:
            self._write_ended()

    def _send_all(self, data: bytes | memoryview) -> None:
        assert self._sock is not None
        left = memoryview(data)
        while left:
            left = left[self._sock.send(left) :]

    def _send_by(self, deadline: float, data: bytes) -> None:
        assert self._sock is not None
        left = memoryview(data)
        with suppress(BlockingIOError):  # what is small is taken at once, and needs no other timeout
            left = left[self._sock.send(left, socket.MSG_DONTWAIT) :]
        while left:
            seconds = deadline - self._runtime.now()
            if seconds <= 0:
                raise TimeoutError("it takes the bytes too slowly")
            set_timeout(self._sock, socket.SO_SNDTIMEO, min(seconds, self._timeout))
            left = left[self._sock.send(left) :]

    def _write_ended(self) -> None:
        with self._lock:
            more = bool(self._backlog) and not self._aborted and not self._closed
            self._writing = more
            if self._closed and self._sock is not None:
                self._sock.close()
        if more:  # put between the last look and now
            self._write_elsewhere()

    def abort(self) -> None:
        """Break the connection, and wake who is blocked in it.  Any thread."""
        with self._lock:
            self._aborted = True
            self._backlog.clear()
            if not self._closed:
                self._shut_down()

    def close(self) -> None:
        """Give it back.  Of the threads that may receive, the only one that still does."""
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


def _refuse_itself(sock: socket.socket) -> None:
    """Break a connection to the very port that the system let it come from.

    It comes about while nobody listens on a port of this machine.  What is sent comes back, and a
    request that comes back reads like an answer: the leader would hear, and count, a server that is down.

    Raises:
        ConnectionRefusedError: it was one.
    """
    if sock.getsockname() == sock.getpeername():
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)  # and leave the port free
        raise ConnectionRefusedError("nobody listens there")


def set_timeout(sock: socket.socket, option: int, seconds: float) -> None:
    """Let the operating system end a wait of ``sock`` after ``seconds``: SO_RCVTIMEO or SO_SNDTIMEO."""
    microseconds = max(int(min(seconds, _LONGEST_TIMEOUT) * 1_000_000), 1)  # 0 would be for ever
    value = divmod(microseconds, 1_000_000)
    try:
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", *value))
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        # A 32-bit system whose times have 64 bits, as every new one: too short for it.
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("qq", *value))


def listen(host: str, port: int) -> socket.socket:
    """A socket that listens; without a host on every address of this machine, IPv4 and IPv6, as Go and gRPC do.

    Raises:
        TransportError: the address cannot be had.
    """
    where = f"{host}:{port}"
    try:
        takes_both = host in ("", "::") and socket.has_dualstack_ipv6()
        name = "::" if takes_both else host or None
        found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, kind, protocol, _, address = found[0]
        sock = socket.socket(family, kind, protocol)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if takes_both:  # whatever the system's default is
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            sock.bind(address)
            sock.listen(128)
        except OSError:
            sock.close()
            raise
    except OSError as error:
        raise TransportError(
            f"cannot listen on {where}: {error.strerror or error}. If another program has the port, "
            f"`ss -ltnp 'sport = :{port}'` names it: stop it, or choose another address"
        ) from error
    return sock


class TlsConnection(Connection):
    """As ``Connection``, once ``handshake`` is over."""

    def __init__(
        self,
        runtime: Runtime,
        submit: Callable[[Callable[[], None]], Any],
        timeout: float,
        context: ssl.SSLContext,
        peer_host: str = "",
        sock: socket.socket | None = None,
    ) -> None:
        """Take ``sock``, which was accepted, or none until ``connect``.

        Args:
            peer_host: what the certificate of a server that is called must be for.
        """
        super().__init__(runtime, submit, timeout, sock)
        self._tls_lock = runtime.lock()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=sock is not None,
            server_hostname=peer_host if sock is None else None,
        )

    def handshake(self, deadline: float) -> None:
        """Agree on keys, and see each other's certificates.

        Raises:
            OSError: one of them is not good enough, or the other side does not speak TLS.
            TimeoutError: it took too long.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                is_over = False
            except ssl.SSLError:
                with suppress(OSError):
                    super().send(self._outgoing.read())  # why, for the other side
                raise
            else:
                is_over = True
            super().send(self._outgoing.read())
            if is_over:
                return
            left = deadline - self._runtime.now()
            if left <= 0:
                raise TimeoutError("no TLS handshake in time")
            data = super().receive(left)
            if not data:
                raise _HandshakeAbortedError("it hung up in the TLS handshake")
            self._incoming.write(data)

    @property
    def is_quiet(self) -> bool:
        return not self._incoming.pending and not self._tls.pending() and super().is_quiet

    def receive(self, timeout: float, max_bytes: int = RECEIVE_BYTES) -> bytes:
        while True:
            try:
                with self._tls_lock:
                    return self._tls.read(max_bytes)
            except ssl.SSLWantReadError:
                pass
            except (ssl.SSLZeroReturnError, ssl.SSLEOFError):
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
            except ssl.SSLError:  # the other side has ended it
                self.abort()
                return
            super().put(encrypted)

    def send(self, data: bytes, deadline: float = inf) -> None:
        with self._tls_lock:
            encrypted = self._encrypt(data)
        try:
            super().send(encrypted, deadline)
        except (ConnectionResetError, BrokenPipeError):
            # Perhaps it does not like our certificate, which it says only after the handshake.
            with suppress(TimeoutError, ConnectionResetError):
                self.receive(_LAST_WORDS_SECONDS)
            raise

    def _encrypt(self, data: bytes) -> bytes:
        if data:  # OpenSSL would take nothing for an end
            self._tls.write(data)
        return self._outgoing.read()
