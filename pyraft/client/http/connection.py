"""HTTP/1.1 message framing on one socket (RFC 9112).

``http.client`` is not used, because it sends the head and the body separately and parses headers with the
email package, which takes longer than a server needs for a read.

All waiting happens in ordinary socket calls with a timeout, so that gevent and eventlet can patch them.
"""

import re
import select
import selectors
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from io import BufferedReader, RawIOBase
from typing import Any, NamedTuple

_RECEIVE_BYTES = 64 * 1024
_MAX_HEAD_BYTES = 64 * 1024
"""The size limit of a response's head, and of a chunk's size line."""
_MAX_SKIPPED = 100
"""The maximum number of interim responses, and of trailer fields."""
_UNTIL_CLOSED = -1
"""The remaining length of a body that ends when the server closes the connection."""
_METHODS_WITH_BODY = ("POST", "PUT", "PATCH")
_NOT_HTTP = "the server does not speak HTTP. Check that this is its client port and not its member port"

_TOKEN = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_TARGET = re.compile(r"[!-~]+")
_FIELD_VALUE = re.compile(r"[\t -~\x80-\xff]*")
_STATUS_LINE = re.compile(r"HTTP/1\.([0-9]) +([1-9][0-9][0-9])(?:\s|$)")
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(?:;.*)?")
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_END_OF_LINE = re.compile(rb"\n")


class FramingError(Exception):
    """A response is malformed, too large or incomplete."""


class ClosedWithoutResponseError(ConnectionError):
    """The server closed the connection before it sent the first byte of a response."""


class LivenessCheck(NamedTuple):
    """A way to tell a server that is preparing a response from one that is paused.

    Attributes:
        probe: Returns whether the server responds on another connection within the given seconds.
        seconds: How long the server may neither send data nor respond to a probe.
        extra_seconds: How long a request may exceed its timeout while the server passes this check.
    """

    probe: Callable[[float], bool]
    seconds: float
    extra_seconds: float = 0.0

    @property
    def interval(self) -> float:
        """The seconds between probes. Several may fail, because a load balancer may send one to a paused server."""
        return self.seconds / 6


def encode_head(method: str, target: str, host: str, headers: Mapping[str, str], length: int) -> bytes:
    """Encode the head of a request whose body has ``length`` bytes.

    Raises:
        ValueError: A part contains a character that could inject a header or another request.
    """
    if not (_TOKEN.fullmatch(method) and _TARGET.fullmatch(target) and _TARGET.fullmatch(host)):
        raise ValueError(f"invalid character in {method!r:.20}, {target!r:.200} or {host!r:.200}")
    head = f"{method} {target} HTTP/1.1\r\nHost: {host}\r\nAccept-Encoding: identity\r\n"
    if length or method in _METHODS_WITH_BODY:
        head += f"Content-Length: {length}\r\n"
    for name, value in headers.items():
        if not (_TOKEN.fullmatch(name) and _FIELD_VALUE.fullmatch(value)):
            # The message omits the value, because it may be a secret.
            raise ValueError(f"invalid character in the header {name!r:.80}")
        head += f"{name}: {value}\r\n"
    return f"{head}\r\n".encode("latin-1")


