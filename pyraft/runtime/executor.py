"""Executors that run on daemon threads.

The standard library's ``ThreadPoolExecutor`` keeps the interpreter alive until its threads finish. These
executors do not, so a script exits even if it returns or raises without shutting down its servers.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

from .threads import Inbox, Runtime, Task

_Job = Callable[[], None]

_RETRY_INTERVAL = 0.05
"""The delay in seconds between two attempts to start a thread."""


class DaemonExecutor(Executor):
    """An executor that starts a daemon thread when all others are busy and lets idle threads exit."""

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        limit: int,
        idle_seconds: float = 10.0,
        spawn: Callable[[str, Callable[[], None]], Task] | None = None,
    ) -> None:
        """Create the executor without starting a thread.

        Args:
            name: The prefix of the thread names.
            limit: The maximum number of threads. Further jobs wait in a queue.
            idle_seconds: How long an idle thread waits for a job before it exits.
            spawn: The function that starts a thread. Defaults to ``runtime.spawn``.
        """
        self._runtime = runtime
        self._spawn = spawn
        self._name = name
        self._limit = limit
        self._idle_seconds = idle_seconds
        self._lock = runtime.lock()
        self._idle: list[Inbox] = []  # used in LIFO order, so that surplus threads time out
        self._backlog: deque[_Job] = deque()
        # A dict preserves insertion order. A set would order by memory address and make simulations
        # nondeterministic.
        self._tasks: dict[Task, None] = {}
        self._running = 0
        self._spawned = 0
        self._closed = False

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule ``fn(*args, **kwargs)`` and return a future for its result.

        Raises:
            RuntimeError: If the executor is shut down, or a new thread is needed and cannot be started.
        """
        future: Future[Any] = Future()
        self.run_detached(partial(_run, future, partial(fn, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Let every thread exit after its current job, and drop the queued jobs."""
        self._closed = True
        if not self._spawned:
            return  # a thread that is being started concurrently exits after its job
        with self._lock:
            idle, self._idle = self._idle, []
            self._backlog.clear()
        for inbox in idle:
            inbox.put(None)
        if wait:
            self.join(None)

    @property
    def is_terminated(self) -> bool:
        """Whether all threads have exited."""
        return not self._tasks

    def join(self, timeout: float | None) -> bool:
        """Wait up to ``timeout`` seconds for all threads to exit, and return whether they did."""
        deadline = None if timeout is None else self._runtime.now() + timeout
        for task in list(self._tasks):
            if not task.join(None if deadline is None else max(deadline - self._runtime.now(), 0.0)):
                return False
        return True

    def run_detached(self, job: _Job) -> None:
        """Schedule a job without creating a future. The job must not raise. This also works in a simulation."""
        with self._lock:
            if self._closed:
                raise RuntimeError(f"{self._name}: the executor is closed")
            inbox = self._idle.pop() if self._idle else None
            if inbox is None and self._running >= self._limit:
                self._backlog.append(job)
                return
            if inbox is None:
                self._running += 1
                self._spawned += 1
                name = f"{self._name}-{self._spawned}"
        if inbox is not None:
            inbox.put(job)
            return
        inbox = self._runtime.inbox(name)
        inbox.put(job)
        worker = _Worker(self, inbox)
        try:
            worker.task = (self._spawn or self._runtime.spawn)(name, worker.run)
        except RuntimeError:
            self._on_worker_exit(worker)
            raise
        with self._lock:
            if not worker.exited:
                self._tasks[worker.task] = None

    def _next_job(self, inbox: Inbox) -> _Job | None:
        """Wait for the next job of the thread that owns ``inbox``. Return None if the thread should exit."""
        with self._lock:
            if self._backlog:
                return self._backlog.popleft()
            if self._closed:
                return None
            self._idle.append(inbox)
        while True:
            job: _Job | None = inbox.take(self._runtime.now() + self._idle_seconds)
            if job is not None or self._may_exit(inbox):
                return job

    def _may_exit(self, inbox: Inbox) -> bool:
        with self._lock:
            if inbox in self._idle:
                self._idle.remove(inbox)
                return True
            # Another thread removed the inbox from the idle list, either to shut down or to send it a job.
            return self._closed

    def _on_worker_exit(self, worker: _Worker) -> None:
        with self._lock:
            worker.exited = True
            self._running -= 1
            if worker.task is not None:
                self._tasks.pop(worker.task, None)


class RetryingExecutor(DaemonExecutor):
    """A ``DaemonExecutor`` that retries a job instead of raising when it cannot start a thread.

    The gRPC server needs this, because an exception from ``submit`` kills the only thread that accepts its
    calls.
    """

    def __init__(self, runtime: Runtime, name: str, limit: int) -> None:
        super().__init__(runtime, name, limit)
        self._delayed: Inbox = runtime.inbox(f"{name}-late")
        self._stopped = runtime.signal()

    def open(self) -> None:
        """Start the thread that retries delayed jobs. Call this before submitting any job.

        Raises:
            RuntimeError: If the thread cannot be started.
        """
        super().run_detached(self._retry_delayed)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._stopped.set()
        self._delayed.put(None)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def run_detached(self, job: _Job) -> None:
        try:
            super().run_detached(job)
        except RuntimeError:
            if self._closed:
                raise
            self._delayed.put(job)

    def _retry_delayed(self) -> None:
        while (job := self._delayed.take()) is not None:
            while not self._try_start(job) and not self._stopped.wait(_RETRY_INTERVAL):
                pass

    def _try_start(self, job: _Job) -> bool:
        try:
            super().run_detached(job)
        except RuntimeError:
            return False
        return True


class _Worker:
    """One thread of a ``DaemonExecutor``."""

    def __init__(self, executor: DaemonExecutor, inbox: Inbox) -> None:
        self._executor = executor
        self._inbox = inbox
        self.task: Task | None = None
        self.exited = False

    def run(self) -> None:
        try:
            job: _Job | None = self._inbox.take()
            while job is not None:
                job()
                del job  # An idle thread must not keep its future, request and response alive.
                job = self._executor._next_job(self._inbox)
        finally:
            self._executor._on_worker_exit(self)


def _run(future: Future[Any], function: Callable[[], Any]) -> None:
    if not future.set_running_or_notify_cancel():
        return
    try:
        result = function()
    except BaseException as error:
        future.set_exception(error)
    else:
        future.set_result(result)
