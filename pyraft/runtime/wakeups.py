"""Chained wakeups, which avoid a thundering herd: each thread that wakes up wakes the next one.

One batch of commits can complete the futures of hundreds of threads. If they all woke at once, pyraft's own
threads would have to queue behind them for the GIL. With 4,096 callers, that delay is long enough for the
leader to lose leadership. A chain therefore has a fixed number of lanes, each of which lets one thread wake
up at a time.

The implementation takes no locks. Every deciding step is a single operation that is atomic under the GIL, and
each thread publishes its own change before it checks for the other thread's.

An asynchronous exception in ``WakeupChain.wake_next`` can lose a lane and the next thread's wakeup. For that
reason the main thread, which runs signal handlers and receives KeyboardInterrupt, never joins a chain. Lost
lanes are also recovered: a pyraft thread calls ``WakeupChain.poll`` periodically, and each ``CallerSignal``
occasionally checks for itself.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

WIDTH = 64
"""The default number of lanes, which is the number of woken threads that may wait for the GIL at once.

Too few lanes leave the interpreter idle while a thread wakes up: with 256 callers, 8 lanes gave 7% less
throughput than no limit. More lanes make pyraft's own threads wait longer.
"""

_WIDE_WAKEUPS = 2_000  # The number of wakeups for which ``hurry`` keeps a chain widened.
_STALL_TIMEOUT = 0.25  # The seconds without progress after which ``poll`` resets the lanes.


class ChainWaiter(Protocol):
    """A thread that waits to be woken."""

    def wake(self) -> bool:
        """Wake the thread if it is still waiting, and return whether it was.

        If this returns True, the woken thread calls ``wake_next``.
        """


class WakeupChain:
    """A FIFO queue of threads to wake, a few at a time. Any thread may call its methods, and none blocks.

    Attributes:
        moved: The approximate number of waiters that have left the queue.
    """

    __slots__ = (
        "_free",
        "_last_progress_at",
        "_moved_at_poll",
        "_narrow_at",
        "_on_empty",
        "_usual_width",
        "_waiters",
        "_width",
        "moved",
    )

    def __init__(self, width: int = WIDTH) -> None:
        """Create a chain with ``width`` lanes. ``hurry`` temporarily raises that number to ``WIDTH``."""
        self._waiters: deque[ChainWaiter] = deque()
        self._usual_width = self._width = width
        self._free: deque[None] = deque([None] * width)  # One item for each free lane.
        self._narrow_at = 0.0  # the value of ``moved`` at which the usual width is restored
        self._on_empty: deque[Callable[[], None]] = deque(maxlen=1)
        self._moved_at_poll = 0
        self._last_progress_at = 0.0
        self.moved = 0

    def wake(self, waiter: ChainWaiter) -> None:
        """Wake a waiter now if a lane is free, or else after the waiters that are ahead of it."""
        # Append before trying to take a lane, because a thread that frees a lane checks the queue afterward.
        self._waiters.append(waiter)
        if self._free and self._take_lane():  # Most callers of a batch find no free lane.
            self.wake_next()

    def wake_next(self) -> None:
        """Pass the current lane to the next waiter, or free it. Every woken thread calls this once."""
        while True:
            while self._waiters:
                try:
                    waiter = self._waiters.popleft()
                except IndexError:  # another lane has taken the last one
                    break
                self.moved += 1
                if waiter.wake():
                    return
            if len(self._free) < self._width:  # ``reset_lanes`` may have created surplus lanes
                self._free.append(None)
            if not self._waiters:
                self._handle_empty()
                return
            if not self._take_lane():
                return

    def call_when_empty(self, call: Callable[[], None]) -> bool:
        """Schedule ``call`` to run once the queue is empty, replacing any earlier callback.

        The callback runs on the woken thread that finds the queue empty, which is the last thread if there is
        only one lane. It may never run if a lane is lost.

        Returns:
            False if waiting is not worthwhile, because no thread is being woken or the chain was widened by
            ``hurry``. In that case, ``call`` is not run.
        """
        if self._width > self._usual_width or not self._is_busy():
            return False
        # Append before checking the lanes, because a thread that frees a lane then checks for a callback.
        self._on_empty.append(call)
        if self._is_busy():
            return True
        try:
            self._on_empty.pop()
        except IndexError:
            return True  # the last thread has taken the callback in the meantime and runs it
        return False

    def hurry(self) -> None:
        """Temporarily wake more threads at a time, because the queue is draining slowly."""
        self._widen(self.moved + _WIDE_WAKEUPS)

    def widen_permanently(self) -> None:
        """Wake ``WIDTH`` threads at a time from now on, because the thread that calls ``poll`` is exiting."""
        self._widen(float("inf"))

    def poll(self, now: float) -> None:
        """Reset the lanes if the chain has made no progress for a while. One thread calls this periodically."""
        if self.moved != self._moved_at_poll or not self._is_busy():
            self._moved_at_poll, self._last_progress_at = self.moved, now
        elif now - self._last_progress_at >= _STALL_TIMEOUT:
            self._last_progress_at = now
            self.reset_lanes()

    def reset_lanes(self) -> None:
        """Free all lanes, including those held by stalled or dead threads, and resume waking."""
        for _ in range(self._width - len(self._free)):
            self._free.append(None)
        for _ in range(self._width):
            if self._take_lane():
                self.wake_next()

    def _widen(self, narrow_at: float) -> None:
        self._narrow_at = narrow_at
        self._width = WIDTH
        self.reset_lanes()

    def _is_busy(self) -> bool:
        return bool(self._waiters) or len(self._free) < self._width

    def _handle_empty(self) -> None:
        if self.moved >= self._narrow_at:
            self._width = self._usual_width
        if not self._on_empty:
            return
        try:
            call = self._on_empty.popleft()
        except IndexError:
            return
        call()

    def _take_lane(self) -> bool:
        try:
            self._free.pop()
        except IndexError:
            return False
        return True
