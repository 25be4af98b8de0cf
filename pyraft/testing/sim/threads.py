"""The workers that run simulated tasks: real threads or greenlets.

By default, each task runs on a real thread that blocks until it receives the run token. If the greenlet
package is installed, all tasks can instead share one real thread. Switching then avoids the kernel, and the
run is identical step for step. The driver keeps its own thread, so it can still handle Ctrl-C and detect a
stuck task.

Greenlets are not used with users' state machines, because all servers would share any ``threading.local``. On
Python 3.12 and later they are not used with line preemption either, which tracks tasks by thread (see
``line_preemption.py``).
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
    """A pool that runs each task on a real thread. Idle threads are shared by all simulations in the process."""

    def take(self, task: SimTask) -> Worker:
        """Return a worker that starts ``task`` when it receives the run token."""
        worker = _idle_workers.pop() if _idle_workers else _ThreadWorker()
        worker.task = task
        return worker

    def give_up(self) -> None:
        """Abandon the running task's thread, which will never pass the run token on."""

    def close(self) -> None:
        """Release the pool's resources after all tasks have finished."""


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
        """Run the assigned task. This is a separate method so that an idle thread keeps no reference to it."""
        # Clear the field first, because this worker may be assigned its next task as this one finishes.
        task, self.task = self.task, None
        assert task is not None
        watch_thread(task)
        return task.execute()


_idle_workers: list[_ThreadWorker] = []
_cpu: int | None = None


def settle_this_thread() -> None:
    """Tune the calling thread's OS scheduling for fast token passing."""
    _pin_this_thread()
    _never_interrupt_others()


def _pin_this_thread() -> None:
    """Pin the calling thread to one CPU, which makes token passing 3 to 14 times faster."""
    global _cpu
    if not hasattr(os, "sched_setaffinity"):
        return
    if _cpu is None:
        cpus = sorted(os.sched_getaffinity(0))
        _cpu = cpus[os.getpid() % len(cpus)]
    try:
        os.sched_setaffinity(0, {_cpu})
    except OSError:
        pass  # a container may forbid this, which only costs speed


def _never_interrupt_others() -> None:
    """Use batch scheduling, so that a thread that passes the run token keeps the CPU until it blocks.

    Otherwise the woken thread preempts it, finds the GIL held, and yields the CPU again, which takes three
    context switches instead of one.
    """
    if hasattr(os, "sched_setscheduler") and os.sched_getscheduler(0) == os.SCHED_OTHER:
        with suppress(OSError):  # a container may forbid this, which only costs speed
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@contextmanager
def one_cpu() -> Iterator[None]:
    """Pin the calling thread to the simulated threads' CPU for the duration of the block."""
    before = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    if before == {_cpu}:
        before = None  # Already pinned. The code that pinned the thread restores its affinity.
    else:
        _pin_this_thread()
    try:
        yield
    finally:
        if before is not None:
            os.sched_setaffinity(0, before)


def quickest_workers(scheduler: SchedulerView) -> Workers:
    """Return a greenlet pool if greenlet is installed and no tracing prevents it, otherwise a thread pool."""
    try:
        import greenlet
    except ImportError:
        return Workers()
    if sys.gettrace() is not None or (scheduler.lines is not None and not IS_TRACED):
        return Workers()
    return Greenlets(scheduler, greenlet)


class Greenlets(Workers):
    """A pool that runs each of the scheduler's tasks on a greenlet."""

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
    """The real thread that hosts the greenlets. It represents the running task to the determinism guards.

    Attributes:
        home: The greenlet that waits while the driver runs.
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
        """The task of the current greenlet. Once that task is abandoned, ``scheduler.current`` is the driver."""
        task: SimTask = self.greenlet.getcurrent().task
        return task

    def end(self) -> None:
        """Stop the thread. All tasks must have finished."""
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
            self.idle.pop().baton.switch()  # a greenlet without a task exits

    @staticmethod
    def _let_run(baton: Any) -> DriverTurn | None:
        """Run greenlets until the driver is next, and return its token, or None if an abandoned task
        finished.

        All greenlets are started from here, because a greenlet inherits the recursion depth of its starter.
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
        if type(baton) is DriverTurn or not baton:  # a greenlet is falsy until it starts
            self._carrier.home.switch(baton)
        else:
            baton.switch()

    def retire(self) -> None:
        self._carrier.idle.append(self)

    def frame(self) -> FrameType | None:
        if not self.baton:
            return None  # the greenlet has not started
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
    """A greenlet worker that saves and restores the tracing state, which Python keeps per thread.

    That state consists of the trace function and whether a call to it is in progress.
    """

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
