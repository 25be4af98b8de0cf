"""The threads of one server: how they begin, what the death of one means, and how long its end waits for each."""

from __future__ import annotations

from collections.abc import Callable

from ..errors import NodeFailedError
from ..runtime.threads import Task
from .app_rpc import Questions
from .context import NodeContext
from .disk_monitor import DirectoryWatch
from .read_index import Reader
from .snapshot.backups import Backups
from .snapshot.snapshotter import Snapshotter
from .state.events import NodeFailed

_OWN_CODE_SECONDS = 5.0
"""How long a thread may take that has only our own code to finish."""


class ServerThreads:
    """All but the main thread, which is the node's."""

    def __init__(
        self,
        context: NodeContext,
        reader: Reader,
        snapshotter: Snapshotter,
        backups: Backups,
        questions: Questions,
        directory_watch: DirectoryWatch | None,
    ) -> None:
        self._context = context
        self._runtime = context.runtime
        self._reader = reader
        self._snapshotter = snapshotter
        self._backups = backups
        self._questions = questions
        self._directory_watch = directory_watch
        self._tasks: list[Task] = [_NoThread(reader.abandon)]
        self._fsm_task: Task = _NoThread(context.fsm.abandon)
        self._notify_task: Task = _NoThread(context.notifier.abandon)
        self._snap_task: Task = _NoThread(snapshotter.abandon)

    def start(self) -> None:
        """Start all but the main thread, which is the node's."""
        context = self._context
        name = f"pyraft-{context.id}"
        self._notify_task = self._runtime.spawn(
            f"{name}-notify", self._guarded("notify", context.notifier.run)
        )
        self._fsm_task = self._runtime.spawn(f"{name}-fsm", self._guarded("fsm", context.fsm.run))
        self._tasks = [self._runtime.spawn(f"{name}-read", self._guarded("read", self._reader.run))]
        self._tasks.append(self._runtime.spawn(f"{name}-call", self._guarded("call", self._reader.call)))
        if self._directory_watch is not None:
            self._tasks.append(
                self._runtime.spawn(f"{name}-disk", self._guarded("disk", self._directory_watch.run))
            )
        self._snap_task = self._runtime.spawn(f"{name}-snap", self._guarded("snap", self._snapshotter.run))

    def spawn(self, name: str, run: Callable[[], None]) -> Task:
        """Start one more thread of this server.  Main thread only."""
        self._tasks = [task for task in self._tasks if not task.join(0)]
        task = self._runtime.spawn(f"pyraft-{self._context.id}-{name}", self._guarded(name, run))
        self._tasks.append(task)
        return task

    def join(self, grace: float | None) -> str | None:
        """Wait for all threads, which were told to end; return what is wrong with one that is stuck in user code.

        Args:
            grace: seconds that the program gives to its own code; None: as the settings say.
        """
        context = self._context
        stuck = self._join_user_threads(context.config.shutdown_grace if grace is None else grace)
        for task in self._tasks:
            if not task.join(context.config.election_timeout * 2 + 5):
                extra = {"stuck_thread": task.name}
                context.log.error("thread %s does not end:\n%s", task.name, task.stack(), extra=extra)
        return stuck

    def _guarded(self, name: str, run: Callable[[], None]) -> Callable[[], None]:
        """``run``, but no thread dies silently: its error ends the server."""

        def guarded() -> None:
            try:
                run()
            except NodeFailedError as error:
                self._context.log.error("thread %s cannot go on: %s", name, error)
                self._context.inbox.put(NodeFailed(error))
            except BaseException as error:  # SystemExit, too, would end the thread without a word
                self._context.log.exception("thread %s died", name)
                failure = NodeFailedError(
                    f"the thread pyraft-{self._context.id}-{name} died of {error!r}: this is a bug; its traceback is "
                    f"in the log"
                )
                failure.__cause__ = error
                self._context.inbox.put(NodeFailed(failure))

        return guarded

    def _join_user_threads(self, grace: float) -> str | None:
        """Wait for the threads that run user code; return what is wrong with one that is stuck."""
        context, runtime = self._context, self._runtime
        deadline = runtime.now() + grace
        stuck = None
        # One that is not in user code ends by itself, however short the grace.
        if not self._fsm_task.join(max(deadline - runtime.now(), 0)) and (
            context.fsm.calling is not None or not self._fsm_task.join(_OWN_CODE_SECONDS)
        ):
            stuck = _describe_stuck(self._fsm_task, context.fsm.busy_with, grace)
            context.fsm.abandon()
        if not self._snap_task.join(max(deadline - runtime.now(), 0)) and (
            self._snapshotter.is_writing or not self._snap_task.join(_OWN_CODE_SECONDS)
        ):
            stuck = stuck or _describe_stuck(self._snap_task, self._snapshotter.calls, grace)
            self._snapshotter.abandon()
        if not self._questions.join(deadline):
            stuck = stuck or (
                f"the server is down, but the program still answers a question of another member after {grace:g} s"
            )
        context.notifier.stop()
        if not self._notify_task.join(max(deadline - runtime.now(), 0.1)):
            stuck = stuck or _describe_stuck(self._notify_task, "a future's callback", grace)
            # On a thread of its own: the next callback may block where this one does.
            rescue = runtime.spawn(f"pyraft-{context.id}-rescue", context.notifier.abandon)
            rescue.join(max(deadline - runtime.now(), 0.1))
        copier = self._backups.join(deadline)  # last: the notify thread begins them
        if copier is not None:
            stuck = stuck or _describe_stuck(copier, "the file that Raft.backup was given", grace)
        return stuck


class _NoThread(Task):
    """In the place of a thread that was not started.  Joining it finishes what was left for that thread."""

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
        f"the server is down, but thread {task.name} is still in {where} after {grace:g} s; it ends when that "
        f"returns. It is at:\n{task.stack()}"
    )
