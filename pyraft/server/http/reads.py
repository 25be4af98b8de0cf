"""Read from the state machine, retrying if its state was replaced after the read index was confirmed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextvars import copy_context
from math import inf
from typing import Any, TypeVar

from ...errors import ReadTimeoutError
from ...status import RaftState
from ...store import Store
from ...store.calls import QUERY_ABANDONED
from ..gateway.gateway import Gateway
from ..gateway.reads import NO_STORE
from ..gateway.sessions import EncodedResults
from .messages import HttpError, Request

T = TypeVar("T")

_BATCH_SECONDS = 0.5
"""The time after which a batch with queries starts no further read. The client requests the others again."""


def require_store(gateway: Gateway) -> Store:
    """Return the key-value store, or raise ``HttpError`` if the server runs another state machine."""
    if gateway.store is None:
        raise HttpError(501, NO_STORE)
    return gateway.store


async def read_store(gateway: Gateway, request: Request, read: Callable[[Store], T]) -> T:
    """Call ``read`` on the key-value store once it is as recent as the request's ``max_age`` requires."""
    store = require_store(gateway)

    async def read_now() -> T:
        return read(store)

    return await read_fresh(gateway, request, read_now, request.seconds("max_age", 0.0, inf))


async def run_queries(
    gateway: Gateway, request: Request, reads: list[Any], seconds: float | None
) -> EncodedResults:
    """Run the first of ``reads`` on another thread, and as many more as fit in a short time.

    Raises:
        ReadTimeoutError: If ``seconds`` pass, the client disconnects or the server stops. The query is then
            told to stop through ``QUERY_ABANDONED``.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + min(_BATCH_SECONDS, request.timeout / 2)
    abandoned: Future[None] = Future()

    def in_time() -> Iterator[Any]:
        for read in reads:
            yield read
            if loop.time() >= end:
                return

    context = copy_context()
    context.run(QUERY_ABANDONED.set, abandoned)
    results = loop.run_in_executor(None, context.run, gateway.answer_reads, in_time())
    disconnected: asyncio.Future[Any] = loop.create_task(request.wait_for_disconnect())
    try:
        await asyncio.wait([results, disconnected], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
    finally:
        disconnected.cancel()
        results.cancel()
        abandoned.set_result(None)
    if results.cancelled():
        raise ReadTimeoutError("the query did not finish in time; make it faster, or raise the timeout")
    # A server that stops closes an on-disk state, and the resulting error is not the query's result.
    if results.exception() is None and gateway.raft.state is RaftState.SHUTDOWN:
        raise ReadTimeoutError("this member stopped during the query; retry on another member")
    return results.result()


async def read_fresh(
    gateway: Gateway, request: Request, read: Callable[[], Awaitable[T]], max_age: float, seen: int = 0
) -> T:
    """Wait for ``Gateway.refresh``, and then call ``read`` and return its result.

    Between the two steps, the state machine may be restored from a backup that is never committed. Both steps
    are repeated if the state was replaced. Requests that arrived together share the first refresh.

    Raises:
        ReadTimeoutError: If the refresh times out, or the state keeps being replaced until the timeout.
    """
    now = asyncio.get_running_loop().time
    timeout = request.timeout
    deadline = now() + timeout
    arguments = max_age, timeout, seen if max_age else 0  # A new read index covers what any client has seen.
    shared = request.shared_reads
    if arguments not in shared:
        shared[arguments] = gateway.epoch, gateway.refresh(max_age, timeout, seen)
    epoch, refreshed = shared[arguments]
    while True:
        await refreshed
        result = await read()
        if gateway.epoch == epoch:
            return result
        timeout = deadline - now()
        if timeout <= 0:
            raise ReadTimeoutError(
                "a snapshot or a backup replaced the state during the read; retry the request"
            )
        epoch, refreshed = gateway.epoch, gateway.refresh(max_age, timeout, seen)
