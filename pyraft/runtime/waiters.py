"""Let callers' threads and coroutines wait until something that a pyraft thread publishes has come true.

Wakes coroutines that wait for something that a thread does.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from ..errors import WouldDeadlockError
from .threads import Runtime

if TYPE_CHECKING:
    import asyncio
    from contextvars import Context


class _Waiter(Protocol):
    def set(self) -> None:
        """There is news.  On the publisher's thread: it never blocks."""


class Waiters:
    """Threads that wait for news of one thing.  Costs its publisher a look at an empty list."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.signals: list[_Waiter] = []  # of those who wait; empty = nobody to notify

    def notify(self) -> None:
        """There is news: everybody who waits looks again.  Call it after publishing."""
        # Oldest first, and only those who wait now: one who looks and waits again must not
        # keep the publisher here.
        for _ in range(len(self.signals)):
            try:
                self.signals.pop(0).set()
            except IndexError:
                return  # another thread notified as well

    def wait_until(self, holds: Callable[[], bool], timeout: float | None) -> bool:
        """Block until ``holds()``, at most ``timeout`` seconds; return whether it does.

        Raises:
            ConfigError: ``timeout`` is no number of seconds.
            WouldDeadlockError: called on a pyraft thread or where an asyncio loop runs.
        """
        deadline = self._runtime.deadline(timeout)
        while not holds():
            reason = self._runtime.must_not_wait()
            if reason is not None:
                raise WouldDeadlockError(
                    f"waiting here could block what is waited for, because {reason}: use another thread"
                )
            signal = self._runtime.signal()
            self.signals.append(signal)
            if holds():  # it came true between the look and the append
                return True
            left = None if deadline is None else deadline - self._runtime.now()
            if (left is not None and left <= 0) or not signal.wait(left):
                self._forget(signal)
                return holds()
        return True

    async def until(self, holds: Callable[[], bool], timeout: float | None) -> bool:
        """As ``wait_until``, in a coroutine: its loop goes on meanwhile."""
        import asyncio

        loop = asyncio.get_running_loop()
        deadline = None if timeout is None else loop.time() + timeout
        while not holds():
            news = _LoopNews(loop)
            self.signals.append(news)
            try:
                if holds():  # as above
                    return True
                async with asyncio.timeout_at(deadline):
                    await news.came
            except TimeoutError:
                return holds()
            finally:
                self._forget(news)
        return True

    def _forget(self, signal: _Waiter) -> None:
        try:
            self.signals.remove(signal)
        except ValueError:
            pass


class _LoopNews:
    """Wakes one coroutine."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.came: asyncio.Future[None] = loop.create_future()

    def set(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._wake)
        except RuntimeError:
            pass  # the loop was closed meanwhile, and whoever waited with it

    def _wake(self) -> None:
        if not self.came.done():  # the wait may have been cancelled
            self.came.set_result(None)


class Nap:
    """What a task waits for: a future as asyncio expects one, which runs its task at once when it is woken.

    One of asyncio's own goes through the loop again for each task.  It is used once, by one task, and but for ``end``
    in its loop's thread only.
    """

    __slots__ = (
        "_alarm",
        "_asyncio_future_blocking",
        "_callback",
        "_context",
        "_error",
        "_is_over",
        "_loop",
    )
    _context: Context

    def __init__(self, loop: asyncio.AbstractEventLoop, alarm: Alarm) -> None:
        self._loop = loop
        self._alarm = alarm
        self._asyncio_future_blocking = True  # the mark of a future; a task that waits for it takes it off
        self._callback: Callable[[Nap], object] | None = None
        self._error: BaseException | None = None
        self._is_over = False

    def end(self) -> None:
        """Let the task go on soon.  Any thread."""
        self._alarm.ring(self)

    def wake(self) -> None:
        """Run the task until it waits again, unless it was cancelled meanwhile."""
        if not self._is_over:
            self._is_over = True
            if self._callback is not None:
                self._context.run(self._callback, self)

    # -- what a task asks of it --------------------------------------------------------------

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def add_done_callback(self, callback: Callable[[Nap], object], *, context: Context) -> None:
        self._callback, self._context = callback, context

    def cancel(self, msg: Any = None) -> bool:
        """Let the task go on with a CancelledError; return False if it is awake already."""
        if self._is_over:
            return False
        from asyncio import CancelledError  # late, for programs without coroutines

        self._is_over = True
        self._error = CancelledError() if msg is None else CancelledError(msg)
        if self._callback is not None:
            self._loop.call_soon(self._callback, self, context=self._context)
        return True

    def result(self) -> None:
        if self._error is not None:
            raise self._error


class Alarm:
    """Wakes the coroutines of one loop: with one call into it for all that are done by then.

    A call costs a system call and the interpreter's lock, and a batch finishes many futures.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = weakref.ref(loop)  # the loop is the key under which this is kept
        self._done: deque[Nap] = deque()
        self._is_coming = False  # a call that will look at everything that is there by then

    def ring(self, nap: Nap) -> None:
        """Any thread."""
        self._done.append(nap)  # first: whoever clears the mark looks after that
        if self._is_coming:
            return
        self._is_coming = True
        try:
            loop = self.loop()
            if loop is not None:
                loop.call_soon_threadsafe(self._wake_all)
        except RuntimeError:  # the loop was closed meanwhile, and whoever waited with it
            self._is_coming = False  # first: what comes from here on finds that out, and is dropped, too
            self._done.clear()  # they refer to the loop, which would be kept for ever
        except BaseException:  # a KeyboardInterrupt: with the mark left, nobody would be woken any more
            self._is_coming = False
            raise

    def _wake_all(self) -> None:
        """In the loop."""
        self._is_coming = False  # first: what comes from here on calls again
        left = len(self._done)
        try:
            while left:
                left -= 1
                self._done.popleft().wake()
        finally:
            if left:  # a KeyboardInterrupt in a task ends the loop, which may be run again
                self._wake_rest()

    def _wake_rest(self) -> None:
        loop = self.loop()
        if loop is not None:
            self._is_coming = True
            loop.call_soon(self._wake_all)


_alarms: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Alarm] = weakref.WeakKeyDictionary()
_latest: Alarm | None = None  # nearly always there is one loop, and the dictionary costs a microsecond
_running_loop: Callable[[], asyncio.AbstractEventLoop] | None = None  # asyncio's own, once somebody needs it


def nap() -> Nap:
    """For the task that is running here.

    Raises:
        RuntimeError: no loop is running here.
    """
    global _running_loop
    if _running_loop is None:
        import asyncio  # late, for programs without coroutines

        _running_loop = asyncio.get_running_loop
    loop = _running_loop()
    alarm = _latest
    if alarm is None or alarm.loop() is not loop:
        alarm = alarm_of(loop)
    return Nap(loop, alarm)


def alarm_of(loop: asyncio.AbstractEventLoop) -> Alarm:
    """The one that all who wait in ``loop`` share."""
    global _latest
    alarm = _alarms.get(loop)
    if alarm is None:
        alarm = _alarms[loop] = Alarm(loop)
    _latest = alarm
    return alarm
