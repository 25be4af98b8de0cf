"""The workers that run simulated tasks: real threads or greenlets.

A task is a simulated thread. By default, each task runs on a real thread that blocks on a lock, its *run token*, until
the previous task releases that lock. If the greenlet package is installed, all tasks can instead share one real thread,
and a run token is a greenlet. Switching then avoids the kernel, and the run is identical step for step. The *driver*,
which is the test that runs the simulation, keeps its own thread, so it can still handle Ctrl-C and detect a stuck task.

Greenlets are not used with users' state machines, because all servers would share any ``threading.local``.
They are not used with line preemption either, which tracks tasks by thread (see ``line_preemption.py``).
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Lock, Thread
from types import FrameType
from typing import Any

from .determinism import register_thread, unregister_thread
from .tasks import DriverToken, SchedulerView, SimTask, TaskWorker


class ThreadWorkerPool:
    """A pool that runs each task on a real thread. Idle threads are shared by all simulations in the process."""

    def assign(self, task: SimTask) -> TaskWorker:
        """Return a worker that starts ``task`` when it receives the run token."""
        worker = _idle_workers.pop() if _idle_workers else _ThreadWorker()
        worker.task = task
        return worker

    def abandon(self) -> None:
        """Abandon the running task's thread, which will never pass the run token on."""

    def close(self) -> None:
        """Release the pool's resources after all tasks have finished."""


class _ThreadWorker:
    def __init__(self) -> None:
        self.run_token = self.wakeup = Lock()
        self.run_token.acquire()
        self.task: SimTask | None = None
        thread = Thread(target=self._main, name="pyraft-sim-worker", daemon=True)
        thread.start()
        self.ident = thread.ident or 0

    def switch_to(self, run_token: Any) -> None:
        run_token.release()
        self.run_token.acquire()

    def retire(self) -> None:
        unregister_thread()
        _idle_workers.append(self)

    def frame(self) -> FrameType | None:
        return sys._current_frames().get(self.ident)

    def _main(self) -> None:
        tune_current_thread()
        self.run_token.acquire()
        while (next_token := self._run_task()) is not None:
            self.switch_to(next_token)
        unregister_thread()

    def _run_task(self) -> Any:
        """Run the assigned task. This is a separate method so that an idle thread keeps no reference to it."""
        # Clear the field first, because this worker may be assigned its next task as this one finishes.
        task, self.task = self.task, None
        assert task is not None
        register_thread(task)
        return task.execute()


_idle_workers: list[_ThreadWorker] = []
_cpu: int | None = None


def tune_current_thread() -> None:
    """Tune the calling thread's OS scheduling for fast token passing."""
    _pin_current_thread()
    _use_batch_scheduling()


def _pin_current_thread() -> None:
    """Pin the calling thread to one CPU, which makes token passing 3 to 14 times faster."""
    global _cpu
    if sys.platform != "linux":
        return
    if _cpu is None:
        cpus = sorted(os.sched_getaffinity(0))
        _cpu = cpus[os.getpid() % len(cpus)]
    with suppress(OSError):  # a container may forbid this, which only costs speed
        os.sched_setaffinity(0, {_cpu})


def _use_batch_scheduling() -> None:
    """Use batch scheduling, so that a thread that passes the run token keeps the CPU until it blocks.

    Otherwise the woken thread preempts it, finds the GIL held, and yields the CPU again, which takes three
    context switches instead of one.
    """
    if sys.platform == "linux" and os.sched_getscheduler(0) == os.SCHED_OTHER:
        with suppress(OSError):  # a container may forbid this, which only costs speed
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@contextmanager
def one_cpu() -> Iterator[None]:
    """Pin the calling thread to the simulated threads' CPU for the duration of the block."""
    affinity = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
    if affinity == {_cpu}:
        affinity = None  # Already pinned. The code that pinned the thread restores its affinity.
    else:
        _pin_current_thread()
    try:
        yield
    finally:
        if sys.platform == "linux" and affinity is not None:
            os.sched_setaffinity(0, affinity)


def fastest_worker_pool(scheduler: SchedulerView) -> ThreadWorkerPool:
    """Return a greenlet pool if greenlet is installed and no tracing prevents it, otherwise a thread pool."""
    try:
        import greenlet
    except ImportError:
        return ThreadWorkerPool()
    if sys.gettrace() is not None or scheduler.lines is not None:
        return ThreadWorkerPool()
    return GreenletWorkerPool(scheduler, greenlet)


