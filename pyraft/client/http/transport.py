"""The HTTP transport: connections, requests and server-sent events.

A request's deadline covers the entire exchange, so a server that sends its response very slowly cannot extend
it.
"""

from __future__ import annotations

import encodings.idna  # noqa: F401  (otherwise the first DNS lookup imports it on a background thread)
import json
import os
import selectors
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from http.client import (
    BadStatusLine,
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    LineTooLong,
    RemoteDisconnected,
)
from io import BufferedReader, RawIOBase
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

from ...errors import NotDeliveredError, TransportError

if TYPE_CHECKING:
    from ...runtime import Runtime

_MAX_RESPONSE_BYTES = 64 << 20
_MAX_LINE_BYTES = 64 << 20
_CHUNK_BYTES = 512 * 1024
CONNECT_SECONDS = 3.0
_STREAM_START_SECONDS = 4.0
"""The initial timeout for the headers of a streaming response, which servers send immediately."""


class Endpoint(NamedTuple):
    """The address at which a server listens for clients."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """An HTTP request. ``target`` is the percent-encoded path and query."""

    method: str
    target: str
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    should_send: Callable[[], bool] = lambda: True
    """Checked just before the first byte is sent, because the caller may have timed out while connecting."""
    wants_receipt: bool = False
    """Whether to add a nonce to the request.

    A server echoes the nonce in an error response. This receipt proves that the error does not come from a
    proxy.
    """


@dataclass(frozen=True, slots=True)
class HttpResponse:
    """An HTTP response. Header names are lowercase."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    has_receipt: bool = False
    """Whether this error echoes the request's nonce, which proves that the server itself sent it."""
    lacks_receipt: bool = False
    """Whether this error has no receipt although the server issues them, so that a proxy may have sent it."""

    @property
    def details(self) -> dict[str, Any]:
        """The fields of a JSON object in the body; empty for any other body."""
        try:
            fields = json.loads(self.body)
        except (ValueError, RecursionError):
            return {}
        return fields if isinstance(fields, dict) else {}

    @property
    def is_denial(self) -> bool:
        """Whether the server rejects the client's credentials or the host name, or does not know the route."""
        return self.status in (401, 403, 404, 405, 421)


class LivenessCheck(NamedTuple):
    """A way to tell a server that is preparing a response from one that is paused.

    Attributes:
        probe: Returns whether the server responds on another connection within the given seconds.
        seconds: How long the server may neither send data nor respond to a probe.
    """

    probe: Callable[[float], bool]
    seconds: float


