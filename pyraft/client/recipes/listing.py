"""The reads behind ``Client.list`` and ``Queue.dead_letters``, which return the rows at one log index."""

from collections.abc import Callable
from typing import Any

from ..context import ClientContext
from ..futures import ClientFuture

_PAGE_ROWS = 1000


def read_listing[T](
    context: ClientContext,
    future: ClientFuture[list[T]],
    read_of: Callable[[int], list[Any]],
    decode: Callable[[Any], T],
    limit: int,
    max_age: float,
    deadline: float,
) -> None:
    """Complete ``future`` with up to ``limit`` decoded rows.

    Most lists fit in a page, which shares a request with other reads. A longer list is requested again in one
    response, because a second page would show a later state.

    Args:
        read_of: Given a number of rows, returns the read of such a page. Its result is ``[rows, has_more]``.
    """
    first_page = read_of(min(limit, _PAGE_ROWS))

    def on_first_page(page: Any) -> None:
        if page[1] and len(page[0]) < limit:
            context.read([*first_page, "all", limit], max_age, future.chain_callback(on_rows), deadline)
        else:
            on_rows(page)

    def on_rows(page: Any) -> None:
        future.finish([*map(decode, page[0])])

    context.read(first_page, max_age, future.chain_callback(on_first_page), deadline)
    context.register_operation(future)
