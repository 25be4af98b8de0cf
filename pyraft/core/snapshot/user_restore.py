"""The snapshot thread's part of ``Raft.restore``: write the data, stage it, and notify the leader."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, BinaryIO, cast

from ...errors import EnqueueTimeoutError, RaftError, RaftShutdownError, SnapshotFailedError
from ...fsm import FSMSnapshot
from ...futures import RaftFuture
from ...snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ..apply.persist import cancel, copy_all, persist
from ..apply.staged_restore import Draft, Trial
from ..services import Parts
from ..state.events import LeaderQuestion, RestoreAsked, RestorePlace, RestoreRead, RestoreWritten

if TYPE_CHECKING:
    from ...snapshots.backup_file import Source

LARGEST_INDEX = 1 << 62
"""The highest index that a restored snapshot may have. It leaves enough indexes for the entries that follow."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """A request to replace the state of the cluster with a user-provided snapshot.

    Attributes:
        meta: The metadata of ``source``, or None if ``source`` is a backup file, which contains its own.
        deadline: The time on the runtime's clock by which the snapshot must have been read, or None.
    """

    meta: SnapshotMeta | None
    source: Source
    future: RaftFuture[None]
    deadline: float | None


class OutsideSnapshots:
    """The writer of user-provided snapshots to the snapshot store. Snapshot thread only."""

    def __init__(
        self,
        node: Parts,
        store: SnapshotStore,
        answer: Callable[[Any], None],
        wait: Callable[[], Any],
        is_ending: Callable[[], bool],
    ) -> None:
        """Initialize the writer.

        Args:
            post_result: Puts a result into the snapshot thread's inbox. May be called from any thread.
            wait: Returns the next result. Raises the result if it is a ``RaftError``, and raises if the
                server stops.
            is_stopping: Returns whether the server is stopping.
        """
        self._node = node
        self._store = store
        self._answer = answer
        self._wait = wait
        self._is_ending = is_ending
        self.is_reading = False  # whether the user's reader is running, which may never return

    def restore(self, event: Restoring) -> None:
        """Restore the cluster from the requested snapshot.

        Raises:
            RaftError: If the restore failed. If its outcome is unknown, the server also stops.
        """
        # Imported lazily to keep `import pyraft` fast.
        from ...snapshots.backup_file import opened, read_backup

        self.is_reading = True
        try:
            if event.meta is not None:
                self._restore(event, event.meta, cast(BinaryIO, event.source))
                return
            with opened(event.source) as file:
                self._check_first(file, event.future)
                meta, state = read_backup(file)
                if meta.index > LARGEST_INDEX:
                    raise SnapshotFailedError(f"the backup's index {meta.index} is too large for a log index")
                self._restore(event, meta, state)
        finally:
            self.is_reading = False

    def _check_first(self, file: BinaryIO, future: RaftFuture[None]) -> None:
        """Verify the entire backup, if the file is seekable, before the restore starts to hold back commands."""
        from ...snapshots.backup_file import check_backup

        try:
            place = file.tell() if file.seekable() else None
        except Exception:  # a user-provided file may raise anything
            place = None
        if place is not None:
            check_backup(file, lambda: self._check_wanted(future))
            file.seek(place)

    def _restore(self, event: Restoring, meta: SnapshotMeta, source: BinaryIO) -> None:
        place = self._ask_main(lambda answer: RestoreAsked(answer, meta, event.future, event.deadline))
        sink = Draft(self._begin(place))
        try:
            size = copy_all(source, sink, meta.size, lambda: self._check_wanted(event.future))
            sink.lineage = place.lineage
            # Flush here, so that the main thread, which finalizes the snapshot, is not blocked for long.
            sink.flush()
            self.is_reading = False
            meta = SnapshotMeta(
                sink.id,
                place.index,
                place.term,
                place.configuration,
                place.configuration_index,
                size,
                lineage=place.lineage,
            )
            if event.deadline is not None and self._node.runtime.now() >= event.deadline:
                raise EnqueueTimeoutError("timed out reading the snapshot. Nothing was changed")
            self._try_out(event, place, meta, sink)
        except BaseException:
            cancel(sink)
            raise

    def _begin(self, place: RestorePlace) -> SnapshotSink:
        return self._store.create(
            1, place.index, place.term, place.configuration, place.configuration_index, self._node.transport
        )

    def _try_out(self, event: Restoring, place: RestorePlace, meta: SnapshotMeta, draft: Draft) -> None:
        """Load the snapshot into the FSM and pass it to the leader. Roll back the FSM if either step fails."""
        self._ask_main(lambda answer: RestoreRead(answer, event.future))
        trial = Trial(self._node.runtime, meta, draft, self._answer)
        self._node.fsm.try_out(trial)
        sink: SnapshotSink = draft
        try:
            self._wait()
            if trial.rewritten is not None:
                cancel(draft)
                sink, size = self._write_rewritten(place, trial.rewritten)
                meta = replace(meta, id=sink.id, size=size)
            self._ask_main(lambda answer: RestoreWritten(answer, meta, sink, event.future))
            trial.keep()
        except RaftError as error:
            if sink is not draft:  # the caller cancels the staged snapshot
                cancel(sink)
            if self._is_ending():
                raise
            stands_at = replace(place, index=self._node.fsm.applied_index)
            old = trial.take_back(lambda: self._begin(stands_at))
            try:
                self._wait()
            except RaftShutdownError:
                raise error from None
            finally:
                if old is not None:
                    cancel(old)
            raise
        finally:
            trial.end()

    def _write_rewritten(self, place: RestorePlace, state: FSMSnapshot | bytes) -> tuple[SnapshotSink, int]:
        """Write the state that replaces the backup, and return the flushed, still open sink and its size.

        Raises:
            RaftError: If the state could not be written. Only this error type makes the FSM roll back.
        """
        sink = None
        try:
            sink = self._begin(place)
            size = persist(state, sink)
            sink.lineage = place.lineage
            sink.flush()
        except BaseException as error:  # includes SystemExit, because persist() runs user code
            if sink is not None:
                cancel(sink)
            if isinstance(error, RaftError | KeyboardInterrupt):
                raise
            raise SnapshotFailedError(
                f"failed to write the restored state: {error!r}. Nothing was changed"
            ) from error
        return sink, size

    def _check_wanted(self, restored: RaftFuture[None]) -> None:
        """Raise ``RaftError`` if the restore has been aborted, so that the rest of the snapshot is not read."""
        if self._is_ending():
            raise self._node.shut_down_error()
        if restored.done():
            raise SnapshotFailedError("the restore was aborted")

    def _ask_main(self, question: Callable[[Callable[[Any], None]], LeaderQuestion]) -> Any:
        """Send a request to the leader role on the main thread, and wait for the result.

        Raises:
            RaftError: If the leader rejects the request or the server stops.
        """
        self._node.inbox.put(question(self._answer))
        return self._wait()
