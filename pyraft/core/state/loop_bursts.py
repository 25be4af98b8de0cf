"""The hint that an event loop is still submitting commands, so that they can share a batch.

A web service submits one command from each handler, and releases the GIL in between. Without this hint, the first
handler of a loop iteration would start a batch, whose work would then interrupt all the others. The commands of one
iteration are a *burst*. ``Raft.apply`` reports each command to ``on_command``. The thread that writes or forwards the
next batch calls ``try_wait``, and waits until the burst is *released* or its time is up.

Commands are queued regardless, and every wait ends by the clock, so nothing depends on a loop running again. Any
thread may use these classes without a lock: a race can only end a wait early, or leave it to the clock.
"""

from collections.abc import Callable
from math import inf
from weakref import ref
lazy from asyncio import AbstractEventLoop

from ...config import Config
from ...runtime.threads import Runtime, ThreadRuntime, running_loop

_MAX_WAIT = 0.02
"""The seconds after the first command of a burst for which a batch may wait."""
_WAIT_PER_COMMAND = 0.001
"""The seconds of waiting that one command justifies. A slower loop is blocked, or busy with other work."""
SHORT_TIMEOUT = 10 * _MAX_WAIT
"""No batch waits while a forwarded command with a shorter timeout may be pending."""
_MAX_COMMANDS = 128
"""A larger batch saves little more, and a coroutine that submits thousands must overlap with their replication."""
_MAX_AGE = 0.25
"""The seconds after which a burst no longer predicts the size of the next one."""
_EXTRA_ITERATIONS = 4
"""A web server takes up to this many iterations from one response to the handler of that client's next request."""


class Burst:
    """The commands that an event loop submits in one iteration, or in a few if the previous burst was larger.

    Attributes:
        loop: A weak reference to the loop, which may be closed before the burst ends.
        has_ended: Whether the loop has reached the end of the burst. The wait for it may be over earlier.
    """

    def __init__(self, loop: AbstractEventLoop, now: float, previous: Burst | None) -> None:
        self.loop = ref(loop)
        self.has_ended = False
        self.count: int = 0
        self.size = 0
        self._started_at: float = now
        self._previous_count = previous.count if previous and now < previous._started_at + _MAX_AGE else 0
        self._is_released = False
        self._wakers: list[Callable[[], None]] = []
        loop.call_soon(self._after_iteration, loop, _EXTRA_ITERATIONS)

    def is_running(self) -> bool:
        """Return whether the loop is still inside this burst, even if it is blocked."""
        return not self.has_ended and (loop := self.loop()) is not None and loop.is_running()

    def wait_until(self) -> float:
        """Return the time until which a batch should wait. Further commands can postpone it."""
        expected = max(self.count, self._previous_count)
        if self._is_released or expected <= 1:  # A lone command would only lose time.
            return -inf
        return self._started_at + min(expected * _WAIT_PER_COMMAND, _MAX_WAIT)

    def add_waker(self, wake: Callable[[], None]) -> None:
        """Make ``release`` call ``wake``. Check ``wait_until`` afterward, in case the release came first."""
        self._wakers.append(wake)

    def release(self) -> None:
        """Let no batch wait for the rest of this burst."""
        self._is_released = True
        wakers, self._wakers = self._wakers, []
        for wake in wakers:
            wake()

    def _after_iteration(self, loop: AbstractEventLoop, remaining: int) -> None:
        # If the previous burst was larger, wait for the rest of its clients. Otherwise they would split into two
        # groups, whose smaller batches alternate forever.
        if remaining and self.count < self._previous_count:
            loop.call_soon(self._after_iteration, loop, remaining - 1)
        else:
            self.has_ended = True
            self.release()


class LoopBursts:
    """One server's latest burst. A batch waits for it only while its loop is the only caller.

    Attributes:
        is_decided: Whether the next batch is known not to wait. Until it starts, callers may skip ``on_command``,
            which would cost a fast producer up to a tenth of its rate. Read-only.
    """

    def __init__(self, runtime: Runtime, config: Config) -> None:
        self._runtime = runtime
        # A simulation must not depend on whether a loop is running, as one is in a notebook.
        self._running_loop = running_loop if isinstance(runtime, ThreadRuntime) else lambda: None
        # A loop cannot wait for space in a queue, so the collected commands must stay far below the limits.
        self._max_count = min(_MAX_COMMANDS, config.max_append_entries, config.max_proposals // 4)
        self._max_bytes = min(config.max_append_bytes, config.max_proposal_bytes) // 4
        self._burst: Burst | None = None
        self._suspended_until = -inf
        self.is_decided = False

    def on_command(self, size: int) -> None:
        """Record that the current thread is about to queue a command of ``size`` bytes."""
        loop, burst = self._running_loop(), self._burst
        if loop is None:
            self.is_decided = True
            if burst is not None:
                self.suspend(_MAX_WAIT)
            return
        if burst is not None and burst.loop() is not loop:
            self.suspend(_MAX_WAIT)
            if burst.is_running():
                return  # Otherwise a blocked loop would keep starting bursts, and accumulate their callbacks.
            burst = None
        if burst is None or burst.has_ended:
            burst = self._burst = Burst(loop, self._runtime.now(), burst)
        burst.count += 1
        burst.size += size
        self.is_decided = is_full = burst.count >= self._max_count or burst.size >= self._max_bytes
        if is_full:
            burst.release()

    def try_wait(self, wake: Callable[[], None]) -> Burst | None:
        """Return the burst for which the next batch should wait, if any. Its release calls ``wake``."""
        burst, self.is_decided = self._burst, False
        if burst is None or not self._suspended_until <= self._runtime.now() < burst.wait_until():
            return None
        burst.add_waker(wake)
        return burst

    def suspend(self, seconds: float) -> None:
        """End the current wait, and start no other for ``seconds``."""
        self._suspended_until = max(self._suspended_until, self._runtime.now() + seconds)
        if self._burst is not None:
            self._burst.release()
