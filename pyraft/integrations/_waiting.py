"""Blocking waits for adapters whose host interface is synchronous."""

from concurrent.futures import wait
from typing import cast

from ..futures import RaftFuture
lazy from ..client.recipes.grants import AcquireFuture, Hold


def result_of[T](future: RaftFuture[T]) -> T:
    """Wait for a client's future and return its result, even on the thread of an event loop.

    ``result`` refuses to block a loop, but ``AsyncIOScheduler`` calls its job stores there. The wait cannot
    deadlock, because the client's own threads complete the future.
    """
    wait([future])
    return future.result()


def withdraw(request: RaftFuture[Hold]) -> None:
    """Leave a lock's wait queue now, or release the lock if it has been granted."""
    cast("AcquireFuture[Hold]", request).abandon()
