"""Requeue failed queue items once their backoff delay has passed.

From an item's second failure on, the state machine withholds the item from consumers. The state machine has no
clock, so the leader times the delay and then proposes a command that requeues the item. A new leader restarts
every timer.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from heapq import heappop, heappush

from ...errors import RaftError
from ...futures import RaftFuture
from ...raft import Raft
from ...runtime import Runtime
from ...store import Store, commands
from ...store.semaphores import FIRST_DELAYED_ATTEMPT
from ...store.store import StoreCursor

_FIRST_DELAY, _MAX_DELAY = 0.5, 30.0
_MAX_PER_TICK = 200
"""The maximum number of items requeued in one tick, so that a burst of failures does not crowd out clients."""


def backoff_seconds(attempt: int) -> float:
    """Return the delay in seconds before delivery attempt number ``attempt``."""
    return min(_FIRST_DELAY * 2.0 ** min(attempt - FIRST_DELAYED_ATTEMPT, 32), _MAX_DELAY)


class QueueBackoff:
    """The timers of the items that are backing off. Only the session expiry thread calls ``tick``."""

    def __init__(self, raft: Raft, store: Store, runtime: Runtime) -> None:
        self._raft = raft
        self._store = store
        self._runtime = runtime
        self._term = 0
        self._cursor = StoreCursor()
        self._timers: list[tuple[float, str, int]] = []  # A heap of (due time, queue name, position).
        # The items whose proposal failed and is retried in the next tick. Any thread may append.
        self._failed: deque[tuple[str, int]] = deque()

    def tick(self) -> None:
        """Start a timer for each newly delayed item, and propose to requeue the items that are due.

        A repeated or late proposal has no effect, because an item gets a new position when it is requeued.
        """
        now, term = self._runtime.now(), self._raft.term
        if term != self._term:
            self._term, self._cursor, self._timers = term, StoreCursor(), []
        delayed, self._cursor = self._store._new_delayed_items(self._cursor)
        for name, item in delayed:
            heappush(self._timers, (now + backoff_seconds(item.attempt), name, item.position))
        while self._failed:
            heappush(self._timers, (now, *self._failed.popleft()))
        for _ in range(_MAX_PER_TICK):
            if not self._timers or self._timers[0][0] > now:
                return
            _, name, position = heappop(self._timers)
            try:
                future = self._raft.apply(commands.release(name, position), 0)
            except RaftError:  # The server is shut down.
                return
            future.add_done_callback(partial(self._on_proposal_done, name, position))

    def _on_proposal_done(self, name: str, position: int, future: RaftFuture[object]) -> None:
        if future.exception() is not None:
            self._failed.append((name, position))
