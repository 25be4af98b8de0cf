"""HTTP requests and responses, read with size and time limits and written in chunks."""

import asyncio
import hashlib
import json
import re
from base64 import b64decode
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from math import isnan
from typing import Any
from urllib.parse import parse_qsl, quote, unquote_to_bytes

from ...errors import OutcomeUnknownError
from ...futures import RaftFuture
from ...runtime.durations import parse_seconds
from .deadlines import wait_for

Scope = Mapping[str, Any]
Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]

MAX_BODY_BYTES = 4 * 1024 * 1024
_MAX_BUFFERED_BYTES = 256 * 1024 * 1024
"""Limit on the total size of all request and response bodies in progress."""
_CHUNK_BYTES = 64 * 1024
_BODY_SECONDS = 20.0
"""Seconds that a client may take to send the next chunk of a body."""
_DRAIN_SECONDS = 2.0
_DRAIN_BYTES = 64 * 1024 * 1024
"""Bytes to read and discard after an early error response, which a client that is still sending might
otherwise miss.
"""
_TIMEOUT = 10.0
MAX_TIMEOUT = 60.0
MAX_LONG_TIMEOUT = 86_400.0
"""The limit in seconds for a request whose duration grows with the size of the state."""
_GRACE_SECONDS = 0.5
"""Seconds to wait beyond the request's timeout, so that a more specific error can be reported first."""
API_PREFIX = "/v1/"
ROOT_PATHS = ("/metrics", "/status", "/health", "/ready")
"""Routes that are also served without the prefix, where Prometheus and load balancers expect them."""
_DIGEST_HEADERS = (b"content-digest", b"repr-digest", b"digest", b"content-md5")
_DIGEST_ALGORITHMS = {b"sha-256": "sha256", b"sha-512": "sha512", b"sha": "sha1", b"md5": "md5"}
_LIST_HEADERS = (
    b"if-match",
    b"if-none-match",
    b"content-encoding",
    b"transfer-encoding",
    b"tracestate",
    *_DIGEST_HEADERS,
)
"""Headers whose list of values may be spread over several lines (RFC 9110 §5.3)."""
COMMON_HEADERS = {"cache-control": "no-store", "x-content-type-options": "nosniff"}
"""The headers of every response."""
_PERCENT = ord("%")  # Searching bytes for an int is several times faster than searching them for bytes.
_RECEIPT = re.compile(rb"(?:^|[?&])receipt=([0-9a-f]{16,64})")


def receipt_for(target: bytes, status: int) -> dict[str, str]:
    """Return the ``receipt`` field of an error body, or an empty dictionary if ``target`` has no nonce.

    A receipt proves that an error came from this server: it repeats the nonce in the request's ``receipt``
    query parameter, followed by the status. A proxy that loses the response to an applied write can return
    any status and body, but not this field. Clients that send no nonce must not get the field, because they
    treat a body with additional keys as coming from a proxy.
    """
    nonce = _RECEIPT.search(target)
    return {} if nonce is None else {"receipt": f"{nonce[1].decode()} {status}"}


class HttpError(Exception):
    """An error response that ends the handling of a request."""

    def __init__(
        self, status: int, text: str, headers: Mapping[str, str] | None = None, **fields: Any
    ) -> None:
        super().__init__(text)
        self.status = status
        self.headers = dict(headers or {})
        self.fields = fields


class ClientDisconnected(Exception):
    """The client disconnected or its stream was ended. A partially received body must not be used."""


class MemoryBudget:
    """The memory limit shared by all requests on one event loop."""

    def __init__(self, max_bytes: int = _MAX_BUFFERED_BYTES) -> None:
        self._remaining = max_bytes

    def reserve(self, count: int) -> None:
        if count > self._remaining:
            raise HttpError(
                503,
                "the server is buffering too much request and response data; retry later",
                {"retry-after": "1"},
            )
        self._remaining -= count

    def release(self, count: int) -> None:
        self._remaining += count


@dataclass(slots=True)
class Response:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    chunks: AsyncGenerator[bytes] | None = None
    """A streamed body to send instead of ``body``. The caller sets ``content-length`` if the length is known."""

    def is_short(self) -> bool:
        """Return whether one write can send the response, and the connection stays open."""
        return self.chunks is None and len(self.body) <= _CHUNK_BYTES and "connection" not in self.headers


def json_response(status: int, value: Any, headers: Mapping[str, str] | None = None) -> Response:
    text = json.dumps(value) + "\n"
    return Response(status, text.encode(), {"content-type": "application/json", **(headers or {})})


CERTIFICATE_NAMES = "pyraft.names"
"""The ASGI scope extension that holds the names in the client's certificate."""


