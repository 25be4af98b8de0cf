"""The routes for queues, their dead letters, and the list of locks. ``routes.py`` maps the paths to them.

Taking an item from a queue requires a session, so it has no route here.
"""

from base64 import b64encode
from collections.abc import Iterator
from itertools import islice
from typing import Any

from ....store import commands
from ....store._keys.locks_and_queues import Summary
from ....store._sessions.internals import StoreInternals
from ....store.semaphores import Requester
from ...gateway.gateway import Gateway
from ...gateway.overview import session_as_json
from ..listings import joined, json_list, paced, sorted_letters
from ..messages import Request, Response, await_result, json_response
from ..reads import read_store, require_store


async def list_queues(gateway: Gateway, request: Request, name: str) -> Response:
    prefix, after, limit = request.query.get("prefix", ""), request.query.get("after", ""), _limit(request)
    queues = await read_store(gateway, request, lambda store: StoreInternals(store).copy_queues(prefix))
    # ``values`` starts at the given name, and appending a NUL gives the first possible name after ``after``.
    rows = ({"name": queue.name, **queue.size._asdict()} for queue in queues.values(after + "\0"))
    return _list_by_name("queues", rows, limit)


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
    if limit is None:
        copy = await read_store(gateway, request, lambda store: StoreInternals(store).copy_dead(name))
        return _stream("dead_letters", map(_describe_letter, await sorted_letters(copy, after)))
    letters, has_more = await read_store(
        gateway, request, lambda store: store.dead_letters(name, after, limit)
    )
    return _page("dead_letters", [*map(_describe_letter, letters)], "id", has_more)


def _describe_letter(letter: tuple[int, bytes, int, str]) -> dict[str, Any]:
    id, item, attempts, error = letter
    return {"id": id, "attempts": attempts, "error": error, **_text("item", item)}


async def requeue_dead(gateway: Gateway, request: Request, name: str) -> Response:
    return await _apply(gateway, request, commands.requeue_dead(name, _optional(request, "id")))


async def purge_dead(gateway: Gateway, request: Request, name: str) -> Response:
    return await _apply(gateway, request, commands.purge_dead(name, _optional(request, "id")))


async def list_locks(gateway: Gateway, request: Request, name: str) -> Response:
    prefix, after, limit = request.query.get("prefix", ""), request.query.get("after", ""), _limit(request)
    locks = await read_store(gateway, request, lambda store: StoreInternals(store).copy_locks(prefix))
    return _list_by_name("locks", map(_describe_lock, locks.values(after + "\0")), limit)


def _describe_lock(lock: Summary) -> dict[str, Any]:
    def describe(requesters: tuple[Requester, ...]) -> list[dict[str, Any]]:
        return [{"session": session_as_json(id), **_text("note", note)} for id, note in requesters]

    return {
        "name": lock.name,
        "slots": lock.slots,
        "held": lock.size.in_progress,
        "waiting": lock.waiting,
        "holders": describe(lock.holders),
        "waiters": describe(lock.waiters),
    }


async def _apply(gateway: Gateway, request: Request, command: bytes) -> Response:
    require_store(gateway)
    number = await await_result(gateway.apply_to_store(command, request.timeout), request)
    return Response(200, b"%d\n" % number, {"content-type": "text/plain"})


def _list_by_name(field: str, rows: Iterator[dict[str, Any]], limit: int | None) -> Response:
    if limit is None:
        return _stream(field, rows)
    page = [*islice(rows, limit + 1)]
    return _page(field, page[:limit], "name", len(page) > limit)


def _stream(field: str, rows: Iterator[dict[str, Any]]) -> Response:
    return Response(200, b"", {"content-type": "application/json"}, paced(joined(json_list(field, rows))))


def _page(field: str, rows: list[dict[str, Any]], cursor: str, has_more: bool) -> Response:
    return json_response(200, {field: rows, "after": rows[-1][cursor]} if has_more else {field: rows})


def _limit(request: Request) -> int | None:
    """Return the number of rows in a page, or None if the caller wants all rows in one response."""
    return None if request.query.get("limit") == "all" else request.number("limit", 1000, 1, 10_000)


def _optional(request: Request, name: str) -> int | None:
    return request.number(name, 0, 1, commands.LARGEST_NUMBER) or None


def _text(field: str, data: bytes) -> dict[str, str]:
    """Return ``data`` as a JSON field: as text, or as base64 if it is not valid UTF-8."""
    try:
        return {field: data.decode()}
    except UnicodeDecodeError:
        return {f"{field}_base64": b64encode(data).decode()}
