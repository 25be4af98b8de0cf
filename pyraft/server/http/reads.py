"""A look at the state machine that counts only if its state is still the one that was confirmed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...errors import ReadTimeoutError
from ..gateway.gateway import Gateway

T = TypeVar("T")


async def read_fresh(
    gateway: Gateway, look: Callable[[], Awaitable[T]], max_age: float, timeout: float, seen: int = 0
) -> T:
    """What ``look`` finds after ``Gateway.refresh``.

    In between the state machine may be given a backup that is never committed; then both are done again.

    Raises:
        ReadTimeoutError: also if that went on for ``timeout`` seconds.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + timeout
    while True:
        epoch = gateway.epoch
        await gateway.refresh(max_age, timeout, seen)
        found = await look()
        if gateway.epoch == epoch:
            return found
        timeout = deadline - now()
        if timeout <= 0:
            raise ReadTimeoutError("a snapshot or a backup replaced the state while it was read: ask again")
