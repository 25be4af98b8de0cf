"""Reads a list of keys or of dead letters as it was at one log index, whatever its size."""

from collections.abc import Callable
from typing import Any

from ..context import ClientContext
from ..futures import ClientFuture

_PAGE_ROWS = 1000


def read_listing[T](
    context: ClientContext,
    future: ClientFuture[list[T]],
    page_after: Callable[[T | None, int], list[Any]],
    decode: Callable[[Any], T],
    limit: int,
    max_age: float,
    deadline: float,
) -> None:
    """Complete ``future`` with up to ``limit`` decoded rows.

    Most lists fit in a page, which shares a request with other reads. A longer list is requested again in one
    response, because a second page would show a later state.

    Args:
        page_after: Returns the read of a number of rows, which follow the given row or start the list.
    """
    rows: list[T] = []

    def on_first_page(page: Any) -> None:
        if page[1] and len(page[0]) < limit:
            read_rest()
        else:
            on_rows(page)

    def read_rest() -> None:
        count = limit - len(rows)
        read = [*page_after(rows[-1] if rows else None, min(count, _PAGE_ROWS)), "all", count]
        context.read(read, max_age, future.chain_callback(on_rows), deadline)

    def on_rows(page: Any) -> None:
        rows.extend(map(decode, page[0]))
        if page[1] and len(rows) < limit:  # A member of the previous release ignores "all", and sends a page.
            read_rest()
        else:
            future.finish(rows)

    first_page = page_after(None, min(limit, _PAGE_ROWS))
    context.read(first_page, max_age, future.chain_callback(on_first_page), deadline)
    context.register_operation(future)