class Request:
    """An HTTP request whose body is read on demand. The subclass ``DirectCycle`` has ``_whole_body`` from the start.

    Attributes:
        path, query: The decoded parts of the URL, which ``parse_url`` sets.
        shared_reads: The calls of ``Gateway.refresh`` that requests of one batch share, by their arguments.
    """

    version = "1.1"
    is_complete = False
    _root_path = ""
    _whole_body: bytes | None = None
    _reserved = 0  # The bytes that this request has taken from the ``MemoryBudget``.
    _digests: _BodyDigests | None = None

    def __init__(self, scope: Scope, receive: Receive, budget: MemoryBudget) -> None:
        self.method: str = scope["method"]
        self.headers = merge_headers(scope["headers"])
        self.version = scope.get("http_version", "1.1")
        self.scheme: str = scope.get("scheme", "http")
        self.server: tuple[str, int | None] | None = scope.get("server")
        self.names: Sequence[str] = (scope.get("extensions") or {}).get(CERTIFICATE_NAMES, ())
        self.shared_reads: dict[tuple[float, float, int], Any] = {}
        self.raw_query: bytes = scope.get("query_string") or b""
        self._raw_path: bytes = scope.get("raw_path") or quote(scope["path"], errors="surrogatepass").encode()
        self._root_path = scope.get("root_path", "")
        self._receive = receive
        self._budget = budget

    def parse_url(self) -> None:
        """Set ``path`` and ``query``.

        Raises:
            HttpError: If the URL is not percent-encoded UTF-8, or gives a parameter two different values.
        """
        self.path = ""
        self.query: dict[str, str] = {}
        raw = self._raw_path
        try:
            path = (unquote_to_bytes(raw) if _PERCENT in raw else raw).decode()
            pairs = _parse_query(self.raw_query.decode("ascii")) if self.raw_query else ()
        except ValueError as error:
            raise HttpError(400, f"the URL must be percent-encoded UTF-8: {error}") from error
        for name, value in pairs:
            if value != self.query.setdefault(name, value):
                raise HttpError(400, f"parameter {name!r:.80} has more than one value: pass it only once")
        self.path = _route_path(path, self._root_path) if self._root_path else path

    @property
    def server_port(self) -> int | None:
        return self.server[1] if self.server else None

    async def receive(self) -> Mapping[str, Any]:
        return await self._receive()

    def try_respond(self, response: Response) -> bool:
        """Take over the sending of a response, or return False if the caller must ``write`` it."""
        return False

    def header(self, name: str) -> str | None:
        """Return the value of a header, or None if it is absent. ``name`` must be lowercase."""
        value = self.headers.get(name.encode())
        return None if value is None else value.decode("latin-1")

    def seconds(self, name: str, default: float, maximum: float) -> float:
        """Return a query parameter in seconds, such as ``90`` or ``1m30s``, or raise ``HttpError`` if it is invalid."""
        text = self.query.get(name)
        if text is None:
            return default
        try:
            value = parse_seconds(text)
        except ValueError:
            value = -1.0
        if isnan(value) or not 0 <= value <= maximum:
            raise HttpError(400, f"{name} must be between 0 and {maximum:.10g} seconds, got {text!r:.80}")
        return value

    def number(self, name: str, default: int, minimum: int, maximum: int) -> int:
        """Return a query parameter as an integer, or raise ``HttpError`` if it is invalid."""
        text = self.query.get(name)
        if text is None:
            return default
        if len(text) > 20 or not text.removeprefix("-").isdecimal() or not minimum <= int(text) <= maximum:
            raise HttpError(
                400, f"{name} must be an integer between {minimum} and {maximum}, got {text!r:.80}"
            )
        return int(text)

    @property
    def timeout(self) -> float:
        """The number of seconds that the client is willing to wait."""
        return self.seconds("timeout", _TIMEOUT, MAX_TIMEOUT) if self.query else _TIMEOUT

    async def body(self) -> bytes:
        """Read and return the entire body.

        Raises:
            HttpError: If the body is too large, times out, or was dropped by the web server.
            ClientDisconnected: If the client disconnected.
        """
        content_length = self.headers.get(b"content-length", b"0")
        if not content_length.isdigit() or int(content_length) > MAX_BODY_BYTES:
            raise _body_too_large()
        chunks: list[bytes] = []
        size = 0
        while not self.is_complete:
            chunk = await self.next_chunk()
            size += len(chunk)
            if size > MAX_BODY_BYTES:
                raise _body_too_large()
            self._budget.reserve(len(chunk))
            self._reserved += len(chunk)
            chunks.append(chunk)
        if not size and self._was_body_dropped(int(content_length)):
            raise HttpError(
                400,
                "the request body was dropped, which some web servers do when a request offers a protocol "
                "upgrade such as HTTP/2. Resend the request without the Upgrade header",
            )
        return b"".join(chunks)

    def _was_body_dropped(self, content_length: int) -> bool:
        """Return whether a body that arrived empty was sent with content. A chunked body declares no length."""
        return content_length > 0 or (b"upgrade" in self.headers and b"transfer-encoding" in self.headers)

    async def next_chunk(self) -> bytes:
        """Return the next chunk of the body. Nothing is read from the client between calls.

        Call this method until ``is_complete`` is true.

        Raises:
            HttpError: If the chunk does not arrive in time, or the body does not match a declared checksum.
            ClientDisconnected: If the client disconnected.
        """
        if self._whole_body is None:
            chunk = await self._receive_chunk()
        else:
            chunk, self.is_complete = self._whole_body, True
        if not self.headers.keys().isdisjoint(_DIGEST_HEADERS):
            try:
                self._digests = self._digests or _BodyDigests(self.headers)
                self._digests.update(chunk, self.is_complete)
            except ValueError as error:
                raise HttpError(400, str(error)) from error
        return chunk

    async def _receive_chunk(self) -> bytes:
        try:
            async with asyncio.timeout(_BODY_SECONDS):
                message = await self._receive()
        except TimeoutError as error:
            raise HttpError(
                408, "timed out waiting for the rest of the request body", {"connection": "close"}
            ) from error
        if message["type"] == "http.disconnect":
            raise ClientDisconnected
        self.is_complete = not message.get("more_body", False)
        chunk: bytes = message.get("body", b"")
        return chunk

    async def wait_for_disconnect(self) -> None:
        """Wait until the client disconnects. Any unread part of the body is discarded."""
        while (await self.receive())["type"] != "http.disconnect":
            pass

    async def drain(self) -> None:
        """Read and discard the rest of the body for a limited time, so that a sending client sees the response."""
        if self._whole_body is not None:
            return
        size = 0
        try:
            async with asyncio.timeout(_DRAIN_SECONDS):
                while not self.is_complete and size < _DRAIN_BYTES:
                    message = await self._receive()
                    size += len(message.get("body", b""))
                    self.is_complete = message["type"] == "http.disconnect" or not message.get(
                        "more_body", False
                    )
        except TimeoutError:
            pass

    def close(self) -> None:
        if self._reserved:
            self._budget.release(self._reserved)
            self._reserved = 0


