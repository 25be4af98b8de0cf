"""uvicorn's connections, with the limits that it leaves to a proxy: how many, how long silent, how long a head.

Needs the extra ``server``.

Requests that offer another protocol, as curl and Java offer HTTP/2: here they are requests as any other.

httptools takes such a request to be complete behind its head, and its body for something else: a value would be stored
as an empty one.  So that head is read again, without the offer.

Needs the extra ``server``.

The first line of a request as people type it: curl sends letters that addresses do not have as they are.
"""

from __future__ import annotations

import asyncio
import json
import re
import resource
import socket
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from httptools import HttpParserUpgrade
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from .fork_safety import forget_accepted, note_accepted
from .messages import NAMES, receipt_for

MOST_CONNECTIONS = 2048
_MOST_HEAD_BYTES = 64 * 1024
"""Also of what is neither head nor body, and comes between or behind the pieces of a body."""
_SPARE_FILES = 32
"""Of those that this process may open: for snapshots, and for connections to other members."""
_HEAD_SECONDS = 30.0
"""So long a client may take to send the first line and the headers."""
_STALLED_SECONDS = 30.0
"""So long a client may read nothing of what was sent to it."""


_NO_ASCII = re.compile(rb"[\x80-\xff]")


class Connection(HttpToolsProtocol):
    """One connection of a client."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parser: Any = Parser(self.parser, lambda: (self.url, self.headers))
        self._is_refused = False
        self._names: tuple[str, ...] = ()
        self._has_moved = False
        self._is_between = True  # two requests
        self._idle_bytes = 0  # since something could be done with what comes
        self._head_timer: asyncio.TimerHandle | None = None
        self._stalled_timer: asyncio.TimerHandle | None = None
        self._descriptor = -1

    def connection_made(self, transport: Any) -> None:
        """Take it, or refuse it once it asks for something: an answer before that might be missed."""
        accepted = transport.get_extra_info("socket")
        if accepted is not None:
            self._descriptor = accepted.fileno()
            note_accepted(self._descriptor)
        if accepted is not None and accepted.family in (socket.AF_INET, socket.AF_INET6):
            # asyncio does so for sockets that it made itself.  Else a body waits 40 ms behind its headers.
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if len(self.connections) >= MOST_CONNECTIONS or self._descriptor >= _most_files():
            self._is_refused = True
            self.transport = transport
        else:
            super().connection_made(transport)
            self._names = names_in(transport.get_extra_info("peercert"))
        self._head_timer = self.loop.call_later(_HEAD_SECONDS, transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        forget_accepted(self._descriptor)
        _cancel(self._head_timer)
        _cancel(self._stalled_timer)
        if not self._is_refused:
            super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Parse on, unless the head gets too long, or what stands behind a body: all of it is kept."""
        if self._is_refused:
            self._refuse(
                b"503 Service Unavailable", b"too many connections are open: ask another member", data
            )
            return
        self._has_moved = False
        super().data_received(encoded(data) if self._is_between else data)
        self._idle_bytes = 0 if self._has_moved else self._idle_bytes + len(data)
        if self._idle_bytes > _MOST_HEAD_BYTES:
            if self._owes_an_answer:
                self.transport.abort()
            else:
                self._refuse(b"431 Request Header Fields Too Large", b"the address and headers are too long")
        elif self.cycle is not None and self.cycle.response_complete:
            # uvicorn waits for ever behind an empty line, or the rest of a body that was refused.
            self._unset_keepalive_if_required()
            self.timeout_keep_alive_task = self.loop.call_later(
                self.timeout_keep_alive, self.timeout_keep_alive_handler
            )

    @property
    def _owes_an_answer(self) -> bool:
        """Whether a refusal would stand in the place of another answer: what was asked for may have been done."""
        cycle = self.cycle
        if cycle is None or cycle.response_complete:
            return False
        return bool(self.pipeline) or cycle.response_started or not cycle.more_body

    def send_400_response(self, msg: str) -> None:
        """What has come is no HTTP."""
        if self._owes_an_answer:
            self.transport.abort()
        else:
            self._refuse(
                b"400 Bad Request",
                b"this is no request of HTTP/1.1. If there is a blank in the address, write %20",
            )

    def _refuse(self, status: bytes, text: bytes, request: bytes = b"") -> None:
        if not self.transport.is_closing():
            receipt = receipt_for(request.partition(b"\n")[0], int(status[:3]))
            body = json.dumps({"error": text.decode(), **receipt}).encode() + b"\n"
            again = b"retry-after: 1\r\n" if status.startswith(b"503") else b""
            head = (
                b"HTTP/1.1 %b\r\n" + again + b"connection: close\r\ncontent-type: application/json\r\n"
                b"content-length: %d\r\n\r\n"
            )
            self.transport.write(head % (status, len(body)) + body)
            self.transport.close()

    def on_message_begin(self) -> None:
        """A request begins."""
        self._is_between = False
        super().on_message_begin()
        self.scope["extensions"] = {NAMES: self._names}
        _cancel(self._head_timer)
        self._head_timer = self.loop.call_later(_HEAD_SECONDS, self.transport.abort)

    def on_headers_complete(self) -> None:
        """The rest is for the application."""
        if self.parser.is_at_offer:
            return
        self._has_moved = True
        _cancel(self._head_timer)
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        """A piece of it."""
        self._has_moved = True
        super().on_body(body)

    def on_message_complete(self) -> None:
        """All is there."""
        if self.parser.is_at_offer:
            return
        self._has_moved = self._is_between = True
        super().on_message_complete()

    def pause_writing(self) -> None:
        """It reads more slowly than we write: give it a while."""
        super().pause_writing()
        _cancel(self._stalled_timer)
        self._stalled_timer = self.loop.call_later(_STALLED_SECONDS, self.transport.abort)

    def resume_writing(self) -> None:
        """It has read."""
        _cancel(self._stalled_timer)
        super().resume_writing()

    def timeout_keep_alive_handler(self) -> None:
        """It has been idle.  Closing waits until all is read, and must not do so for ever."""
        super().timeout_keep_alive_handler()
        _cancel(self._stalled_timer)
        self._stalled_timer = self.loop.call_later(_STALLED_SECONDS, self.transport.abort)


