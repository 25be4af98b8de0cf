"""Startup, failure handling and shutdown of a server's background threads.

Python cannot kill a thread, and user code may never return. At a shutdown, such a thread gets a grace period. It is
then *abandoned*: its pending futures fail, and ``join`` describes it as stuck.
"""

from collections.abc import Callable

from ..errors import NodeFailedError
from ..runtime.threads import Task, join_across_pauses
from .apply.disk_fsm import DiskFsm
from .channels.rpc import AppRpc
from .context import NodeContext
from .monitors.files import DirectoryMonitor
from .reads.reader import ReadIndexThread
from .snapshot.backups import Backups
from .snapshot.snapshotter import Snapshotter
from .state.events import NodeFailed

_INTERNAL_JOIN_TIMEOUT = 5.0
"""The time that a thread gets to exit when it is not running user code."""


class Supervisor:
    """The owner of all of a server's threads except the main thread, which belongs to ``Node``."""

    def __init__(
        self,
        context: NodeContext,
        reader: ReadIndexThread,
        snapshotter: Snapshotter,
        backups: Backups,
        app_rpc: AppRpc,
        directory_monitor: DirectoryMonitor | None,
    ) -> None:
        self._context = context
        self._runtime = context.runtime
        self._reader = reader
        self._snapshotter = snapshotter
        self._backups = backups
        self._app_rpc = app_rpc
        self._directory_monitor = directory_monitor
        self._tasks: list[Task] = [_NoThread(reader.abandon)]  # All threads but the next three.
        self._fsm_task: Task = _NoThread(context.fsm.abandon)
        self._notify_task: Task = _NoThread(context.notifier.abandon)
        self._snap_task: Task = _NoThread(snapshotter.abandon)

    def start(self) -> None:
        self._notify_task = self._start_thread("notify", self._context.notifier.run)
        self._fsm_task = self._start_thread("fsm", self._context.fsm.run)
        self._tasks = [self._start_thread("read", self._reader.run)]
        self._tasks.append(self._start_thread("call", self._reader.run_calls))
        if self._directory_monitor is not None:
            self._tasks.append(self._start_thread("disk", self._directory_monitor.run))
        self._snap_task = self._start_thread("snap", self._snapshotter.run)

    def spawn(self, name: str, run: Callable[[], None]) -> Task:
        """Start an additional supervised thread. Main thread only."""
        self._tasks = [task for task in self._tasks if not task.join(0)]
        task = self._start_thread(name, run)
        self._tasks.append(task)
        return task

    def fsm_stack(self) -> str:
        return self._fsm_task.stack()

    def snapshot_stack(self) -> str:
        return self._snap_task.stack()

    def join(self, grace: float | None) -> str | None:
        """Wait for all threads to exit. They must already have been signaled to stop.

        Args:
            grace: Seconds to wait for user code to return, or None to use ``Config.shutdown_grace``.

        Returns:
            A description of a thread that is stuck in user code, or None.
        """
        context = self._context
        grace = context.config.shutdown_grace if grace is None else grace
        stuck = self._join_user_threads(grace)
        self._snapshotter.received.release()
        if context.fsm.disk is not None:
            stuck = self._close_state(context.fsm.disk, stuck, grace)
        for task in self._tasks:
            if not task.join(context.config.election_timeout * 2 + 5):
                extra = {"stuck_thread": task.name}
                context.log.error("thread %s did not exit:\n%s", task.name, task.stack(), extra=extra)
        return stuck

    def _close_state(self, disk: DiskFsm, stuck: str | None, grace: float) -> str | None:
        """Close an on-disk state once its threads have exited. Return ``stuck``, or why closing is stuck."""

        def close() -> None:
            self._fsm_task.join(None)
            try:
                with disk.exclusive:
                    disk.close()
            except NodeFailedError as error:
                self._context.log.error("%s", error)

        task = self._runtime.spawn(f"pyraft-{self._context.id}-close", close)
        is_blocked = not self._fsm_task.join(0) or self._snapshotter.is_in_user_code
        if task.join(0.1 if is_blocked else max(grace, _INTERNAL_JOIN_TIMEOUT)):
            return stuck
        return stuck or _describe_stuck(task, "OnDiskFSM.close", grace)

    def _start_thread(self, name: str, run: Callable[[], None]) -> Task:
        """Start a thread for ``run``, in which any exception is logged and stops the server."""

        def guarded() -> None:
            try:
                run()
            except NodeFailedError as error:
                self._context.log.error("thread %s failed: %s", name, error)
                self._context.inbox.put(NodeFailed(error))
            # Includes SystemExit, which would otherwise terminate the thread silently.
            except BaseException as error:
                self._context.log.exception("thread %s crashed", name)
                failure = NodeFailedError(
                    f"thread pyraft-{self._context.id}-{name} crashed with {error!r}. This is a bug; see "
                    "the log for the traceback"
                )
                failure.__cause__ = error
                self._context.inbox.put(NodeFailed(failure))

        return self._runtime.spawn(f"pyraft-{self._context.id}-{name}", guarded)

    def _join_user_threads(self, grace: float) -> str | None:
        """Wait for the threads that run user code, and return a description of the first stuck one, or None."""
        context, runtime = self._context, self._runtime
        deadline = runtime.now() + grace
        # Interrupt a snapshot or restore after half of the grace period, so that it has the other half to stop.
        interrupt_at = runtime.now() + grace / 2
        for task in (self._fsm_task, self._snap_task):
            task.join(max(interrupt_at - runtime.now(), 0))
        context.fsm.status.interrupt()
        stuck = None
        # A thread that is not in user code will exit on its own, so wait for it even after the grace period.
        if not self._fsm_task.join(max(deadline - runtime.now(), 0)) and (
            context.fsm.user_code.name is not None or not self._fsm_task.join(_INTERNAL_JOIN_TIMEOUT)
        ):
            stuck = _describe_stuck(self._fsm_task, context.fsm.status.current_call, grace)
            context.fsm.abandon()
        if not self._snap_task.join(max(deadline - runtime.now(), 0)) and (
            self._snapshotter.is_in_user_code or not self._snap_task.join(_INTERNAL_JOIN_TIMEOUT)
        ):
            stuck = stuck or _describe_stuck(self._snap_task, self._snapshotter.current_call, grace)
            self._snapshotter.abandon()
        if not self._app_rpc.join(deadline):
            stuck = stuck or (
                "the server has stopped, but the application's request handler is still running after "
                f"{grace:g} s"
            )
        context.notifier.stop()
        if not join_across_pauses(self._notify_task.join, deadline - runtime.now()):
            stuck = stuck or _describe_stuck(self._notify_task, "a future's callback", grace)
            # Use a new thread, because the remaining callbacks may block too.
            rescue = runtime.spawn(f"pyraft-{context.id}-rescue", context.notifier.abandon)
            join_across_pauses(rescue.join, deadline - runtime.now())
        copier = self._backups.join(deadline)  # Join these last, because the notify thread starts them.
        if copier is not None:
            stuck = stuck or _describe_stuck(copier, "the file object passed to Raft.backup", grace)
        return stuck


class _NoThread(Task):
    """A placeholder for a thread that was never started. Joining it disposes of that thread's pending work."""

    name = "none"

    def __init__(self, finish: Callable[[], None]) -> None:
        self._finish = finish

    def join(self, timeout: float | None = None) -> bool:
        self._finish()
        return True

    def stack(self) -> str:
        return ""


def _describe_stuck(task: Task, where: str, grace: float) -> str:
    return (
        f"the server has stopped, but thread {task.name} is still in {where} after {grace:g} s and will "
        f"exit when that call returns. Stack:\n{task.stack()}"
    )
