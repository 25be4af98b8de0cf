"""The addresses for programs: sessions, and many reads at once.  Bodies are msgpack."""

from __future__ import annotations

import asyncio
from math import inf

from ..errors import ConfigError
from ..store.packing import pack, unpack_request
from .fresh import read_fresh
from .gateway import Gateway
from .messages import MOST_BODY_BYTES, Answer, Refusal, Request, in_time
from .reading import check_reads, is_query
from .session_orders import LONGEST_TTL, VERSION, Answers

_MSGPACK = {"content-type": "application/msgpack"}
_ROOM = 4096
"""For what stands around a single command in a body."""


async def open_session(gateway: Gateway, request: Request, name: str) -> Answer:
    ttl = request.seconds("ttl", 10.0, LONGEST_TTL)
    opened = await in_time(gateway.open_session(ttl, request.timeout), request)
    most = min(opened.most_command_bytes, MOST_BODY_BYTES - _ROOM)
    # Then a client sends no commands of a Store.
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
            raise ConfigError("the body is no [1, max_age, seen, [read, ...]] in msgpack")

    async def look() -> Answers:
        if any(map(is_query, reads)):
            return await asyncio.to_thread(gateway.answer_reads, reads)
        return gateway.answer_reads(reads)

    return _packed(await read_fresh(gateway, look, max_age, request.timeout, seen))


def session_id(text: str) -> int:
    """The session that an address names.

    Raises:
        Refusal: it can be none.
    """
    if not text.isascii() or not text.isdecimal() or len(text) > 19 or not 0 < int(text) < 1 << 63:
        raise Refusal(404, f"{text!r:.80} is no id of a session")
    return int(text)


def ttl_of_session(request: Request) -> float:
    """With which the client opened its session, if it says so: else 0."""
    return request.seconds("ttl", 0.0, LONGEST_TTL)


def _packed(found: Answers) -> Answer:
    return Answer(200, pack([VERSION, found.index, found.answers]), {**_MSGPACK})  # more is added to them
