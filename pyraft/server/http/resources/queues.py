"""The routes for queues, their dead letters, and the list of locks. Taking an item requires a session."""

from __future__ import annotations

from base64 import b64encode
from heapq import nsmallest
from typing import Any

from ....store import SemaphoreInfo, Store, commands
from ....store.semaphores import Requester
from ...gateway.gateway import Gateway
from ..messages import Request, Response, await_result, json_response
from ..reads import read_store, require_store


async def list_queues(gateway: Gateway, request: Request, name: str) -> Response:
    prefix, after, limit = request.query.get("prefix", ""), request.query.get("after", ""), _limit(request)
    sizes = await read_store(gateway, request, Store.queues)
    names = nsmallest(limit + 1, (name for name in sizes if name > after and name.startswith(prefix)))
    rows = [{"name": name, **sizes[name]._asdict()} for name in names[:limit]]
    return _page("queues", rows, "name", len(names) > limit)


async def get_size(gateway: Gateway, request: Request, name: str) -> Response:
    commands.check_key("the name", name)
    size = await read_store(gateway, request, lambda store: store.queue_size(name))
    return json_response(200, {"name": name, **size._asdict()})


async def put_item(gateway: Gateway, request: Request, name: str) -> Response:
    command = commands.enqueue(
        name,
        await request.body(),
        delay=request.seconds("delay", 0.0, commands.MAX_DELAY),
        max_attempts=_optional(request, "max_attempts"),
        max_size=_optional(request, "max_size"),
    )
    return await _apply(gateway, request, command)


async def purge(gateway: Gateway, request: Request, name: str) -> Response:
    return await _apply(gateway, request, commands.purge(name))


async def list_dead(gateway: Gateway, request: Request, name: str) -> Response:
    commands.check_key("the name", name)
    after, limit = request.number("after", 0, 0, commands.LARGEST_NUMBER), _limit(request)
    letters, has_more = await read_store(
        gateway, request, lambda store: store.dead_letters(name, after, limit)
    )
    rows = [
        {"id": letter.id, "attempts": letter.attempts, "error": letter.error, **_text("item", letter.item)}
        for letter in letters
    ]
    return _page("dead_letters", rows, "id", has_more)


async def requeue_dead(gateway: Gateway, request: Request, name: str) -> Response:
    return await _apply(gateway, request, commands.requeue_dead(name, _optional(request, "id")))


async def purge_dead(gateway: Gateway, request: Request, name: str) -> Response:
    return await _apply(gateway, request, commands.purge_dead(name, _optional(request, "id")))


async def list_locks(gateway: Gateway, request: Request, name: str) -> Response:
    prefix, after, limit = request.query.get("prefix", ""), request.query.get("after", ""), _limit(request)
    locks = await read_store(gateway, request, lambda store: store.locks(prefix, after, limit + 1))
    return _page("locks", [_describe_lock(lock) for lock in locks[:limit]], "name", len(locks) > limit)


def _describe_lock(lock: SemaphoreInfo) -> dict[str, Any]:
    def describe(requesters: list[Requester]) -> list[dict[str, Any]]:
        return [{"session": session, **_text("note", note)} for session, note in requesters]

    return {
        "name": lock.shelf,
        "slots": lock.slots,
        "held": lock.lent,
        "waiting": lock.waiting,
        "holders": describe(lock.holders),
        "waiters": describe(lock.line),
    }


async def _apply(gateway: Gateway, request: Request, command: bytes) -> Response:
    require_store(gateway)
    number = await await_result(gateway.apply_to_store(command, request.timeout), request)
    return Response(200, b"%d\n" % number, {"content-type": "text/plain"})


def _page(field: str, rows: list[dict[str, Any]], cursor: str, has_more: bool) -> Response:
    return json_response(200, {field: rows, "after": rows[-1][cursor]} if has_more else {field: rows})


def _limit(request: Request) -> int:
    return request.number("limit", 1000, 1, 10_000)


def _optional(request: Request, name: str) -> int | None:
    return request.number(name, 0, 1, commands.LARGEST_NUMBER) or None


def _text(field: str, data: bytes) -> dict[str, str]:
    """Return ``data`` as a JSON field: as text, or as base64 if it is not valid UTF-8."""
    try:
        return {field: data.decode()}
    except UnicodeDecodeError:
        return {f"{field}_base64": b64encode(data).decode()}