def _most_files() -> int:
    """Number of the first file that is not for clients.  The system gives out the lowest that is free."""
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 31 if most == resource.RLIM_INFINITY else most - min(_SPARE_FILES, most // 2)


def names_in(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """The common name and the DNS names of a certificate that was verified, as ``ssl`` gives it."""
    if not certificate:
        return ()
    subject = [pair for part in certificate.get("subject", ()) for pair in part]
    common = [value for kind, value in subject if kind == "commonName"]
    return (*common, *(value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"))


def _cancel(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()


class Parser:
    """httptools' parser of requests, which never stops at an offer."""

    def __init__(
        self, parser: Any, latest_head: Callable[[], tuple[bytes, list[tuple[bytes, bytes]]]]
    ) -> None:
        """Take over ``parser``.

        Args:
            latest_head: target and headers of the request that was read last.
        """
        self._parser = parser
        self._latest_head = latest_head

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parser, name)

    @property
    def is_at_offer(self) -> bool:
        """Whether the request that is being read will come again; CONNECT asks for nothing that we have."""
        return bool(self._parser.should_upgrade()) and self._parser.get_method() != b"CONNECT"

    def feed_data(self, data: bytes) -> None:
        """Read on.

        Raises:
            HttpParserError: it is no HTTP.
            HttpParserUpgrade: behind a CONNECT.
        """
        rest: bytes | memoryview = data
        while True:
            try:
                self._parser.feed_data(rest)
                return
            except HttpParserUpgrade as offer:
                if not self.is_at_offer:
                    raise
                rest = memoryview(rest)[offer.args[0] :]
            self._parser.feed_data(self._head())

    def _head(self) -> bytes:
        target, headers = self._latest_head()
        method, version = self._parser.get_method(), self._parser.get_http_version().encode()
        return b"%b %b HTTP/%b\r\n%b\r\n" % (method, target, version, b"".join(_lines(headers)))


def _lines(headers: Iterable[tuple[bytes, bytes]]) -> Iterable[bytes]:
    return (b"%b: %b\r\n" % header for header in headers if header[0] != b"upgrade")


def encoded(data: bytes) -> bytes:
    """``data``, with which a request begins, and such letters of its first line as addresses have them: ö as %C3%B6."""
    end = data.find(b"\n")
    line = data if end < 0 else data[:end]
    if line.isascii():
        return data
    return _NO_ASCII.sub(lambda letter: b"%%%02X" % letter[0][0], line) + data[len(line) :]
