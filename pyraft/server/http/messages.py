"""Requests and answers of HTTP as the routes see them: read under limits, written in pieces."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from math import isnan
from typing import Any, TypeVar
from urllib.parse import parse_qsl, unquote_to_bytes

from ...errors import ConfigError, OutcomeUnknownError
from ...futures import RaftFuture

T = TypeVar("T")
Scope = Mapping[str, Any]
Receive = Callable[[], Awaitable[Mapping[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]

MOST_BODY_BYTES = 4 * 1024 * 1024
_MOST_TOGETHER_BYTES = 256 * 1024 * 1024
"""Of all bodies that are being read, and all answers that are being written."""
_PIECE_BYTES = 64 * 1024
_BODY_SECONDS = 20.0
"""So long a client may take to send the next piece."""
_DRAIN_SECONDS = 2.0
_DRAIN_BYTES = 64 * 1024 * 1024
"""So much is read and dropped after an early refusal: who still sends may not hear it otherwise."""
LONGEST_TIMEOUT = 60.0
_GRACE_SECONDS = 0.5
"""So much later than its client's patience ends a command is given up here, if nobody else has said why."""
_RECEIPT = re.compile(rb"(?:^|[?&])receipt=([0-9a-f]{16,64})")


def receipt_for(target: bytes, status: int) -> dict[str, str]:
    """Return the ``receipt`` field of an error body, or nothing if the request's ``target`` has no nonce.

    A proxy that loses the response to an applied write can return any status and body, but not this one. Clients
    that send no nonce must not get the field: they take a body with additional keys for a proxy's.
    """
    nonce = _RECEIPT.search(target)
    return {} if nonce is None else {"receipt": f"{nonce[1].decode()} {status}"}


class Refusal(Exception):
    """Answer this, and do nothing."""

    def __init__(self, status: int, text: str, headers: Mapping[str, str] | None = None, **more: Any) -> None:
        super().__init__(text)
        self.status = status
        self.headers = dict(headers or {})
        self.more = more


class Gone(Exception):
    """The client went in the middle of its request: half a value is none."""


class Budget:
    """Memory that all requests of one loop share."""

    def __init__(self, most_bytes: int = _MOST_TOGETHER_BYTES) -> None:
        self._left = most_bytes

    def take(self, count: int) -> None:
        """Count ``count`` bytes as used.

        Raises:
            Refusal: there are not so many left.
        """
        if count > self._left:
            raise Refusal(503, "too many bytes are on their way here: try again", {"retry-after": "1"})
        self._left -= count

    def give_back(self, count: int) -> None:
        self._left += count


@dataclass(slots=True)
class Answer:
    """What is sent back."""

    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    pieces: AsyncGenerator[bytes, None] | None = None
    """Instead of the body, if that is long; the headers say how long."""


def in_json(status: int, value: Any, headers: Mapping[str, str] | None = None) -> Answer:
    """``value`` as a line of JSON."""
    text = json.dumps(value) + "\n"
    return Answer(status, text.encode(), {"content-type": "application/json", **(headers or {})})


NAMES = "pyraft._addresses"
"""Among the extensions of a request's scope: what the client's certificate names."""


