"""Stream a listing of keys, queues, locks or dead letters of any size, from a copy that shows a single log index.

The member keeps nothing between requests, so neither a load balancer nor a failover can split a listing. The JSON
routes send ``paced(joined(json_list(...)))``. /v1/read sends *frames*: several msgpack responses in one body.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Sequence
from itertools import count, islice
from sys import maxsize
from typing import Any
from weakref import WeakValueDictionary

from ...errors import CommandFailedError
from ...store import Store, pack_answer
from ...store._encoding.codec import pack
from ...store._keys.table import Cells, sorted_in_pieces
from ...store._sessions.internals import StoreInternals
from ..gateway.gateway import Gateway
from ..gateway.sessions import VERSION

_CHUNK_BYTES = 64 * 1024
_ROW_OVERHEAD = 64
"""Bytes that each row of a frame counts in addition to its data, which limits the time to build a frame."""

_turns: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()


async def paced(chunks: Iterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield ``chunks``, while all listings together build at most one chunk per iteration of the event loop.

    Sending to a fast client never waits, so the listings would otherwise hold up every other request. The first two
    chunks are exempt: a listing of one chunk then ends at once, and does not count among the running exports.
    """
    loop = asyncio.get_running_loop()
    turn = _turns.setdefault(loop, asyncio.Lock())
    for number in count():
        if number < 2:
            chunk = next(chunks, b"")
        else:
            async with turn:
                await _next_iteration(loop)
                chunk = next(chunks, b"")
        if not chunk:
            return
        yield chunk


def _next_iteration(loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
    """Replace ``asyncio.sleep(0)``, which needs a task. A request that ``direct.py`` runs has none."""
    future: asyncio.Future[None] = loop.create_future()
    loop.call_soon(lambda: None if future.done() else future.set_result(None))
    return future


def joined(parts: Iterable[bytes]) -> Iterator[bytes]:
    chunk = bytearray()
    for part in parts:
        chunk += part
        if len(chunk) >= _CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)


def json_list(field: str, rows: Iterable[dict[str, Any]]) -> Iterator[bytes]:
    """Yield the parts of a JSON object that has ``rows`` in its only field. If it is cut off, it is invalid JSON."""
    yield b'{"%b": [' % field.encode()
    for position, row in enumerate(rows):
        yield (b", " if position else b"") + json.dumps(row).encode()
    yield b"]}\n"


def capture_keys(
    gateway: Gateway, store: Store, prefix: str
) -> tuple[int, Cells, Callable[[int], float | None]]:
    """Return the log index, the keys under ``prefix``, and a function from a key's session to its remaining TTL."""
    if gateway.ages:
        return gateway.ages.capture(prefix)
    return *StoreInternals(store).copy_cells(prefix), lambda session: None


async def sorted_letters(
    letters: list[tuple[int, bytes, int, str]], after: int
) -> list[tuple[int, bytes, int, str]]:
    """Return the dead letters with an id greater than ``after``. Another thread sorts them, which may take long."""
    later = (letter for letter in letters if letter[0] > after)
    return await asyncio.get_running_loop().run_in_executor(None, sorted_in_pieces, later)


async def capture_frames(gateway: Gateway, reads: list[Any]) -> Iterator[bytes] | None:
    """Return the response to a batch of reads if it asks for a whole listing, and otherwise None."""
    if (store := gateway.store) is None:
        return None
    rows: Iterable[tuple[int, Sequence[Any]]]
    match reads:
        case [["list", str(prefix), str(after), int(), "ttl", "all", int(limit)]] if limit > 0:
            _, cells, ttl_of = capture_keys(gateway, store, prefix)
            rows = _key_rows(cells, after, ttl_of)
        case [["dead", str(name), int(after), int(), "all", int(limit)]] if limit > 0:
            try:
                letters = await sorted_letters(StoreInternals(store).copy_dead(name), after)
            except CommandFailedError:
                return None  # The ordinary path encodes this error.
            rows = ((len(letter[1]) + len(letter[3]), letter) for letter in letters)
        case _:
            return None
    return _frames(gateway.index(), islice(rows, min(limit, maxsize)))


def _key_rows(
    cells: Cells, after: str, ttl_of: Callable[[int], float | None]
) -> Iterator[tuple[int, Sequence[Any]]]:
    for key, (value, revision, session) in cells.items(after + "\0"):
        ttl = ttl_of(session) if session else None
        yield len(key) + len(value), (key, value, revision) if ttl is None else (key, value, revision, ttl)


def _frames(index: int, rows: Iterable[tuple[int, Sequence[Any]]]) -> Iterator[bytes]:
    """Yield ordinary responses of one page each. ``rows`` has pairs of a row's size in bytes and the row.

    A fourth field marks every response but the last, so that a client notices a cut between two of them.
    """
    page: list[Sequence[Any]] = []
    page_bytes = 0
    for size, row in rows:
        page.append(row)
        page_bytes += size + _ROW_OVERHEAD
        if page_bytes >= _CHUNK_BYTES:
            yield pack([VERSION, index, [pack_answer([page, True])], True])
            page, page_bytes = [], 0
    yield pack([VERSION, index, [pack_answer([page, False])]])
