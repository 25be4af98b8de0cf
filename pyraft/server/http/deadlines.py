"""One timer for the timeouts of all requests that wait for a command on an event loop.

Nearly every wait ends long before its timeout, so a timer for each would be created only to be canceled.
"""

import asyncio
import types
from collections.abc import Generator
from contextvars import Context
from math import inf
from typing import Any

from ...futures import RaftFuture
from ...runtime.waiters import LoopWaiter

_RESOLUTION_SECONDS = 0.05
"""Minimum time between two scans of the waiters, which bounds the cost when many of them time out."""


class _Deadlines:
    """The waiters of one event loop, each with the loop time at which it is woken."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.waiters: dict[LoopWaiter, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._next_scan = inf

    def add(self, waiter: LoopWaiter, seconds: float) -> None:
        deadline = self.waiters[waiter] = self._loop.time() + seconds
        if deadline < self._next_scan:
            self._scan_at(deadline)

    def _scan_at(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # The empty context keeps the timer from holding on to the current request's context variables.
        self._next_scan, self._timer = when, self._loop.call_at(when, self._scan, context=Context())

    def _scan(self) -> None:
        now = self._loop.time()
        self._next_scan, self._timer = inf, None
        for waiter, deadline in self.waiters.items():
            if deadline <= now:
                waiter.wake_soon()
        earliest = min((deadline for deadline in self.waiters.values() if deadline > now), default=None)
        if earliest is not None:
            self._scan_at(max(earliest, now + _RESOLUTION_SECONDS))


_by_loop: dict[asyncio.AbstractEventLoop, _Deadlines] = {}


def _new_deadlines(loop: asyncio.AbstractEventLoop) -> _Deadlines:
    # Weak keys would not release a closed loop, because its timer refers to it.
    for other in [*_by_loop]:
        if other.is_closed():
            _by_loop.pop(other, None)
    return _by_loop.setdefault(loop, _Deadlines(loop))


@types.coroutine
def wait_for[T](future: RaftFuture[T], seconds: float) -> Generator[Any, None, T]:
    """Wait for ``future`` and return its result. Unlike ``asyncio.wait_for``, this needs no current task.

    Raises:
        TimeoutError: If the future is not done after ``seconds``.
    """
    waiting = future.__await__()
    waiter = next(waiting, None)  # The ``LoopWaiter`` that the future will wake, or None if it is done.
    if waiter is not None:
        loop = waiter.get_loop()
        deadlines = _by_loop.get(loop) or _new_deadlines(loop)
        deadlines.add(waiter, seconds)
        try:
            yield waiter
        finally:
            del deadlines.waiters[waiter]
            waiting.close()
        if not future.done():
            raise TimeoutError
    return future.result()
