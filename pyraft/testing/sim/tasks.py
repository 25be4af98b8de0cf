"""Threads of a simulation, of which the scheduler lets one run at a time."""

from __future__ import annotations

import ctypes
import logging
import traceback
from collections.abc import Callable
from random import Random
from threading import Lock
from types import FrameType
from typing import Any, Protocol

from ...runtime.threads import Task
from .determinism import simulated

_MASK = (1 << 64) - 1


class Killed(BaseException):
    """Raised in every task of a crashed server where it would have gone on."""


class SimulationError(Exception):
    """The simulation cannot go on: a deadlock, a thread that died, or a misuse."""


class ServerDownError(SimulationError):
    """Something of a crashed server was used from outside; take the restarted one's."""


class Group:
    """Tasks that live and die together: one incarnation of one server, or the world outside.

    Attributes:
        watch: called at every switch point of its tasks, before anybody else runs.
        tasks: those that have not ended, by number, oldest first.
    """

    __slots__ = ("dead", "name", "tasks", "watch")

    def __init__(self, name: str) -> None:
        self.name = name
        self.dead = False
        self.tasks: dict[int, SimTask] = {}
        self.watch: Callable[[], None] | None = None

    def check_alive(self) -> None:
        """Raise ServerDownError if it was killed."""
        if self.dead:
            raise ServerDownError(
                f"{self.name} has crashed: nothing of that incarnation can be used any more"
            )

    def __repr__(self) -> str:
        return f"<Group {self.name}{' (dead)' if self.dead else ''}>"


class DriverTurn:
    """The driver's baton, made anew for each wait.

    Whoever is interrupted cannot tell a lock that it just took from one that nobody has released yet.  So
    the turn says itself whether it has come, and is never used again.
    """

    __slots__ = ("_lock", "has_come")

    def __init__(self) -> None:
        self.has_come = False
        self._lock = Lock()
        self._lock.acquire()

    def release(self) -> None:
        """It is the driver's turn now."""
        self.has_come = True
        self._lock.release()

    def wait(self, timeout: float) -> bool:
        """Whether it has come, after so many real seconds at most."""
        self._lock.acquire(timeout=timeout)
        return self.has_come


class Worker(Protocol):
    """Runs one task after the other.

    Attributes:
        ident: of the real thread.
        baton: what the task that runs names to let this one go on.
        bell: what the driver releases for that, once the task is the scheduler's current one.
    """

    ident: int
    baton: Any
    bell: Lock

    def hand_over(self, baton: Any) -> None:
        """Let its owner go on, who may be the driver, and wait for the own turn."""

    def retire(self) -> None:
        """The task ends: the next one may be given to this worker."""

    def frame(self) -> FrameType | None:
        """Where the task stands."""


class LineHooks(Protocol):
    """Turns line preemption on and off for the task that is running."""

    def begin(self) -> None: ...

    def end(self) -> None: ...


class OwnedLock(Protocol):
    """A lock as deadlock detection sees it."""

    _owner: SimTask | None


class SchedulerView(Protocol):
    """The part of ``Scheduler`` that tasks, workers and line preemption use."""

    time: float
    current: SimTask
    undisturbed: bool

    @property
    def lines(self) -> LineHooks | None: ...

    def random(self, stream: str) -> Random: ...

    def sleep(self, seconds: float) -> None: ...

    def switch(self, may_be_traced: bool = True) -> None: ...

    def park(self, until: float | None = None) -> bool: ...

    def wake(self, task: SimTask) -> None: ...

    def fail(self, error: BaseException) -> None: ...

    def task_ended(self, task: SimTask) -> Any: ...


