"""What a simulated task runs on: a real thread, which waits for its baton."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Lock, Thread
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol

from .misuse import unwatch_thread, watch_thread

if TYPE_CHECKING:
    from .tasks import SimTask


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


class Workers:
    """Gives each task of a scheduler a real thread; all simulations of the process share those that are idle."""

    def take(self, task: SimTask) -> Worker:
        """A worker that begins with ``task`` when it is given its baton."""
        worker = _idle_workers.pop() if _idle_workers else _ThreadWorker()
        worker.task = task
        return worker

    def give_up(self) -> None:
        """The task that runs will never give its baton away."""

    def close(self) -> None:
        """No task is left."""


class _ThreadWorker:
    def __init__(self) -> None:
        self.baton = self.bell = Lock()
        self.baton.acquire()
        self.task: SimTask | None = None
        thread = Thread(target=self._main, name="pyraft-sim-worker", daemon=True)
        thread.start()
        self.ident = thread.ident or 0

    def hand_over(self, baton: Any) -> None:
        baton.release()
        self.baton.acquire()

    def retire(self) -> None:
        unwatch_thread()
        _idle_workers.append(self)

    def frame(self) -> FrameType | None:
        return sys._current_frames().get(self.ident)

    def _main(self) -> None:
        settle_this_thread()
        self.baton.acquire()
        while (baton := self._run_task()) is not None:
            self.hand_over(baton)
        unwatch_thread()

    def _run_task(self) -> Any:
        """A call of its own, or the task and all it refers to would live until the next one."""
        task, self.task = self.task, None  # before it runs: at its end this thread may get the next task
        assert task is not None
        watch_thread(task)
        return task.execute()


_idle_workers: list[_ThreadWorker] = []
_cpu: int | None = None


def settle_this_thread() -> None:
    """Make the calling thread quick at handing a baton around."""
    _pin_this_thread()
    _never_interrupt_others()


def _pin_this_thread() -> None:
    """Threads that hand a baton around are three to fourteen times faster on one CPU."""
    global _cpu
    if not hasattr(os, "sched_setaffinity"):
        return
    if _cpu is None:
        cpus = sorted(os.sched_getaffinity(0))
        _cpu = cpus[os.getpid() % len(cpus)]
    try:
        os.sched_setaffinity(0, {_cpu})
    except OSError:
        pass  # a container may forbid it; it is only slower


def _never_interrupt_others() -> None:
    """Whoever gives the baton away goes on until it waits.

    Otherwise the thread that is woken takes the CPU at once, finds the interpreter taken, and gives the CPU back:
    three switches instead of one.
    """
    if hasattr(os, "sched_setscheduler") and os.sched_getscheduler(0) == os.SCHED_OTHER:
        with suppress(OSError):  # a container may forbid it; it is only slower
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@contextmanager
def one_cpu() -> Iterator[None]:
    """Keep the calling thread on the CPU that all simulated threads run on."""
    before = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    if before == {_cpu}:
        before = None  # it is there already, and whoever put it there takes it back
    else:
        _pin_this_thread()
    try:
        yield
    finally:
        if before is not None:
            os.sched_setaffinity(0, before)
