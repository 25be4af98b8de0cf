"""The simulated ``Runtime``: clocks, signals, inboxes and locks driven by the scheduler.

Every operation on a ``SimRuntime``, a simulated store or the simulated network is a switch point, where the
scheduler may run another task. See ``scheduler.py`` for how tasks are scheduled.
"""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from math import inf
from random import Random
from typing import Any

from ...runtime.threads import Inbox, Runtime, Signal, Task
from .scheduler import _EPOCH_NS, _EPSILON, Scheduler
from .tasks import Killed, SimTask, SimulationError, TaskGroup, _is_from_live_task

logging.getLogger("pyraft").addFilter(_is_from_live_task)  # a crashed process must not log


class SimClock:
    """A server's clocks, which can deviate from the true virtual time.

    The monotonic clock starts at an arbitrary offset and can run fast or slow. The wall clock can also jump.

    Attributes:
        held_after_read: An optional function that draws the number of seconds a thread is delayed between
            reading the clock and using the value.
    """

    def __init__(self, scheduler: Scheduler, offset: float = 0.0, rate: float = 1.0) -> None:
        self._scheduler = scheduler
        self._base_true = scheduler.time
        self._base_local = offset
        self.rate = rate
        self.wall_offset = 0.0
        self.slept = 0.0  # total seconds missed while suspended
        self.held_after_read: Callable[[], float] | None = None

    def read(self) -> float:
        """Return the current reading of the monotonic clock."""
        return self._base_local + (self._scheduler.time - self._base_true) * self.rate

    def to_true_time(self, local: float) -> float:
        """Return the true virtual time at which the clock will read ``local``."""
        return self._base_true + (local - self._base_local) / self.rate + _EPSILON

    def drift(self, rate: float) -> None:
        """Change the clock's speed from now on."""
        self._base_local, self._base_true = self.read(), self._scheduler.time
        self.rate = rate

    def sleep(self, since: float) -> None:
        """Rewind the clock to the reading ``since``, as if the machine had been suspended since then."""
        missed = max(self.read() - since, 0.0)
        self._base_local -= missed
        self.slept += missed

    def leap(self, seconds: float) -> None:
        """Advance the clock by ``seconds``, as can happen when a virtual machine is migrated."""
        self._base_local += max(seconds, 0.0)


class SimRuntime(Runtime):
    """The runtime of one incarnation of a server. All runtimes in a simulation share one scheduler."""

    def __init__(
        self, scheduler: Scheduler, group: TaskGroup | None = None, clock: SimClock | None = None
    ) -> None:
        self.scheduler = scheduler
        self.group = scheduler.world if group is None else group
        self.clock = SimClock(scheduler) if clock is None else clock
        self.disk_space: Callable[[], tuple[int, int] | None] = lambda: None

    def disk_room(self, directory: str) -> tuple[int, int] | None:
        return self.disk_space()

    def now(self) -> float:
        # Switch before and after the read, because the thread may act on a stale value.
        self.scheduler.switch()
        local = self.clock.read()
        if self.clock.held_after_read is None:
            self.scheduler.switch()
        else:
            self._delay_after_read()
        return local

    def through_sleep(self) -> float:
        self.scheduler.switch()
        seconds = self.clock.read() + self.clock.slept
        self._delay_after_read()
        return seconds

    def measured(self) -> float:
        return self.clock.read()  # only metrics use this value, so no switch point is needed

    def wall_time_ns(self) -> int:
        self.scheduler.switch()
        wall = _EPOCH_NS + int((self.clock.read() + self.clock.wall_offset) * 1e9)
        self._delay_after_read()
        return wall

    def _delay_after_read(self) -> None:
        """Let time pass between reading a clock and using the value."""
        scheduler = self.scheduler
        draw = self.clock.held_after_read
        seconds = draw() if draw is not None and not scheduler.preemption_suspended else 0.0
        if seconds > 0:
            scheduler.delay(seconds)
        else:
            scheduler.switch()

    def random(self, stream: str) -> Random:
        return self.scheduler.fresh_random(stream)

    def spawn(self, name: str, run: Callable[[], None]) -> Task:
        self.enter()
        task = self.scheduler.spawn(name, run, self.group, is_internal=True)
        self.scheduler.switch()
        return task

    def spawn_for_program(self, name: str, run: Callable[[], None]) -> Task:
        self.enter()
        task = self.scheduler.spawn(name, run, self.group)
        self.scheduler.switch()
        return task

    def inbox(self, name: str) -> Inbox:
        return SimInbox(self)

    def signal(self) -> Signal:
        self.scheduler.switch()  # The caller has typically just checked a condition and is about to wait.
        return SimSignal(self)

    def after_callers(self, call: Callable[[], None]) -> bool:
        scheduler = self.scheduler
        draw = scheduler.draw_caller_delay  # set by a fault that makes the application threads slow
        if draw is None or scheduler.preemption_suspended:
            return False
        self.enter()  # the fault may be healed during this switch
        seconds = draw()
        if seconds is None:
            return False
        scheduler.record("waiting for callers", self.group.name, seconds)
        if seconds < inf:
            scheduler.spawn(
                f"user-{self.group.name}-back", partial(self._call_after, seconds, call), self.group
            )
        scheduler.switch()
        return True

    def _call_after(self, seconds: float, call: Callable[[], None]) -> None:
        self.scheduler.sleep(seconds)
        call()

    def lock(self) -> AbstractContextManager[Any]:
        return SimLock(self)

    def must_not_wait(self) -> str | None:
        task = self.scheduler.current
        return f"this is pyraft's own thread {task.name}" if task.is_internal else None

    def on_own_thread(self) -> bool:
        return self.scheduler.current.is_internal

    def sleep(self, seconds: float) -> None:
        """Suspend the current task for ``seconds``, measured by this server's clock."""
        self.enter()
        self.scheduler.sleep(seconds / self.clock.rate)

    def enter(self) -> None:
        """Mark the switch point that precedes an operation on one of this server's objects.

        Raises:
            Killed: If the current task's server has crashed.
            ServerDownError: If this server has crashed and the caller is outside it.
        """
        self.scheduler.switch()
        if self.group.dead:
            self.group.check_alive()