def _parse_query(query: str) -> Sequence[tuple[str, str]]:
    if "%" in query or "+" in query:
        return parse_qsl(query, keep_blank_values=True, errors="strict")
    # With nothing to decode, splitting gives the same result in a fraction of the time.
    return [field.partition("=")[::2] for field in query.split("&") if field]


def merge_headers(lines: Iterable[tuple[bytes, bytes]]) -> dict[bytes, bytes]:
    """Return the headers by lowercase name. Repeated lists are joined; otherwise the last line counts."""
    headers: dict[bytes, bytes] = {}
    for raw_name, value in lines:
        if type(raw_name) is not bytes or type(value) is not bytes:  # Even a needless conversion is slow.
            raw_name, value = bytes(raw_name), bytes(value)
        name = raw_name.lower()
        is_continued = name in headers and name in _LIST_HEADERS
        headers[name] = b"%b, %b" % (headers[name], value) if is_continued else value
    return headers


def _route_path(path: str, root_path: str) -> str:
    """Return ``path`` relative to where the application is mounted.

    A proxy may have stripped leading segments of ``root_path`` from the path. For example, Starlette passes
    the path "/store/v1/keys" with the root path "/api/store" if the proxy strips "/api".
    """
    root = root_path.rstrip("/")
    while root:
        rest = path[len(root) :]
        if path.startswith(root) and (rest.startswith(API_PREFIX) or rest in ("", "/", *ROOT_PATHS)):
            return rest
        _, slash, tail = root[1:].partition("/")
        root = slash + tail
    return path


def _body_too_large() -> HttpError:
    return HttpError(413, f"the request body must be at most {MAX_BODY_BYTES} bytes", {"connection": "close"})