class Connection:
    """A connection that carries one exchange at a time. Only ``interrupt`` and ``close`` are thread-safe.

    Its methods raise ``OSError`` or ``FramingError``, after which the connection must be closed.

    Attributes:
        deadline: The time at which all operations time out.
        idle_timeout: If set, each socket call may take this many seconds, whatever the deadline.
        liveness: If set, an operation times out earlier if the server fails this check.
        will_close: Whether the server closes the connection after the current response.
    """

    def __init__(self, sock: socket.socket, now: Callable[[], float]) -> None:
        self.deadline = now()
        self.idle_timeout: float | None = None
        self.liveness: LivenessCheck | None = None
        self.will_close = False
        self.is_interrupted = False
        self._sock = sock
        self._now = now
        self._timeout = 0.0  # The socket's current timeout.
        self._buffer = bytearray()
        self._awaits_head = False
        self._remaining = 0  # The unread bytes of the body or of the current chunk.
        self._has_more_chunks = False
        self._is_first_chunk = False

    def send(self, data: bytes) -> None:
        self._awaits_head = True
        liveness, responded = self.liveness, self._now()
        sent = self._call(self._sock.send, data)
        while sent < len(data):
            # A session's probe is also its keepalive, so probe even while the upload makes progress.
            if liveness is not None and self._now() - responded >= liveness.interval:
                if liveness.probe(liveness.interval):
                    responded = self._now()
                elif self._now() - responded >= liveness.seconds:
                    raise TimeoutError("timed out")
            sent += self._call(self._sock.send, memoryview(data)[sent:])

    def read_head(self, method: str) -> tuple[int, dict[str, str]]:
        """Return the status and the headers, with lowercase names, of the final response to a request."""
        for _ in range(_MAX_SKIPPED):
            self._await_response()
            status_line, *lines = self._read_until(_END_OF_HEAD).decode("latin-1").split("\n")
            match = _STATUS_LINE.match(status_line)
            if match is None:
                raise FramingError(_NOT_HTTP)
            status = int(match[2])
            if status >= 200:
                headers = _parse_headers(lines)
                options = headers.get("connection", "").lower()
                self.will_close = "close" in options or (match[1] == "0" and "keep-alive" not in options)
                if method != "HEAD" and status not in (204, 304):
                    self._start_body(headers)
                self._awaits_head = False
                return status, headers
        raise FramingError(f"the server sent {_MAX_SKIPPED} interim responses and no final one")

    def read_body(self, limit: int) -> bytes:
        """Return the entire body of the current response, which may have at most ``limit`` bytes."""
        body = bytearray()
        while self._remaining or self._has_more_chunks:
            part = self.read_some(_RECEIVE_BYTES)
            body += part
            if len(body) + max(self._remaining, 0) > limit:
                raise FramingError(f"the response exceeds {limit} bytes")
            if not part and self._remaining:
                raise self._cut_off()
        return bytes(body)

    def read_some(self, size: int) -> bytearray:
        """Return up to ``size`` bytes of the body. The result is empty if the body or the connection has ended.

        A body that is cut off raises an error only if it is chunked. Otherwise the caller knows its length.
        """
        if not self._remaining and self._has_more_chunks:
            self._start_chunk()
        if not self._remaining:
            return bytearray()
        if not self._buffer and not self._receive():
            if self._has_more_chunks:
                raise self._cut_off()
            self._remaining = max(self._remaining, 0)
        part = self._buffer[: size if self._remaining == _UNTIL_CLOSED else min(size, self._remaining)]
        del self._buffer[: len(part)]
        if self._remaining != _UNTIL_CLOSED:
            self._remaining -= len(part)
        return part

    def is_stale(self) -> bool:
        """Return whether this idle connection is closed, or has data that no request asked for."""
        # After an interrupted exchange, the next request would receive the earlier response.
        if self._buffer or self._awaits_head or self._remaining or self._has_more_chunks:
            return True
        try:
            try:
                return bool(select.select([self._sock], [], [], 0)[0])
            except ValueError:  # The descriptor is too high for ``select``, or the socket is closed.
                with selectors.DefaultSelector() as selector:
                    selector.register(self._sock, selectors.EVENT_READ)
                    return bool(selector.select(0))
        except OSError, ValueError:
            return True

    def interrupt(self) -> None:
        """Wake any thread that is blocked on the socket."""
        self.is_interrupted = True
        with suppress(OSError):  # The socket is already closed.
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._sock.close()

    # ── Framing ──

    def _await_response(self) -> None:
        """Wait for the first bytes of a response. Another protocol may never send the end of a head."""
        if not self._buffer and not self._receive():
            raise ClosedWithoutResponseError("the server closed the connection without a response")
        if not b"HTTP/".startswith(self._buffer[:5]):
            raise FramingError(_NOT_HTTP)

    def _start_body(self, headers: Mapping[str, str]) -> None:
        coding, length = headers.get("transfer-encoding"), headers.get("content-length")
        if coding is not None:
            if coding.lower() != "chunked":
                raise FramingError(f"the response has the unsupported transfer coding {coding!r:.80}")
            self._has_more_chunks = self._is_first_chunk = True
            # A proxy that sends both headers may disagree about where the next response starts.
            self.will_close |= length is not None
        elif length is None:
            self._remaining, self.will_close = _UNTIL_CLOSED, True
        elif length.isdecimal() and len(length) < 20:
            self._remaining = int(length)
        else:
            raise FramingError(f"the response has the invalid content length {length!r:.80}")

    def _start_chunk(self) -> None:
        if not self._is_first_chunk and self._read_line():
            raise FramingError("a chunk of the response is longer than its declared size")
        self._is_first_chunk = False
        match = _CHUNK_SIZE.fullmatch(self._read_line())
        if match is None:
            raise FramingError("a chunk of the response has an invalid size")
        self._remaining = int(match[1], 16)
        if not self._remaining:
            self._has_more_chunks = False
            if all(self._read_line() for _ in range(_MAX_SKIPPED)):
                raise FramingError(f"the response has {_MAX_SKIPPED} trailer fields or more")

    def _read_line(self) -> bytearray:
        return self._read_until(_END_OF_LINE).removesuffix(b"\r")

    def _read_until(self, separator: re.Pattern[bytes]) -> bytearray:
        """Consume the next ``separator``, and return the bytes before it."""
        start = 0
        while (match := separator.search(self._buffer, start, _MAX_HEAD_BYTES)) is None:
            if len(self._buffer) >= _MAX_HEAD_BYTES:
                raise FramingError(f"the headers of the response exceed {_MAX_HEAD_BYTES} bytes")
            start = max(len(self._buffer) - 2, 0)  # The separator may span two receives.
            if not self._receive():
                raise self._cut_off()
        data = self._buffer[: match.start()]
        del self._buffer[: match.end()]
        return data

    def _cut_off(self) -> FramingError:
        missing = f"{self._remaining} bytes " if self._remaining and not self._has_more_chunks else ""
        return FramingError(f"the connection closed {missing}before the end of the response")

    # ── Socket calls ──

    def _receive(self) -> bool:
        """Append the next bytes to the buffer, and return False if the server has closed the connection."""
        data = self._call(self._sock.recv, _RECEIVE_BYTES)
        self._buffer += data
        return bool(data)

    def _call[T](self, operation: Callable[[Any], T], argument: object) -> T:
        """Call a blocking method of the socket within the deadline or the idle timeout."""
        if self.liveness is not None:
            return self._call_while_alive(operation, argument, self.liveness)
        now = self._now()
        deadline = now + self.idle_timeout if self.idle_timeout else self.deadline
        while (remaining := deadline - now) > 0:
            # Setting a timeout is a system call. A timeout below the remaining time can stay for later requests too.
            if not remaining / 2 <= self._timeout <= remaining:
                self._set_timeout(max(remaining * 0.75, min(remaining, 0.05)))
            try:
                return operation(argument)
            except TimeoutError as error:
                if error.errno is not None:  # The kernel has given up on the connection.
                    raise
            now = self._now()
        raise TimeoutError("timed out")

    def _call_while_alive[T](
        self, operation: Callable[[Any], T], argument: object, liveness: LivenessCheck
    ) -> T:
        """Like ``_call``, but wait only for as long as the server responds to probes."""
        responded = self._now()
        deadline = responded + self.idle_timeout if self.idle_timeout else self.deadline
        interval = min(liveness.interval, max(deadline - responded, 0.001))
        self._set_timeout(interval)
        while True:
            try:
                return operation(argument)
            except TimeoutError:
                if self._now() >= min(deadline, responded + liveness.seconds):
                    raise
            if liveness.probe(interval):
                responded = self._now()

    def _set_timeout(self, seconds: float) -> None:
        self._sock.settimeout(seconds)
        self._timeout = seconds


class ResponseStream(BufferedReader):
    """The body of a connection's current response, as a file. The names in ``headers`` are lowercase."""

    def __init__(self, connection: Connection, headers: Mapping[str, str]) -> None:
        super().__init__(_RawBody(connection), _RECEIVE_BYTES)
        self.headers = headers


class _RawBody(RawIOBase):
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part = self._connection.read_some(len(buffer))
        buffer[: len(part)] = part
        return len(part)


def _parse_headers(lines: list[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    name = ""
    for line in lines:
        if name and line[:1] in (" ", "\t"):  # An obsolete line folding continues the previous value.
            headers[name] = f"{headers[name]} {line.strip()}".lstrip()
            continue
        name, colon, value = line.partition(":")
        if not colon:
            raise FramingError(f"the response has the malformed header {line!r:.80}")
        name, value = name.lower(), value.strip()
        # Keep both values of a repeated header, so that conflicting lengths are rejected.
        if headers.setdefault(name, value) != value:
            headers[name] += f", {value}"
    return headers
