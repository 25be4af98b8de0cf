"""Chain futures with callbacks, because the gateway must not block."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from ...errors import RaftError
from ...futures import RaftFuture


def when_all_done(futures: Sequence[RaftFuture[Any]], callback: Callable[[], None]) -> None:
    """Call ``callback`` once all futures are done.

    The last future is checked first, because it nearly always finishes last.
    """

    def check(_: Any = None) -> None:
        for future in reversed(futures):
            if not future.done():
                future.add_done_callback(check)
                return
        callback()

    check()


def start_after(
    futures: Sequence[RaftFuture[Any]], start: Callable[[], RaftFuture[Any]], outcome: RaftFuture[Any]
) -> None:
    """Call ``start`` once all futures have succeeded or failed, and copy its result or error to ``outcome``."""

    def finish(done: Any) -> None:
        error = done.exception()
        outcome.try_set_exception(error) if error else outcome.try_set_result(done.result())

    def run() -> None:
        try:
            start().add_done_callback(finish)
        except RaftError as error:  # An exception raised in a callback would not reach the caller.
            outcome.try_set_exception(error)

    when_all_done(futures, run)
