"""What a simulated task runs on: a real thread, which waits for its baton.

All tasks of a simulation on one real thread, where the package greenlet is installed.

A hand-over then needs no help of the kernel, and the run is the same step by step.  The driver keeps its own thread,
so that it still sees Ctrl-C and a task that is stuck.

Not for users' state machines, whose servers would share a ``threading.local``.  From Python 3.12 on not where lines are
interrupted either: there they are watched by thread (line_preemption.py).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Lock, Thread
from types import FrameType
from typing import Any

from .determinism import unwatch_thread, watch_thread
from .line_preemption import IS_TRACED
from .tasks import DriverTurn, SchedulerView, SimTask, Worker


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


def quickest_workers(scheduler: SchedulerView) -> Workers:
    """Greenlets if there are any, and no debugger or measure of coverage follows threads."""
    try:
        import greenlet
    except ImportError:
        return Workers()
    if sys.gettrace() is not None or (scheduler.lines is not None and not IS_TRACED):
        return Workers()
    return Greenlets(scheduler, greenlet)


class Greenlets(Workers):
    """Gives each task of ``scheduler`` a greenlet."""

    def __init__(self, scheduler: SchedulerView, greenlet: Any) -> None:
        self._scheduler = scheduler
        self._greenlet = greenlet
        self._kind = _GreenWorker if scheduler.lines is None else _TracedWorker
        self._carrier: _Carrier | None = None

    def take(self, task: SimTask) -> Worker:
        carrier = self._carrier
        if carrier is None:
            carrier = self._carrier = _Carrier(self._scheduler, self._greenlet)
        worker = carrier.idle.pop() if carrier.idle else self._kind(carrier)
        worker.task = task
        return worker

    def give_up(self) -> None:
        self._carrier = None

    def close(self) -> None:
        carrier, self._carrier = self._carrier, None
        if carrier is not None:
            carrier.end()


class _Carrier:
    """The real thread.  To the guards (misuse.py) it is the task that runs.

    Attributes:
        home: the greenlet that waits while it is the driver's turn.
    """

    def __init__(self, scheduler: SchedulerView, greenlet: Any) -> None:
        self.greenlet = greenlet
        self.idle: list[_GreenWorker] = []
        self.home: Any = None
        self.bell = Lock()
        self.bell.acquire()
        self._scheduler = scheduler
        self._is_over = False
        has_home = DriverTurn()
        self.thread = Thread(target=self._main, args=(has_home,), name="pyraft-sim-carrier", daemon=True)
        self.thread.start()
        has_home.wait(-1)

    @property
    def killed(self) -> bool:
        return self._running.killed

    def refuse(self, why: str) -> None:
        self._running.refuse(why)

    @property
    def _running(self) -> SimTask:
        """Not the scheduler's current task, which is the driver once this one was given up."""
        task: SimTask = self.greenlet.getcurrent().task
        return task

    def end(self) -> None:
        """End the thread, on which no task is left."""
        self._is_over = True
        self.bell.release()
        self.thread.join()

    def _main(self, turn: DriverTurn | None) -> None:
        settle_this_thread()
        self.home = self.greenlet.getcurrent()
        while turn is not None:
            turn.release()
            self.bell.acquire()
            if self._is_over:
                break
            watch_thread(self)
            turn = self._let_run(self._scheduler.current.baton)
            unwatch_thread()
        while self.idle:
            self.idle.pop().baton.switch()  # without a task it ends

    @staticmethod
    def _let_run(baton: Any) -> DriverTurn | None:
        """Until it is the driver's turn; None if a task that was given up has ended.

        Every greenlet begins from here, for it begins at the depth of recursion of whoever starts it.
        """
        while baton is not None and type(baton) is not DriverTurn:
            baton = baton.switch()
        turn: DriverTurn | None = baton
        return turn


class _GreenWorker:
    def __init__(self, carrier: _Carrier) -> None:
        self.ident = carrier.thread.ident or 0
        self.baton = carrier.greenlet.greenlet(self._main, carrier.home)
        self.bell = carrier.bell
        self.task: SimTask | None = None
        self._carrier = carrier

    def hand_over(self, baton: Any) -> None:
        if type(baton) is DriverTurn or not baton:  # false before it has begun
            self._carrier.home.switch(baton)
        else:
            baton.switch()

    def retire(self) -> None:
        self._carrier.idle.append(self)

    def frame(self) -> FrameType | None:
        if not self.baton:
            return None  # it has not begun
        waiting: FrameType | None = self.baton.gr_frame
        return waiting or sys._current_frames().get(self.ident)

    def _main(self) -> None:
        while self.task is not None:
            self.baton.task, self.task = self.task, None
            baton = self.baton.task.execute()
            if baton is None:
                break
            self.hand_over(baton)
        self.baton.task = None


class _TracedWorker(_GreenWorker):
    """The tracer, and whether Python is in the middle of calling it, belong to the thread: each task keeps its own."""

    def hand_over(self, baton: Any) -> None:
        tracer = sys.gettrace()
        if tracer is not None:
            sys.settrace(None)
        if type(baton) is DriverTurn or not baton:
            sys.call_tracing(self._carrier.home.switch, (baton,))
        else:
            sys.call_tracing(baton.switch, ())
        if tracer is not None:
            sys.settrace(tracer)
