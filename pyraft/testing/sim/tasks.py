"""Simulated threads (tasks), which the scheduler runs one at a time.

A task runs only while it has the *run token*. The *driver* is the real thread that has created the scheduler, usually
a test. A task is *parked* while it waits, and *held* while a fault's rule (``Scheduler.hold``) or a simulated delay
suspends it. Each task adds up the time for which it was held, so that the checks of timing can excuse that time.
"""

import ctypes
import logging
import traceback
from collections.abc import Callable
from random import Random
from threading import Lock
from types import FrameType
from typing import Any, Protocol

from ...runtime.threads import Task
from .determinism import current_task

_MASK = (1 << 64) - 1  # truncates the hash of a run's decisions to 64 bits


class Killed(BaseException):
    """Raised in every task of a crashed server, at the point where the task would have resumed."""


class SimulationError(Exception):
    """The simulation cannot continue: a deadlock, an uncaught exception in a thread, or invalid use.

    Attributes:
        label: A short name for the kind of failure, such as "deadlock". Unlike the message, it is the same
            for all failures of one kind.
    """

    def __init__(self, *args: object, label: str = "") -> None:
        super().__init__(*args)
        self.label = label or type(self).__name__


class ServerDownError(SimulationError):
    """An object of a crashed server was used from outside. Use the restarted server's object instead."""


class TaskGroup:
    """Tasks that are killed together: one incarnation of a server, or everything outside the servers.

    Attributes:
        watch: A callback invoked at every switch point of the group's tasks, before any other task runs.
        tasks: The unfinished tasks, keyed by number, oldest first.
    """

    __slots__ = ("dead", "name", "tasks", "watch")

    def __init__(self, name: str) -> None:
        self.name = name
        self.dead = False
        self.tasks: dict[int, SimTask] = {}
        self.watch: Callable[[], None] | None = None

    def check_alive(self) -> None:
        if self.dead:
            raise ServerDownError(
                f"{self.name} has crashed; objects from that incarnation can no longer be used"
            )

    def __repr__(self) -> str:
        return f"<Group {self.name}{' (dead)' if self.dead else ''}>"


class DriverToken:
    """The driver's run token. A new one is created for each wait.

    If an exception such as KeyboardInterrupt interrupts the wait, the driver cannot know whether it had just
    acquired the lock or the lock was never released. The token therefore records its release in a flag, and
    is never reused.
    """

    __slots__ = ("_lock", "is_released")

    def __init__(self) -> None:
        self.is_released = False
        self._lock = Lock()
        self._lock.acquire()

    def release(self) -> None:
        self.is_released = True
        self._lock.release()

    def wait(self, timeout: float) -> bool:
        """Wait up to ``timeout`` real seconds, and return whether the token has been released."""
        self._lock.acquire(timeout=timeout)
        return self.is_released


class TaskWorker(Protocol):
    """A thread or greenlet that runs tasks one after another.

    Attributes:
        ident: The identifier of the real thread.
        run_token: The object that the running task passes to ``switch_to`` to resume this worker.
        wakeup: The lock that the driver releases to resume this worker, after making its task current.
    """

    ident: int
    run_token: Any
    wakeup: Lock

    def switch_to(self, run_token: Any) -> None:
        """Resume the owner of ``run_token``, which may be the driver, and wait to be resumed."""

    def retire(self) -> None:
        """Mark the worker as idle, so that it can be given another task."""

    def frame(self) -> FrameType | None:
        """Return the task's current stack frame."""


class LineHooks(Protocol):
    """The part of ``LinePreemption`` that enables and disables preemption for the running task."""

    def enable(self) -> None: ...

    def disable(self) -> None: ...


class OwnedLock(Protocol):
    """The part of ``SimLock`` that tells which task holds it."""

    _owner: SimTask | None


class SchedulerView(Protocol):
    """The part of ``Scheduler`` that tasks, workers and line preemption use."""

    time: float
    current: SimTask
    preemption_suspended: bool

    @property
    def lines(self) -> LineHooks | None: ...

    def random(self, stream: str) -> Random: ...

    def sleep(self, seconds: float) -> None: ...

    def switch(self) -> None: ...

    def park(self, until: float | None = None) -> bool: ...

    def wait_until(self, condition: Callable[[], object], until: float | None = None) -> bool: ...

    def new_lock(self, is_reentrant: bool) -> object: ...

    def wake(self, task: SimTask) -> None: ...

    def fail(self, error: BaseException) -> None: ...

    def task_ended(self, task: SimTask) -> Any: ...


