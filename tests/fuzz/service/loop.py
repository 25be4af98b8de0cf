"""An asyncio event loop on a simulated thread, so that the real HTTP application runs in virtual time."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from pyraft.runtime.waiters import new_loop_waiter
from pyraft.server.http.deadlines import _new_deadlines
from pyraft.testing.sim.line_preemption import never_preempt
from pyraft.testing.sim.runtime import SimRuntime, SimSignal
from pyraft.testing.sim.tasks import Killed, SimulationError, TaskWorker

never_preempt(new_loop_waiter, _new_deadlines)  # Both cache objects for the event loops of all runs.


class _LoopWorker:
    """A worker that hides its event loop while it is suspended.

    asyncio stores the running loop and task per thread, but all simulated threads may share one real thread.
    """

    def __init__(self, worker: TaskWorker) -> None:
        self.ident, self.run_token, self.wakeup = worker.ident, worker.run_token, worker.wakeup
        self.retire, self.frame = worker.retire, worker.frame
        self._worker = worker

    def switch_to(self, run_token: Any) -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task(loop)
        if task is not None:
            asyncio._leave_task(loop, task)
        asyncio._set_running_loop(None)
        self._worker.switch_to(run_token)
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)


class SimLoop(asyncio.BaseEventLoop):
    """An event loop without I/O that reads a server's clock and waits in the scheduler."""

    def __init__(self, runtime: SimRuntime) -> None:
        super().__init__()
        self._runtime = runtime
        self._selector = self
        self._wakeup = SimSignal(runtime)
        # A dict, because the order of asyncio.all_tasks() depends on memory addresses.
        self._unfinished: dict[asyncio.Task[Any], None] = {}
        self.set_debug(False)

    def run_until_killed(self) -> None:
        """Run callbacks until the server crashes, and then discard the unfinished tasks."""
        thread = self._runtime.scheduler.current
        worker = thread.worker
        thread.worker = _LoopWorker(worker)
        try:
            self.run_forever()
        finally:
            thread.worker = worker
            # Otherwise the garbage collector would run their cleanup code at an arbitrary moment.
            for task in list(self._unfinished):
                with suppress(Killed, Exception):
                    task.get_coro().close()  # type: ignore[union-attr]  # No task is eager.
            self.close()

    def time(self) -> float:
        return self._runtime.clock.read()

    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> asyncio.Handle:
        # The inherited method creates a real lock. Simulated threads never run in parallel.
        handle = self.call_soon(callback, *args, context=context)
        self._write_to_self()
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        self._unfinished[task] = None
        task.add_done_callback(self._unfinished.pop)
        return task

    def run_in_executor[*Ts](
        self, executor: Any, func: Callable[[*Ts], Any], *args: *Ts
    ) -> asyncio.Future[Any]:
        """Run ``func`` on a new simulated thread."""
        future = self.create_future()

        def finish(setter: Callable[[Any], None], value: Any) -> None:
            if not future.cancelled():
                setter(value)

        def work() -> None:
            try:
                self.call_soon_threadsafe(finish, future.set_result, func(*args))
            except Exception as error:
                self.call_soon_threadsafe(finish, future.set_exception, error)

        self._runtime.spawn("executor", work)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._runtime.group.dead:
            cause = context.get("exception")
            error = SimulationError(f"{context['message']}: {cause!r}", label="error on the event loop")
            error.__cause__ = cause
            self._runtime.scheduler.fail(error)

    # BaseEventLoop leaves the following methods to its subclasses and to their selectors.

    def select(self, timeout: float | None) -> list[Any]:
        """Wait until another thread schedules a callback, or for ``timeout`` seconds."""
        if timeout == 0:
            self._runtime.enter()
        else:
            self._wakeup = SimSignal(self._runtime)
            self._wakeup.wait(timeout)
        return []

    def _write_to_self(self) -> None:
        self._wakeup.set_without_switch()

    def _process_events(self, events: list[Any]) -> None:
        pass