class Request:
    """One request; its body is read when somebody asks for it."""

    def __init__(self, scope: Scope, receive: Receive, budget: Budget) -> None:
        """Understand the target.

        Raises:
            Refusal: it is no text.
        """
        self.method: str = scope["method"]
        self.headers = {bytes(name).lower(): bytes(value) for name, value in scope["headers"]}
        self.scheme: str = scope.get("scheme", "http")
        self.names: Sequence[str] = (scope.get("extensions") or {}).get(NAMES, ())
        self.is_whole = False
        self._receive = receive
        self._budget = budget
        self._taken = 0
        root = scope.get("root_path", "")
        try:
            raw = scope.get("raw_path")
            path = unquote_to_bytes(raw).decode() if raw else scope["path"]
            self.query = dict(
                parse_qsl(
                    scope.get("query_string", b"").decode("ascii"), keep_blank_values=True, errors="strict"
                )
            )
        except ValueError as error:
            raise Refusal(400, f"the address is not UTF-8, or not encoded with %: {error}") from error
        self.path: str = path.removeprefix(root) if root else path

    def header(self, name: str) -> str | None:
        """A header's value, None if there is none."""
        value = self.headers.get(name.encode())
        return None if value is None else value.decode("latin-1")

    def seconds(self, name: str, default: float, most: float) -> float:
        """A number of seconds out of the query."""
        text = self.query.get(name)
        if text is None:
            return default
        try:
            value = float(text)
        except ValueError:
            value = -1.0
        if isnan(value) or not 0 <= value <= most:
            raise Refusal(400, f"{name}={text!r:.80} is no number of seconds from 0 to {most:.10g}")
        return value

    def number(self, name: str, default: int, least: int, most: int) -> int:
        """A whole number out of the query."""
        text = self.query.get(name)
        if text is None:
            return default
        if len(text) > 20 or not text.removeprefix("-").isdecimal() or not least <= int(text) <= most:
            raise Refusal(400, f"{name}={text!r:.80} is no whole number from {least} to {most}")
        return int(text)

    @property
    def timeout(self) -> float:
        """How long the client is ready to wait."""
        return self.seconds("timeout", 10.0, LONGEST_TIMEOUT)

    async def body(self) -> bytes:
        """All of it.

        Raises:
            Refusal: it is too long, or does not come, or was dropped on its way.
            Gone: nobody waits for an answer.
        """
        announced = self.headers.get(b"content-length", b"0")
        if not announced.isdigit() or int(announced) > MOST_BODY_BYTES:
            raise _too_long()
        pieces: list[bytes] = []
        size = 0
        while not self.is_whole:
            piece = await self.next_piece()
            size += len(piece)
            if size > MOST_BODY_BYTES:
                raise _too_long()
            self._budget.take(len(piece))
            self._taken += len(piece)
            pieces.append(piece)
        if not size and self._has_lost_its_body(int(announced)):
            raise Refusal(
                400,
                "the body was dropped on its way: some web servers do so if a request offers another protocol, as "
                "HTTP/2. Send it without the header Upgrade",
            )
        return b"".join(pieces)

    def _has_lost_its_body(self, announced: int) -> bool:
        """Whether one that came empty was not sent so; of chunks nobody says before how long they are."""
        return announced > 0 or (b"upgrade" in self.headers and b"transfer-encoding" in self.headers)

    async def next_piece(self) -> bytes:
        """What comes next of the body, until ``is_whole``.  No more is read from the client meanwhile.

        Raises:
            Refusal, Gone: as ``body``.
        """
        try:
            async with asyncio.timeout(_BODY_SECONDS):
                message = await self._receive()
        except TimeoutError as error:
            raise Refusal(408, "the rest of the body did not come", {"connection": "close"}) from error
        if message["type"] == "http.disconnect":
            raise Gone
        self.is_whole = not message.get("more_body", False)
        piece: bytes = message.get("body", b"")
        return piece

    async def gone(self) -> None:
        """Return once nobody waits for the answer any more.  For after the body."""
        while (await self._receive())["type"] != "http.disconnect":
            pass

    async def drain(self) -> None:
        """Read what is left for a while, and drop it: a client that is busy sending hears nothing."""
        size = 0
        try:
            async with asyncio.timeout(_DRAIN_SECONDS):
                while not self.is_whole and size < _DRAIN_BYTES:
                    message = await self._receive()
                    size += len(message.get("body", b""))
                    self.is_whole = message["type"] == "http.disconnect" or not message.get(
                        "more_body", False
                    )
        except TimeoutError:
            pass

    def close(self) -> None:
        """Its memory is free."""
        self._budget.give_back(self._taken)
        self._taken = 0


def _too_long() -> Refusal:
    return Refusal(413, f"the body may have {MOST_BODY_BYTES} bytes at most", {"connection": "close"})


async def write(send: Send, answer: Answer, request: Request | None, budget: Budget) -> None:
    """Send ``answer``, no faster than it is read.

    Raises:
        Refusal: there is no memory for it, and nothing was sent.
    """
    if answer.pieces is not None and request is not None:
        await _write_pieces(send, answer, answer.pieces, request)
        return
    body = answer.body
    counted = len(body) if len(body) > _PIECE_BYTES else 0  # who changed something must hear of it
    budget.take(counted)
    try:
        await _begin(send, answer, None if answer.status in (204, 304) else len(body))
        last = max(len(body) - 1, 0) // _PIECE_BYTES * _PIECE_BYTES
        for at in range(0, last, _PIECE_BYTES):
            await send(
                {"type": "http.response.body", "body": body[at : at + _PIECE_BYTES], "more_body": True}
            )
        body = body[last:]
        if answer.headers.get("connection") == "close" and request is not None:
            await send({"type": "http.response.body", "body": body, "more_body": True})
            await request.drain()
            body = b""
        await send({"type": "http.response.body", "body": body, "more_body": False})
    finally:
        budget.give_back(counted)


async def in_time(future: RaftFuture[T], request: Request, seconds: float | None = None) -> T:
    """What a command was answered.

    Args:
        seconds: how long the client waits, if it has another default than most.

    Raises:
        OutcomeUnknownError: nothing, for as long as the client waits.
    """
    try:
        async with asyncio.timeout((request.timeout if seconds is None else seconds) + _GRACE_SECONDS):
            return await future
    except TimeoutError as error:
        raise OutcomeUnknownError("no answer came in time: it may have been done, or may still be") from error


def config_error(error: Exception) -> Refusal:
    """What the client asked for makes no sense."""
    return Refusal(400, str(error) if isinstance(error, ConfigError) else repr(error))


async def _begin(send: Send, answer: Answer, length: int | None) -> None:
    headers = {"cache-control": "no-store", "x-content-type-options": "nosniff", **answer.headers}
    if length is not None:
        headers["content-length"] = str(length)
    encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()]
    await send({"type": "http.response.start", "status": answer.status, "headers": encoded})


async def _write_pieces(
    send: Send, answer: Answer, pieces: AsyncGenerator[bytes, None], request: Request
) -> None:
    """Send a long body piece by piece, until nobody reads it any more."""
    gone = asyncio.ensure_future(request.gone())
    try:
        async with aclosing(pieces):
            piece = await anext(pieces, b"")  # first: it may be refused
            await _begin(send, answer, None)
            while piece and not gone.done():
                await send({"type": "http.response.body", "body": piece, "more_body": True})
                piece = await anext(pieces, b"")
        if gone.done():
            return
        await send({"type": "http.response.body", "body": b"", "more_body": False})
    finally:
        gone.cancel()