class GreenletWorkerPool(ThreadWorkerPool):
    """A pool that runs each of the scheduler's tasks on a greenlet."""

    def __init__(self, scheduler: SchedulerView, greenlet: Any) -> None:
        self._scheduler = scheduler
        self._greenlet = greenlet
        self._carrier: _Carrier | None = None

    def assign(self, task: SimTask) -> TaskWorker:
        carrier = self._carrier
        if carrier is None:
            carrier = self._carrier = _Carrier(self._scheduler, self._greenlet)
        worker = carrier.idle.pop() if carrier.idle else _GreenletWorker(carrier)
        worker.task = task
        return worker

    def abandon(self) -> None:
        self._carrier = None

    def close(self) -> None:
        carrier, self._carrier = self._carrier, None
        if carrier is not None:
            carrier.stop()


class _Carrier:
    """The real thread that hosts the greenlets. It represents the running task to the determinism guards.

    Attributes:
        home: The greenlet that waits while the driver runs.
    """

    def __init__(self, scheduler: SchedulerView, greenlet: Any) -> None:
        self.greenlet = greenlet
        self.idle: list[_GreenletWorker] = []
        self.home: Any = None
        self.wakeup = Lock()
        self.wakeup.acquire()
        self._scheduler = scheduler
        self._is_stopped = False
        started = DriverToken()
        self.thread = Thread(target=self._main, args=(started,), name="pyraft-sim-carrier", daemon=True)
        self.thread.start()
        started.wait(-1)  # no timeout

    @property
    def killed(self) -> bool:
        return self._running.killed

    def new_lock(self, is_reentrant: bool) -> object:
        return self._running.new_lock(is_reentrant)

    def reject(self, message: str, label: str) -> None:
        self._running.reject(message, label)

    @property
    def _running(self) -> SimTask:
        """The task of the current greenlet. Once that task is abandoned, ``scheduler.current`` is the driver."""
        task: SimTask = self.greenlet.getcurrent().task
        return task

    def stop(self) -> None:
        """Stop the thread. All tasks must have finished."""
        self._is_stopped = True
        self.wakeup.release()
        self.thread.join()

    def _main(self, driver_token: DriverToken | None) -> None:
        tune_current_thread()
        self.home = self.greenlet.getcurrent()
        while driver_token is not None:
            driver_token.release()
            self.wakeup.acquire()
            if self._is_stopped:
                break
            register_thread(self)
            driver_token = self._run_greenlets(self._scheduler.current.run_token)
            unregister_thread()
        while self.idle:
            self.idle.pop().run_token.switch()  # a greenlet without a task exits

    @staticmethod
    def _run_greenlets(run_token: Any) -> DriverToken | None:
        """Run greenlets until the driver is next.

        All greenlets are started from here, because a greenlet inherits the recursion depth of its starter.

        Returns:
            The driver's token, or None if an abandoned task has finished.
        """
        while run_token is not None and type(run_token) is not DriverToken:
            run_token = run_token.switch()
        driver_token: DriverToken | None = run_token
        return driver_token


class _GreenletWorker:
    def __init__(self, carrier: _Carrier) -> None:
        self.ident = carrier.thread.ident or 0
        self.run_token = carrier.greenlet.greenlet(self._main, carrier.home)
        self.wakeup = carrier.wakeup
        self.task: SimTask | None = None
        self._carrier = carrier

    def switch_to(self, run_token: Any) -> None:
        if type(run_token) is DriverToken or not run_token:  # a greenlet is falsy until it starts
            self._carrier.home.switch(run_token)
        else:
            run_token.switch()

    def retire(self) -> None:
        self._carrier.idle.append(self)

    def frame(self) -> FrameType | None:
        if not self.run_token:
            return None  # the greenlet has not started
        suspended: FrameType | None = self.run_token.gr_frame
        return suspended or sys._current_frames().get(self.ident)

    def _main(self) -> None:
        while self.task is not None:
            self.run_token.task, self.task = self.task, None
            next_token = self.run_token.task.execute()
            if next_token is None:
                break
            self.switch_to(next_token)
        self.run_token.task = None
