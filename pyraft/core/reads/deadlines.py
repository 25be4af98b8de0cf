"""Timeouts for futures that wait for the state machine.

The FSM thread cannot enforce them, because it may be blocked in the application's code. The read thread (reader.py)
never blocks, so it keeps the deadlines and fails each future whose time is up.
"""

from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heappush
from math import inf
from typing import Any

from ...futures import RaftFuture


class Deadline:
    """When a future fails. ``future`` becomes None once it is done, so that the heap does not keep its result."""

    __slots__ = ("at", "future", "make_error")

    def __init__(self, future: RaftFuture[Any], at: float, make_error: Callable[[], Exception]) -> None:
        self.at = at
        self.future: RaftFuture[Any] | None = future
        self.make_error = make_error
        future.add_waker(self._release)

    def _release(self) -> None:
        self.future = None

    def __lt__(self, other: Deadline) -> bool:
        return self.at < other.at


class Deadlines:
    """A heap of deadlines.

    Attributes:
        next_at: The earliest deadline, or infinity.
    """

    def __init__(self) -> None:
        self.next_at = inf
        self._heap: list[Deadline] = []
        self._prune_at = 0  # The size of the heap beyond which the deadlines of done futures are removed.

    def add(self, deadline: Deadline) -> None:
        if len(self._heap) > self._prune_at:
            self._heap = [each for each in self._heap if each.future is not None]
            self._prune_at = 2 * len(self._heap) + 64
            heapify(self._heap)
        heappush(self._heap, deadline)
        self.next_at = self._heap[0].at

    def pop_due(self, now: float) -> Iterator[tuple[RaftFuture[Any], Callable[[], Exception]]]:
        """Remove the deadlines up to ``now``, and yield each future that is still pending with its error."""
        while self._heap and self._heap[0].at <= now:
            deadline = heappop(self._heap)
            if (future := deadline.future) is not None:
                yield future, deadline.make_error
        self.next_at = self._heap[0].at if self._heap else inf