class HttpTransport(ABC):
    """A transport that carries one request at a time. Only ``interrupt`` and ``close`` are thread-safe."""

    @abstractmethod
    def request(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> HttpResponse:
        """Send a request to ``endpoint``, and return the response within ``seconds``.

        Raises:
            NotDeliveredError: The server did not receive the request.
            TransportError: The server may have received the request.
        """

    @abstractmethod
    def stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> Iterator[bytes]:
        """Yield the lines of a streaming response, waiting at most ``idle_timeout`` seconds for each.

        Raises:
            StatusError: The status is not 200.
            TransportError: The connection failed or timed out.
        """

    @abstractmethod
    def interrupt(self) -> None:
        """Abort the request in flight, if there is one. Thread-safe."""

    @abstractmethod
    def close(self) -> None:
        """Abort the request in flight and reject later ones. Thread-safe."""


class RequestExpiredError(NotDeliveredError):
    """The request was not sent, because its caller timed out before the connection was ready."""


class HandshakeRejectedError(NotDeliveredError):
    """The server closed the connection after the TLS handshake, probably because of the client certificate."""


class StatusError(Exception):
    """A server responded with an unexpected status."""

    def __init__(self, response: HttpResponse) -> None:
        super().__init__(response.status)
        self.response = response


class SocketTransport(HttpTransport):
    """An HTTP/1.1 transport that keeps the connection to the most recently used server open."""

    def __init__(
        self,
        runtime: Runtime,
        token: str | None = None,
        context: Callable[[], ssl.SSLContext] | None = None,
        connect_seconds: float = CONNECT_SECONDS,
    ) -> None:
        """Create a transport without connecting.

        Args:
            context: Returns the TLS context for each new connection. None disables TLS.
            connect_seconds: Timeout for opening a connection.
        """
        self._runtime = runtime
        self._headers = {} if token is None else {"authorization": f"Bearer {token}"}
        self._context = context
        self._connect_seconds = connect_seconds
        self._expects_receipts = False
        self._endpoint: Endpoint | None = None
        self._connection: HTTPConnection | None = None
        self._socket: _DeadlineSocket | None = None
        self._stream_start_seconds = _STREAM_START_SECONDS
        self._is_closed = False
        self._is_busy = False

    def request(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> HttpResponse:
        self._is_busy = True
        try:
            return self._round_trip(endpoint, request, self._runtime.now() + seconds)
        finally:
            self._is_busy = False

    def _round_trip(self, endpoint: Endpoint, request: HttpRequest, deadline: float) -> HttpResponse:
        nonce = new_nonce() if request.wants_receipt else ""
        return self._receive(endpoint, self._send(endpoint, request, deadline, nonce), nonce)

    def _receive(self, endpoint: Endpoint, response: HTTPResponse, nonce: str = "") -> HttpResponse:
        """Read the entire response, and check the receipt of an error if the request had a ``nonce``."""
        try:
            body = response.read(_MAX_RESPONSE_BYTES + 1)
            if len(body) > _MAX_RESPONSE_BYTES:
                raise OSError(f"the response exceeds {_MAX_RESPONSE_BYTES} bytes")
            if response.length:  # With a size limit, read() does not raise for a truncated body.
                raise OSError(f"the connection closed {response.length} bytes before the end of the response")
        except (OSError, HTTPException, ValueError) as error:
            self._disconnect()
            raise _no_response(endpoint, error) from error
        reply = HttpResponse(
            response.status, {name.lower(): value for name, value in response.getheaders()}, body
        )
        if reply.status < 300:
            self._expects_receipts = "pyraft-receipts" in reply.headers
        elif nonce and reply.details.get("receipt") == f"{nonce} {reply.status}":
            reply = replace(reply, has_receipt=True)
        elif nonce and self._expects_receipts:
            reply = replace(reply, lacks_receipt=True)
        if reply.is_denial:
            self._disconnect()  # Behind a load balancer, a new connection may reach another server.
        return reply

    def stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> Iterator[bytes]:
        self._is_busy = True
        try:
            response = self._start_stream(endpoint, request, idle_timeout)
            if response.status != 200:
                raise StatusError(self._receive(endpoint, response))
            while True:
                assert self._socket is not None
                self._socket.deadline = self._runtime.now() + idle_timeout
                line = response.readline(_MAX_LINE_BYTES + 1)
                if not line or len(line) > _MAX_LINE_BYTES:
                    return
                yield line
        except (OSError, HTTPException, ValueError) as error:
            raise _no_response(endpoint, error) from error
        finally:
            self._disconnect()
            self._is_busy = False

    def _start_stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> HTTPResponse:
        """Send a streaming request.

        A timeout doubles the next attempt's limit, because the network may be slow.
        """
        until = self._runtime.now() + min(self._stream_start_seconds, idle_timeout)
        try:
            return self._send(endpoint, request, until)
        finally:
            is_slow = self._runtime.now() >= until
            self._stream_start_seconds = (
                min(2 * self._stream_start_seconds, idle_timeout) if is_slow else _STREAM_START_SECONDS
            )

    @contextmanager
    def download(
        self,
        endpoint: Endpoint,
        request: HttpRequest,
        idle_timeout: float,
        liveness: LivenessCheck | None = None,
    ) -> Iterator[HTTPResponse]:
        """Yield a response of any size, to be read in chunks that arrive at most ``idle_timeout`` seconds
        apart. With ``liveness``, a read times out earlier if the server fails that check.

        Raises:
            StatusError: The status is not 200.
            TransportError: No response arrived, or a chunked response was cut off.
        """
        try:
            self._open_for_transfer(endpoint, idle_timeout)
            assert self._socket is not None
            self._socket.liveness = liveness
            response = self._write_request(endpoint, request)
            if response.status != 200:
                raise StatusError(self._receive(endpoint, response))
            with response:
                yield response
        except HTTPException as error:
            raise TransportError(
                f"the response from {endpoint} was cut off: {describe_error(error)}"
            ) from error
        finally:
            self._disconnect()

    def upload(
        self, endpoint: Endpoint, target: str, body: BinaryIO, size: int, idle_timeout: float
    ) -> HttpResponse:
        """PUT ``size`` bytes of ``body``, allowing ``idle_timeout`` seconds for each chunk and for the
        response.

        Raises:
            NotDeliveredError: The body was not sent completely, and no response arrived.
            StatusError: The request was rejected before the body was sent completely.
            TransportError: The outcome is unknown.
        """
        connection = self._open_for_transfer(endpoint, idle_timeout)
        connection.blocksize = _CHUNK_BYTES
        is_sent, nonce = False, new_nonce()
        headers = {**self._headers, "content-length": str(size)}
        try:
            with suppress(ConnectionError):  # The server may have responded early and closed the connection.
                connection.request("PUT", _with_nonce(target, nonce), body, headers)
                is_sent = True
            response = connection.getresponse()
            reply = self._receive(endpoint, response, nonce)
        except (OSError, HTTPException, ValueError) as error:
            error_type = TransportError if is_sent else NotDeliveredError
            raise error_type(str(_no_response(endpoint, error))) from error
        finally:
            self._disconnect()
        if not is_sent and reply.status >= 300:
            raise StatusError(reply)
        return reply

    def _open_for_transfer(self, endpoint: Endpoint, idle_timeout: float) -> HTTPConnection:
        """Open a new connection that limits idle time rather than total time."""
        self._open(endpoint, self._runtime.now() + 2 * CONNECT_SECONDS)
        assert self._connection is not None and self._socket is not None
        self._socket.idle_timeout = idle_timeout
        return self._connection

    def interrupt(self) -> None:
        sock = self._socket
        if self._is_busy and sock is not None:
            sock.interrupt()

    def close(self) -> None:
        # Set this first: a concurrent ``_connect`` stores its socket and then reads the flag.
        self._is_closed = True
        self.interrupt()
        if not self._is_busy:
            self._disconnect()

    def _send(
        self, endpoint: Endpoint, request: HttpRequest, deadline: float, nonce: str = ""
    ) -> HTTPResponse:
        if endpoint != self._endpoint or not self._is_connected():
            self._open(endpoint, deadline)
        assert self._socket is not None
        self._socket.deadline = deadline
        if not request.should_send():
            raise RequestExpiredError("the deadline passed before the request was sent")
        return self._write_request(endpoint, request, nonce)

    def _open(self, endpoint: Endpoint, deadline: float) -> None:
        self._connect(endpoint, deadline)
        if self._context is not None and not self._verify_accepted(endpoint, deadline):
            self._connect(endpoint, deadline)

    def _write_request(self, endpoint: Endpoint, request: HttpRequest, nonce: str = "") -> HTTPResponse:
        assert self._connection is not None
        target, headers = _with_nonce(request.target, nonce), {**self._headers, **request.headers}
        try:
            self._connection.request(request.method, target, request.body or None, headers)
            return self._connection.getresponse()
        except (OSError, HTTPException, ValueError) as error:
            self._disconnect()
            raise _no_response(endpoint, error) from error

    def _is_connected(self) -> bool:
        if self._connection is None or self._connection.sock is None or self._socket is None:
            return False
        return not self._socket.is_stale()

    def _connect(self, endpoint: Endpoint, deadline: float) -> None:
        self._disconnect()
        seconds = min(deadline - self._runtime.now(), self._connect_seconds)
        try:
            sock = socket.create_connection(endpoint, timeout=max(seconds, 0.001))
            try:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._context is not None:
                    sock = self._context().wrap_socket(sock, server_hostname=endpoint.host)
            except BaseException:
                sock.close()
                raise
        except (OSError, ValueError) as error:  # ValueError means that the host name is invalid.
            raise NotDeliveredError(f"failed to connect to {endpoint}: {describe_error(error)}") from error
        self._socket = _DeadlineSocket(sock, self._runtime.now)
        connection: Any = HTTPConnection(*endpoint)
        connection.sock = self._socket
        self._connection, self._endpoint = connection, endpoint
        if self._is_closed:
            self._disconnect()
            raise NotDeliveredError("the client is closed")

    def _verify_accepted(self, endpoint: Endpoint, deadline: float) -> bool:
        """Verify that the server accepted the client certificate, and return whether the connection is
        reusable.

        In TLS 1.3, the server checks the certificate after the handshake has completed on the client. A
        command sent immediately would fail with an unknown outcome, so a harmless request goes first.

        Raises:
            HandshakeRejectedError: The server closed the connection or did not respond.
        """
        assert self._connection is not None and self._socket is not None
        self._socket.deadline = deadline
        try:
            self._connection.request("GET", "/v1/health", headers=self._headers)
            self._connection.getresponse().read(_MAX_RESPONSE_BYTES)
        except (OSError, HTTPException, ValueError) as error:
            self._disconnect()
            raise HandshakeRejectedError(
                f"{endpoint} closed the connection after the TLS handshake, and may require a different client "
                f"certificate ({describe_error(error)})"
            ) from error
        return self._is_connected()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
        if self._socket is not None:
            self._socket.close()
        self._connection = self._socket = None


class _DeadlineSocket:
    """A socket wrapper for ``http.client`` whose operations all time out at ``deadline``."""

    def __init__(self, sock: socket.socket, now: Callable[[], float]) -> None:
        self.deadline = now()
        self.idle_timeout: float | None = None  # If set, each call may take this long, whatever the deadline.
        self.liveness: LivenessCheck | None = None
        self._sock = sock
        self._now = now

    def arm(self) -> None:
        """Set the socket's timeout for the next operation."""
        remaining = self.idle_timeout or self.deadline - self._now()
        if remaining <= 0:
            raise TimeoutError("timed out")
        self._sock.settimeout(remaining)

    def sendall(self, data: bytes) -> None:
        self.arm()
        self._sock.sendall(data)

    def receive_while_alive(self, buffer: Any, liveness: LivenessCheck) -> int:
        """Wait up to ``idle_timeout`` for data, for as long as the server responds to probes."""
        assert self.idle_timeout is not None
        started = responded = self._now()
        # Probe several times, because a load balancer may send one probe to another server that is paused.
        interval = min(liveness.seconds / 6, self.idle_timeout)
        self._sock.settimeout(interval)
        while True:
            try:
                return self._sock.recv_into(buffer)
            except TimeoutError:
                if self._now() >= min(started + self.idle_timeout, responded + liveness.seconds):
                    raise
            if liveness.probe(interval):
                responded = self._now()

    def makefile(self, mode: str) -> BufferedReader:
        return BufferedReader(_DeadlineReader(self, self._sock.makefile("rb", buffering=0)), 1 << 16)

    def is_stale(self) -> bool:
        """Return whether the server has closed this idle connection.

        An idle socket becomes readable only in that case.
        """
        try:
            with selectors.DefaultSelector() as selector:
                selector.register(self._sock, selectors.EVENT_READ)
                return bool(selector.select(0))
        except (OSError, ValueError):
            return True

    def interrupt(self) -> None:
        """Wake any thread that is blocked on the socket."""
        try:
            self._sock.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # The socket is already closed.

    def close(self) -> None:
        self._sock.close()


class _DeadlineReader(RawIOBase):
    def __init__(self, timed: _DeadlineSocket, raw: Any) -> None:
        self._timed = timed
        self._raw = raw

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        if self._timed.liveness is not None:
            return self._timed.receive_while_alive(buffer, self._timed.liveness)
        self._timed.arm()
        count: int | None = self._raw.readinto(buffer)
        return count

    def close(self) -> None:
        self._raw.close()
        super().close()


def new_nonce() -> str:
    """Return a value that no earlier response can contain."""
    return os.urandom(8).hex()


def _with_nonce(target: str, nonce: str) -> str:
    # The nonce travels in the query and returns in the body, because proxies drop headers they do not know.
    return f"{target}{'&' if '?' in target else '?'}receipt={nonce}" if nonce else target


def parse_events(lines: Iterable[bytes]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the id (empty if there is none) and the data of each server-sent event."""
    id = ""
    for line in lines:
        if not line.endswith(b"\n"):  # The stream was cut off.
            return
        name, _, value = line.decode().rstrip("\r\n").partition(": ")
        if name == "id":
            id = value
        elif name == "data":
            yield id, json.loads(value)
            id = ""


def _no_response(endpoint: Endpoint, error: Exception) -> TransportError:
    return TransportError(f"no response from {endpoint}: {describe_error(error)}")


def describe_error(error: Exception) -> str:
    """Describe a connection error, naming the likely cause if the server speaks another protocol."""
    if isinstance(error, BadStatusLine | LineTooLong) and not isinstance(error, RemoteDisconnected):
        return "the server does not speak HTTP. Check that this is its client port and not its member port"
    if getattr(error, "reason", None) in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "the client is configured for TLS, but the server does not use TLS"
    return str(error) or type(error).__name__