class SimSignal(Signal):
    """A signal that parks the waiting task."""

    __slots__ = ("_is_set", "_runtime", "_waiter")

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime
        self._is_set = False
        self._waiter: SimTask | None = None

    def set(self) -> None:
        self._runtime.scheduler.switch()
        self.set_without_switch()
        self._runtime.scheduler.switch()

    def set_without_switch(self) -> None:
        """Set the signal without a switch point, for callbacks that run between steps."""
        if not self._is_set:
            self._is_set = True
            if self._waiter is not None:
                self._runtime.scheduler.wake(self._waiter)

    def wait(self, timeout: float | None = None) -> bool:
        runtime = self._runtime
        runtime.enter()
        scheduler = runtime.scheduler
        until = None
        if timeout is not None:
            until = scheduler.time + max(timeout, 0.0) / runtime.clock.rate
        while not self._is_set:
            self._waiter = scheduler.current
            woken = scheduler.park(until, runtime.group)
            self._waiter = None  # Otherwise a late set() would wake the task from an unrelated wait.
            if not woken:
                break
            if runtime.group.dead:
                runtime.group.check_alive()
        return self._is_set


class SimInbox(Inbox):
    """An inbox that parks its owner while it is empty. Deadlines behave as in ``ThreadInbox``."""

    __slots__ = ("_dispose", "_overdue", "_overdue_left", "_queue", "_runtime", "_waiter")

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime
        self._queue: deque[Any] = deque()
        self._dispose: Callable[[Any], None] | None = None
        self._waiter: SimTask | None = None
        self._overdue: float | None = None  # the deadline that was found to have passed
        self._overdue_left = 0  # the number of queued events to deliver before ``take`` returns None

    def put(self, event: Any) -> None:
        runtime = self._runtime
        runtime.enter()
        self._queue.append(event)
        if self._waiter is not None:
            runtime.scheduler.wake(self._waiter)
        runtime.scheduler.switch()
        if self._dispose is not None:
            self._drain(self._dispose)

    def take(self, deadline: float | None = None) -> Any:
        runtime, queue = self._runtime, self._queue
        runtime.enter()
        if deadline is None:
            while not queue:
                self._wait(None)
            return queue.popleft()
        if self._overdue != deadline:
            if runtime.clock.read() < deadline and (queue or self._wait(deadline)):
                return queue.popleft()
            self._overdue, self._overdue_left = deadline, len(queue)
        if self._overdue_left > 0:
            self._overdue_left -= 1
            if queue:
                return queue.popleft()
            self._overdue_left = 0  # another thread closed the inbox
        self._overdue = None
        return None

    def close(self, dispose: Callable[[Any], None]) -> None:
        self._runtime.enter()
        self._dispose = dispose
        self._runtime.scheduler.switch()
        self._drain(dispose)

    def _wait(self, deadline: float | None) -> bool:
        """Wait for an event until ``deadline`` on the owner's clock, and return whether one arrived in time."""
        runtime, scheduler = self._runtime, self._runtime.scheduler
        until = None
        while not self._queue:
            if deadline is not None:
                until = runtime.clock.to_true_time(deadline)
            self._waiter = scheduler.current
            woken = scheduler.park(until)
            self._waiter = None
            has_slept = runtime.clock.slept and deadline is not None and runtime.clock.read() < deadline
            # A clock that was rewound by a suspension has not reached the deadline yet, so keep waiting.
            if not woken and not has_slept:
                return False
        return True

    def _drain(self, dispose: Callable[[Any], None]) -> None:
        while self._queue:
            dispose(self._queue.popleft())


class SimLock(AbstractContextManager[Any]):
    """A lock that parks contending tasks and detects deadlocks immediately."""

    __slots__ = ("_owner", "_runtime", "_waiting")

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime
        self._owner: SimTask | None = None
        self._waiting: deque[SimTask] = deque()

    def __enter__(self) -> SimLock:
        runtime, scheduler = self._runtime, self._runtime.scheduler
        runtime.enter()
        task = scheduler.current
        while (owner := self._owner) is not None:
            self._check_deadlock(task)
            task.waits_for = self  # Set after the check, because ``is_held`` must never find a cycle.
            self._waiting.append(task)
            # If a fault delays the owner, the checks of timing must excuse this task for the same time.
            held_before = owner.held_for(scheduler.time)
            scheduler.park(None, runtime.group)
            task.inherit_delay(owner.held_for(scheduler.time) - held_before)
            task.waits_for = None
            if runtime.group.dead:
                runtime.group.check_alive()
        self._owner = task
        scheduler.switch()
        return self

    def __exit__(self, *_: object) -> None:
        scheduler = self._runtime.scheduler
        if scheduler.current.killed:
            raise Killed
        self._owner = None
        if self._waiting:
            scheduler.wake(self._waiting.popleft())
        scheduler.switch()

    def _check_deadlock(self, task: SimTask) -> None:
        holder = self._owner
        while holder is not None:
            if holder is task:
                error = SimulationError(
                    f"deadlock on locks\n{self._runtime.scheduler.stacks()}", label="deadlock on locks"
                )
                self._runtime.scheduler.fail(error)
                raise error
            holder = holder.waits_for._owner if holder.waits_for is not None else None
