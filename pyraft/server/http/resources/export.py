"""The route that streams all keys under a prefix as they were at one log index."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from ....store import Sessions, Store
from ....store.formats.key_lines import encode_line
from ....store.table import Cell
from ...gateway.gateway import Gateway
from ...gateway.sessions import MIN_TTL
from ..messages import HttpError, Request, Response
from ..reads import read_store

MAX_EXPORTS = 4
"""Each export holds a list of its keys, and keeps their values in memory even if they are overwritten."""
_CHUNK_BYTES = 64 * 1024


async def export_keys(gateway: Gateway, request: Request, name: str) -> Response:
    def capture(store: Store) -> tuple[int, list[tuple[str, Cell]], dict[int, float]]:
        _check_capacity(gateway)
        # Commands continue in between, and may start or end a session, so read the TTLs on both sides.
        before = _ttls(gateway)
        index, cells = store._capture_cells(request.query.get("prefix", ""))
        ttls = before | _ttls(gateway)
        if (ages := gateway.ages) is not None:  # An import accepts no TTL below the minimum.
            ttls = {id: max(round(ttl - ages.age(id), 3), MIN_TTL) for id, ttl in ttls.items()}
        return index, cells, ttls

    index, cells, ttls = await read_store(gateway, request, capture)
    # The count lets a client detect a response that a proxy has cut off at the end of a line.
    headers = {
        "content-type": "application/jsonl",
        "pyraft-index": str(index),
        "pyraft-keys": str(len(cells)),
    }
    return Response(200, b"", headers, _chunks(gateway, cells, ttls))


def _ttls(gateway: Gateway) -> dict[int, float]:
    return gateway.fsm._key_ttls() if isinstance(gateway.fsm, Sessions) else {}


async def _chunks(
    gateway: Gateway, cells: list[tuple[str, Cell]], ttls: dict[int, float]
) -> AsyncGenerator[bytes, None]:
    _check_capacity(gateway)  # Other exports may have started since the first check.
    gateway.requests.exports += 1
    try:
        chunk = bytearray()
        for key, cell in cells:
            chunk += encode_line(key, cell, ttls.get(cell[2]))
            if len(chunk) >= _CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
                await asyncio.sleep(0)  # Sending to a fast client never yields to other requests.
        yield bytes(chunk)
    finally:
        gateway.requests.exports -= 1


def _check_capacity(gateway: Gateway) -> None:
    if gateway.requests.exports >= MAX_EXPORTS:
        raise HttpError(
            503,
            f"this member is already sending {MAX_EXPORTS} exports; use another member, or retry later",
            {"retry-after": "5"},
        )
