"""All tasks of a simulation on one real thread, where the package greenlet is installed.

A hand-over then needs no help of the kernel, and the run is the same step by step.  The driver keeps its own thread,
so that it still sees Ctrl-C and a task that is stuck.

Not for users' state machines, whose servers would share a ``threading.local``.  From Python 3.12 on not where lines are
interrupted either: there they are watched by thread (line_preemption.py).
"""

from __future__ import annotations

import sys
from threading import Lock, Thread
from types import FrameType
from typing import TYPE_CHECKING, Any

from .line_preemption import IS_TRACED
from .misuse import unwatch_thread, watch_thread
from .tasks import DriverTurn, SimTask
from .workers import Worker, Workers, settle_this_thread

if TYPE_CHECKING:
    from .scheduler import Scheduler


def quickest_workers(scheduler: Scheduler) -> Workers:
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

    def __init__(self, scheduler: Scheduler, greenlet: Any) -> None:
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

    def __init__(self, scheduler: Scheduler, greenlet: Any) -> None:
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