async def write(send: Send, response: Response, request: Request | None, budget: MemoryBudget) -> None:
    """Send a response, no faster than the client reads it.

    Raises:
        HttpError: If the memory budget is exhausted. Nothing has been sent in that case.
    """
    if response.chunks is not None and request is not None:
        await _write_chunks(send, response, response.chunks, request)
        return
    body = response.body
    head = _head(response, None if response.status in (204, 304) else len(body))
    if response.is_short():
        await send(head)
        await send({"type": "http.response.body", "body": body, "more_body": False})
        return
    # Small responses are exempt, so that the acknowledgment of a write is never rejected.
    reserved = len(body) if len(body) > _CHUNK_BYTES else 0
    budget.reserve(reserved)
    try:
        await send(head)
        last_offset = max(len(body) - 1, 0) // _CHUNK_BYTES * _CHUNK_BYTES
        for offset in range(0, last_offset, _CHUNK_BYTES):
            await send(
                {
                    "type": "http.response.body",
                    "body": body[offset : offset + _CHUNK_BYTES],
                    "more_body": True,
                }
            )
        body = body[last_offset:]
        if response.headers.get("connection") == "close" and request is not None:
            await send({"type": "http.response.body", "body": body, "more_body": True})
            await request.drain()
            body = b""
        await send({"type": "http.response.body", "body": body, "more_body": False})
    finally:
        budget.release(reserved)


async def await_result[T](future: RaftFuture[T], request: Request, seconds: float | None = None) -> T:
    """Wait for a command's future and return its result.

    Args:
        seconds: The timeout, for routes whose default differs from that of ``Request.timeout``.

    Raises:
        OutcomeUnknownError: If the future does not complete within the timeout.
    """
    try:
        return await wait_for(future, (request.timeout if seconds is None else seconds) + _GRACE_SECONDS)
    except TimeoutError as error:
        raise OutcomeUnknownError(
            "timed out waiting for a response: the request may have been applied, or may still be"
        ) from error


def _head(response: Response, length: int | None) -> dict[str, Any]:
    headers = COMMON_HEADERS | response.headers
    if length is not None:
        headers["content-length"] = str(length)
    encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
    return {"type": "http.response.start", "status": response.status, "headers": encoded}


async def _write_chunks(
    send: Send, response: Response, chunks: AsyncGenerator[bytes], request: Request
) -> None:
    """Stream a body until it ends or the client disconnects."""
    disconnected = asyncio.ensure_future(request.wait_for_disconnect())
    try:
        async with aclosing(chunks):
            # Fetch the first chunk before sending the headers, because the generator may still reject the
            # request.
            chunk = await anext(chunks, b"")
            await send(_head(response, None))
            while chunk and not disconnected.done():
                await send({"type": "http.response.body", "body": chunk, "more_body": True})
                chunk = await anext(chunks, b"")
        if disconnected.done():
            return
        await send({"type": "http.response.body", "body": b"", "more_body": False})
    finally:
        disconnected.cancel()


class _BodyDigests:
    """The checksums that a request declares (RFC 9530, 3230 and 1864), and those of the body so far."""

    def __init__(self, headers: Mapping[bytes, bytes]) -> None:
        """Parse the headers. Unknown algorithms are skipped if their header also lists a supported one.

        Raises:
            ValueError: If a header is malformed or has no supported algorithm.
        """
        self._expected = [
            (name.decode().title(), algorithm, digest)
            for name in _DIGEST_HEADERS
            if name in headers
            for algorithm, digest in _parse_digests(name, headers[name])
        ]
        algorithms = {algorithm for _, algorithm, _ in self._expected}
        self._hashes = {name: hashlib.new(name, usedforsecurity=False) for name in algorithms}

    def update(self, chunk: bytes, is_last: bool) -> None:
        for running in self._hashes.values():
            running.update(chunk)
        for header, algorithm, digest in self._expected if is_last else ():
            if self._hashes[algorithm].digest() != digest:
                raise ValueError(
                    f"the request body does not match the {algorithm} checksum in its {header} header. "
                    "Nothing was changed; resend the request"
                )


def _parse_digests(name: bytes, value: bytes) -> list[tuple[str, bytes]]:
    """Return the algorithm and the digest of each supported checksum in a header."""
    items = (item.partition(b"=") for item in value.split(b","))
    pairs = [(b"md5", value)] if name == b"content-md5" else [(k.strip().lower(), v) for k, _, v in items]
    try:
        digests = [
            (_DIGEST_ALGORITHMS[algorithm], b64decode(text.partition(b";")[0].strip(b": \t"), validate=True))
            for algorithm, text in pairs
            if algorithm in _DIGEST_ALGORITHMS
        ]
    except ValueError:
        digests = []
    if not digests:
        raise ValueError(
            f"the {name.decode().title()} header must have a base64 checksum (sha-256, sha-512, sha or md5), "
            f"got {value.decode('latin-1')!r:.120}"
        )
    return digests
