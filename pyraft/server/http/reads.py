"""Read from the state machine, retrying if its state was replaced after the read index was confirmed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ...errors import ReadTimeoutError
from ..gateway.gateway import Gateway

T = TypeVar("T")


async def read_fresh(
    gateway: Gateway, read: Callable[[], Awaitable[T]], max_age: float, timeout: float, seen: int = 0
) -> T:
    """Wait for ``Gateway.refresh``, and then call ``read`` and return its result.

    Between the two steps, the state machine may be restored from a backup that is never committed. Both steps
    are repeated if the state was replaced.

    Raises:
        ReadTimeoutError: If the refresh times out, or the state keeps being replaced for ``timeout`` seconds.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + timeout
    while True:
        epoch = gateway.epoch
        await gateway.refresh(max_age, timeout, seen)
        result = await read()
        if gateway.epoch == epoch:
            return result
        timeout = deadline - now()
        if timeout <= 0:
            raise ReadTimeoutError(
                "a snapshot or a backup replaced the state during the read; retry the request"
            )
