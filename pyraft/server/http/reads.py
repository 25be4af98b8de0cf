"""Read from the state machine, retrying if its state was replaced after the read index was confirmed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import TypeVar

from ...errors import ReadTimeoutError
from ...store import Store
from ..gateway.gateway import Gateway
from ..gateway.reads import NO_STORE
from .messages import HttpError, Request

T = TypeVar("T")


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