class SimTask(Task):
    """A simulated thread.

    Attributes:
        number: The task's position in creation order, which identifies it in the hash of the run's decisions.
        is_internal: Whether this is one of pyraft's own threads, which must not block on pyraft's futures.
        worker: The worker that runs the task. The driver has none.
    """

    worker: TaskWorker

    def __init__(
        self,
        scheduler: SchedulerView,
        number: int,
        name: str,
        group: TaskGroup,
        run: Callable[[], object],
        is_internal: bool,
    ) -> None:
        self.number = number
        self.name = name
        self.group = group
        self.is_internal = is_internal
        self.ident = 0
        self.run_token: Any = None
        self.times_scheduled = 0  # number of times the scheduler switched to this task
        self.slot = -1  # index in the list of runnable tasks, or -1
        self.holds = 0  # number of hold rules that keep the task from running
        self.held_until = 0.0  # virtual time at which the current delay ends, if known
        self.was_ever_held = False
        self._held_by = 0  # number of active hold rules and delays
        self._held_since = 0.0
        self._held_before = 0.0  # virtual seconds held before _held_since
        self.wants_to_run = False  # the task would be runnable if it were not held
        self.serial = 0  # Identifies the current wait, so that timers from earlier waits are ignored.
        self.timed_out = False
        self.parked = False
        self.killed = False
        self.ended = False
        self.abandoned = False  # the task blocked or looped outside the scheduler's control
        self.waits_for: OwnedLock | None = None
        self.waits_in: TaskGroup | None = None  # the group that owns the object being waited on
        self._scheduler = scheduler
        self._run: Callable[[], object] | None = run
        self._joiners: list[SimTask] = []

    def start_hold(self, now: float) -> None:
        """Record that a hold rule or a delay holds the task from ``now`` on."""
        if not self._held_by:
            self._held_since = now
        self._held_by += 1
        self.was_ever_held = True

    def end_hold(self, now: float) -> None:
        self._held_by -= 1
        if not self._held_by:
            self._held_before += now - self._held_since

    def inherit_delay(self, seconds: float) -> None:
        """Record that the owner of a lock was held for ``seconds`` while this task waited for the lock."""
        self._held_before += seconds
        self.was_ever_held |= seconds > 0

    @property
    def is_held(self) -> bool:
        """Whether a fault or a slow operation is holding the task, or the owner of a lock that it waits for."""
        owner = None if self.waits_for is None else self.waits_for._owner
        return self._held_by > 0 or (owner is not None and owner.is_held)

    def held_for(self, now: float) -> float:
        """Return the total virtual seconds for which the task has been held."""
        return self._held_before + (now - self._held_since if self._held_by else 0.0)

    def prepare(self, worker: TaskWorker) -> None:
        """Assign the task to ``worker``, which is waiting for its run token."""
        self.worker, self.run_token, self.ident = worker, worker.run_token, worker.ident

    def execute(self) -> Any:
        """Run the task to completion on its worker.

        Returns:
            The run token of the next task, or None if the scheduler has abandoned this one.
        """
        scheduler = self._scheduler
        run, self._run = self._run, None
        assert run is not None
        lines = scheduler.lines
        try:
            if not self.killed:
                if lines is not None:
                    lines.enable()
                run()
        except Killed:
            pass
        except BaseException as error:
            scheduler.fail(_as_simulation_error(self, error))
        finally:
            if lines is not None:
                lines.disable()
        return scheduler.task_ended(self)

    def new_lock(self, is_reentrant: bool) -> object:
        return self._scheduler.new_lock(is_reentrant)

    def reject(self, message: str, label: str) -> None:
        """Fail the simulation because the task made a call that cannot be simulated.

        Raises:
            SimulationError: Always, unless the task's server has crashed. The driver raises it too.
        """
        if not self.killed:
            error = SimulationError(message, label=label)
            self._scheduler.fail(error)
            raise error

    def retire(self) -> None:
        """Release the worker and wake the tasks that are joining this one."""
        self.ended = True
        self.parked = False  # The task may have been killed during a wait whose timer is still pending.
        self.worker.retire()
        for joiner in self._joiners:
            self._scheduler.wake(joiner)

    def join(self, timeout: float | None = None) -> bool:
        scheduler = self._scheduler
        scheduler.switch()
        if self.ended or (timeout is not None and timeout <= 0):
            return self.ended
        deadline = None if timeout is None else scheduler.time + timeout
        joiner = scheduler.current
        while not self.ended:
            self._joiners.append(joiner)
            if not scheduler.park(deadline):
                self._joiners.remove(joiner)
                break
        return self.ended

    def stack(self) -> str:
        frame = None if self.ended else self.worker.frame()
        return "" if frame is None else "".join(traceback.format_stack(frame))

    def __repr__(self) -> str:
        return f"<SimTask {self.number} {self.name}>"


def _is_from_live_task(record: logging.LogRecord) -> bool:
    task = current_task()
    return task is None or not task.killed


def _as_simulation_error(task: SimTask, error: BaseException) -> BaseException:
    if isinstance(error, SimulationError):
        return error
    failure = SimulationError(
        f"thread {task.name} died with {error!r}", label=f"died of {type(error).__name__}"
    )
    failure.__cause__ = error
    return failure


def _raise_in_thread(ident: int, error: type[BaseException]) -> None:
    """Raise ``error`` in another thread when that thread next executes Python bytecode, if it ever does."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(error))
