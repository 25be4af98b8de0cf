"""The routes that client libraries use: sessions and batched reads in msgpack, and the stream of grants.

Any member can stream a session's grants as server-sent events. A lagging member may report an outdated grant,
which clients detect by comparing tickets.
"""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from collections.abc import Iterable, Iterator
from math import inf

from ...errors import ConfigError, SessionEndedError
from ...store import Grant, Sessions, Store
from ...store.codec import pack, unpack_request
from ..gateway.gateway import Gateway
from ..gateway.reads import check_reads, is_query
from ..gateway.sessions import LONGEST_TTL, VERSION, Answers
from .messages import MOST_BODY_BYTES, Answer, Receive, Refusal, Request, Send, in_time
from .reads import read_fresh
from .watch import Watches

_MSGPACK = {"content-type": "application/msgpack"}
_ROOM = 4096
"""Bytes of a request body reserved for the envelope around a single command."""

_PIECE_BYTES = 64 * 1024


async def open_session(gateway: Gateway, request: Request, name: str) -> Answer:
    ttl = request.seconds("ttl", 10.0, LONGEST_TTL)
    opened = await in_time(gateway.open_session(ttl, request.timeout), request)
    most = min(opened.most_command_bytes, MOST_BODY_BYTES - _ROOM)
    # This header tells the client not to send key-value store commands.
    kind = {} if gateway.store is not None else {"pyraft-state": "other"}
    return Answer(200, pack([VERSION, opened.id, most]), _MSGPACK | kind)


async def do(gateway: Gateway, request: Request, name: str) -> Answer:
    session = session_id(name)
    body = await request.body()
    return _packed(await in_time(gateway.do_packed(session, body, request.timeout), request))


async def end_session(gateway: Gateway, request: Request, name: str) -> Answer:
    ttl = ttl_of_session(request)
    await in_time(gateway.end_session(session_id(name), request.timeout, ttl), request)
    return Answer(204)


async def read(gateway: Gateway, request: Request, name: str) -> Answer:
    match unpack_request(await request.body()):
        case [1, float() | int() as max_age, int(seen), reads, *_] if 0 <= max_age <= inf and seen >= 0:
            reads = check_reads(reads)
        case _:
            raise ConfigError("the body must be [1, max_age, seen, [read, ...]] in msgpack")

    async def look() -> Answers:
        if any(map(is_query, reads)):
            return await asyncio.to_thread(gateway.answer_reads, reads)
        return gateway.answer_reads(reads)

    return _packed(await read_fresh(gateway, look, max_age, request.timeout, seen))


def session_id(text: str) -> int:
    """Parse the session id in a path.

    Raises:
        HttpError: If ``text`` is not a valid session id.
    """
    if not text.isascii() or not text.isdecimal() or len(text) > 19 or not 0 < int(text) < 1 << 63:
        raise Refusal(404, f"invalid session id {text!r:.80}")
    return int(text)


def ttl_of_session(request: Request) -> float:
    """Return the TTL that the client opened its session with, or 0 if the request omits it."""
    return request.seconds("ttl", 0.0, LONGEST_TTL)


def _packed(found: Answers) -> Answer:
    # Copy the headers, because the caller adds to them.
    return Answer(200, pack([VERSION, found.index, found.answers]), {**_MSGPACK})


async def serve_news(
    gateway: Gateway, watches: Watches, name: str, request: Request, receive: Receive, send: Send
) -> None:
    """Stream a session's current grants, and then each new grant.

    Raises:
        SessionEndedError: If the session is not open.
    """
    store, sessions = gateway.store, gateway.fsm
    if store is None or not isinstance(sessions, Sessions):
        raise Refusal(501, "this server's state machine has no locks or queues")
    session, ttl = session_id(name), ttl_of_session(request)
    if not sessions.is_open(session, ttl=ttl):
        # The session may be so new that this member has not applied it yet.
        await gateway.refresh(0.0, request.timeout)
        if not sessions.is_open(session, ttl=ttl):
            raise SessionEndedError(session)
    await watches.stream(receive, send, lambda send: _follow(store, sessions, watches, session, ttl, send))


async def _follow(
    store: Store, sessions: Sessions, watches: Watches, session: int, ttl: float, send: Send
) -> None:
    told: set[int] | None = None  # The tickets that have been sent to the client.
    while not watches.is_over:
        news = watches.news
        loans = store.grants(session)
        if not sessions.is_open(session, ttl=ttl):
            await send(_event({"ended": True}))
            return
        fresh = loans if told is None else [loan for loan in loans if loan.ticket not in told]
        if fresh or told is None:
            for piece in _pieces(fresh, is_whole=told is None):
                await send(piece)
        told = {loan.ticket for loan in loans}
        if not await watches.rest(news, send):
            return


def _pieces(loans: Iterable[Grant], is_whole: bool) -> Iterator[dict[str, object]]:
    """Yield the grants as one event, or as several if they are large."""
    shown: list[dict[str, object]] = []
    size = 0
    for loan in loans:
        if shown and size > _PIECE_BYTES:
            yield _event({"whole": is_whole, "loans": shown})
            shown, size, is_whole = [], 0, False
        shown.append({**loan._asdict(), "item": b64encode(loan.item).decode()})
        size += len(loan.item) + len(loan.shelf) + 100
    yield _event({"whole": is_whole, "loans": shown})


def _event(data: dict[str, object]) -> dict[str, object]:
    return {"type": "http.response.body", "body": f"data: {json.dumps(data)}\n\n".encode(), "more_body": True}
