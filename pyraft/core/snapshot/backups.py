"""Backups: the newest snapshot, copied into one file.

Each copy has a thread of its own, because the file is the user's, perhaps on a network that hangs, and
snapshots have to be taken meanwhile.
"""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, BinaryIO

from ...errors import RaftError, SnapshotFailedError
from ...futures import SnapshotFuture
from ...runtime.threads import Task
from ...snapshots.base import SnapshotMeta
from ..services import Parts

if TYPE_CHECKING:
    from .snapshotter import Snapshotter


class Backups:
    """Those of one server.  ``begin`` and ``stop`` never block."""

    def __init__(self, node: Parts, snapshotter: Snapshotter) -> None:
        self._node = node
        self._snapshotter = snapshotter
        self._under_way: dict[SnapshotFuture, Task | None] = {}  # each for its copier's thread
        self._is_ending = False

    def begin(self, target: str | BinaryIO, future: SnapshotFuture) -> None:
        """Write a backup to the path or file ``target``; ``future`` gets what it covers."""
        taken = SnapshotFuture(self._node.runtime)
        taken.add_done_callback(partial(self._copy, target, future, taken))
        self._snapshotter.ask(taken)

    def stop(self) -> None:
        """Give up what is under way."""
        self._is_ending = True

    def join(self, deadline: float) -> Task | None:
        """Wait for the threads; return one that is stuck in the user's file, whose future has failed then."""
        stuck = None
        for future, task in list(self._under_way.items()):
            if task is not None and not task.join(max(deadline - self._node.runtime.now(), 0.1)):
                stuck = task
                self._node.notifier.fail([future], self._node.shut_down_error)
        return stuck

    def _copy(
        self, target: str | BinaryIO, future: SnapshotFuture, taken: SnapshotFuture, _: Future[SnapshotMeta]
    ) -> None:
        """There is a snapshot, or none.  On the thread that says so, which has other things to do."""
        error = self._node.shut_down_error() if self._is_ending else taken.exception()
        if error is not None:
            future.try_set_exception(error)
            return
        self._under_way[future] = None
        run = partial(self._run, target, future, taken)
        self._under_way[future] = self._node.runtime.spawn(f"pyraft-{self._node.id}-backup", run)

    def _run(self, target: str | BinaryIO, future: SnapshotFuture, taken: SnapshotFuture) -> None:
        """The copier's life."""
        from ...snapshots.backup_file import save_backup, write_backup  # here: `import pyraft` stays light

        meta = taken.meta
        try:
            with taken.open() as state:
                if isinstance(target, str):
                    save_backup(meta, state, target, self._check)
                else:
                    write_backup(meta, state, target, self._check)
        except RaftError as error:
            self._node.notifier.fail_one(future, error)
        except BaseException as raised:  # the file is the user's
            failure = SnapshotFailedError(f"the backup could not be written: {raised!r}. The server goes on")
            failure.__cause__ = raised
            self._node.notifier.fail_one(future, failure)
        else:
            self._node.log.info("backup written index=%d bytes=%d", meta.index, meta.size)
            future.opener = taken.opener
            self._node.notifier.resolve(future, meta)
        self._under_way.pop(future, None)

    def _check(self) -> None:
        """Raise RaftError if the server stops."""
        if self._is_ending:
            raise self._node.shut_down_error()