class SimTask(Task):
    """A simulated thread.

    Attributes:
        number: in order of creation; names it in the digest.
        group: what it dies with.
        is_ours: a thread of pyraft's own, which must not wait for pyraft.
        worker: what it runs on; the driver has none.
    """

    worker: Worker

    def __init__(
        self,
        scheduler: SchedulerView,
        number: int,
        name: str,
        group: Group,
        run: Callable[[], None],
        is_ours: bool,
    ) -> None:
        self.number = number
        self.name = name
        self.group = group
        self.is_ours = is_ours
        self.ident = 0
        self.baton: Any = None
        self.turns = 0  # how often it was chosen when another had run
        self.slot = -1  # its place among the runnable tasks, or -1
        self.holds = 0  # how many rules keep it from running
        self.held_until = 0.0  # the end of what holds it up, in virtual time, where that is known before
        self.was_ever_held = False
        self._held_by = 0  # rules, and what is slow
        self._held_since = 0.0
        self._held_before = 0.0  # virtual seconds, before that
        self.wants_to_run = False  # it would be runnable but for the holds
        self.serial = 0  # of its waits: a timer of an earlier wait is stale
        self.timed_out = False
        self.parked = False
        self.killed = False
        self.ended = False
        self.given_up = False  # it blocks, or loops, where the scheduler cannot see it
        self.waits_for: OwnedLock | None = None
        self.waits_in: Group | None = None  # whose thing it waits for
        self._scheduler = scheduler
        self._run: Callable[[], None] | None = run
        self._joiners: list[SimTask] = []

    def held(self, now: float) -> None:
        """A rule, or something that is slow, holds it up from ``now`` on."""
        if not self._held_by:
            self._held_since = now
        self._held_by += 1
        self.was_ever_held = True

    def let_go(self, now: float) -> None:
        """One of those does so no more."""
        self._held_by -= 1
        if not self._held_by:
            self._held_before += now - self._held_since

    @property
    def is_held(self) -> bool:
        """Whether it could go on but for a fault, or for something that is slow."""
        return self._held_by > 0

    def held_for(self, now: float) -> float:
        """Virtual seconds in which it was held up since it began."""
        return self._held_before + (now - self._held_since if self._held_by else 0.0)

    def prepare(self, worker: Worker) -> None:
        """Run on ``worker``, which waits for its baton."""
        self.worker, self.baton, self.ident = worker, worker.baton, worker.ident

    def execute(self) -> Any:
        """The task's life, on its worker; return the baton of who goes on, None if the task was given up."""
        scheduler = self._scheduler
        run, self._run = self._run, None
        assert run is not None
        lines = scheduler.lines
        try:
            if not self.killed:
                if lines is not None:
                    lines.begin()
                run()
        except Killed:
            pass
        except BaseException as error:
            scheduler.fail(_died_of(self, error))
        finally:
            if lines is not None:
                lines.end()
        return scheduler.task_ended(self)

    def refuse(self, why: str) -> None:
        """It did what cannot be simulated.

        Raises:
            SimulationError: always, unless its server has crashed; the driver raises it, too.
        """
        if not self.killed:
            error = SimulationError(why)
            self._scheduler.fail(error)
            raise error

    def retire(self) -> None:
        """Give the thread back; wake whoever waits for the end."""
        self.ended = True
        self.parked = False  # it was killed in a wait whose timer still runs
        self.worker.retire()
        for joiner in self._joiners:
            self._scheduler.wake(joiner)

    def join(self, timeout: float | None = None) -> bool:
        scheduler = self._scheduler
        scheduler.switch()
        if self.ended or (timeout is not None and timeout <= 0):
            return self.ended
        deadline = None if timeout is None else scheduler.time + timeout
        me = scheduler.current
        while not self.ended:
            self._joiners.append(me)
            if not scheduler.park(deadline):
                self._joiners.remove(me)
                break
        return self.ended

    def stack(self) -> str:
        frame = None if self.ended else self.worker.frame()
        return "" if frame is None else "".join(traceback.format_stack(frame))

    def __repr__(self) -> str:
        return f"<SimTask {self.number} {self.name}>"


def _of_the_living(record: logging.LogRecord) -> bool:
    task = simulated()
    return task is None or not task.killed


def _died_of(task: SimTask, error: BaseException) -> BaseException:
    if isinstance(error, SimulationError):
        return error
    failure = SimulationError(f"the thread {task.name} died of {error!r}")
    failure.__cause__ = error
    return failure


def _raise_in_thread(ident: int, error: type[BaseException]) -> None:
    """Raise ``error`` in a thread at its next instruction of Python, unless it never comes there."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(error))
