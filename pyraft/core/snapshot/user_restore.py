"""The snap thread's part in Raft.restore: read the bytes, let our FSM try them, let the leader go on from there."""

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
"""Behind a restored snapshot the log goes on, and must have room there."""


@dataclass(frozen=True, slots=True)
class Restoring:
    """A snapshot from outside is to replace the state of the cluster.

    Attributes:
        meta: what ``source`` reads; None if that is a backup, which says so itself.
        deadline: until when it must have been read, an instant of the runtime's clock, or None.
    """

    meta: SnapshotMeta | None
    source: Source
    future: RaftFuture[None]
    deadline: float | None


class OutsideSnapshots:
    """Brings them to the disk.  Every call is on the snap thread."""

    def __init__(
        self,
        node: Parts,
        store: SnapshotStore,
        answer: Callable[[Any], None],
        wait: Callable[[], Any],
        is_ending: Callable[[], bool],
    ) -> None:
        """Prepare.

        Args:
            answer: leaves an answer in the snap thread's inbox.  Any thread.
            wait: the next answer; raises it if it is a RaftError, or one if the server stops.
            is_ending: whether the server stops.
        """
        self._node = node
        self._store = store
        self._answer = answer
        self._wait = wait
        self._is_ending = is_ending
        self.is_reading = False  # the user's reader runs, which may not return

    def restore(self, event: Restoring) -> None:
        """Let the cluster go on from there.

        Raises:
            RaftError: it does not, or nobody knows: then the server stops.
        """
        from ...snapshots.backup_file import opened, read_backup  # here: `import pyraft` stays light

        self.is_reading = True
        try:
            if event.meta is not None:
                self._restore(event, event.meta, cast(BinaryIO, event.source))
                return
            with opened(event.source) as file:
                self._check_first(file, event.future)
                meta, state = read_backup(file)
                if meta.index > LARGEST_INDEX:
                    raise SnapshotFailedError(f"the backup's index {meta.index} is no log index")
                self._restore(event, meta, state)
        finally:
            self.is_reading = False

    def _check_first(self, file: BinaryIO, future: RaftFuture[None]) -> None:
        """Look at the whole backup, if it can be read twice, before commands have to wait for it."""
        from ...snapshots.backup_file import check_backup

        try:
            place = file.tell() if file.seekable() else None
        except Exception:  # the file is the user's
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
            sink.flush()  # here: the main thread, which completes it, has heartbeats to answer for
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
                raise EnqueueTimeoutError(
                    "reading the snapshot took longer than the caller allowed: nothing has changed"
                )
            self._try_out(event, place, meta, sink)
        except BaseException:
            cancel(sink)
            raise

    def _begin(self, place: RestorePlace) -> SnapshotSink:
        return self._store.create(
            1, place.index, place.term, place.configuration, place.configuration_index, self._node.transport
        )

    def _try_out(self, event: Restoring, place: RestorePlace, meta: SnapshotMeta, draft: Draft) -> None:
        """Let our FSM read it, and then the leader go on from there; otherwise the FSM gets its old state again."""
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
            if sink is not draft:  # the caller cancels the draft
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
        """Write the state that replaces the backup; return the flushed, still open sink and its size.

        Raises:
            RaftError: the state could not be written.  Only this error type makes the FSM roll back.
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
                f"failed to write the restored state: {error!r}. Nothing has changed"
            ) from error
        return sink, size

    def _check_wanted(self, restored: RaftFuture[None]) -> None:
        """Raise RaftError if a snapshot from outside need not be read to its end."""
        if self._is_ending():
            raise self._node.shut_down_error()
        if restored.done():
            raise SnapshotFailedError("nobody waits for it any more")

    def _ask_main(self, question: Callable[[Callable[[Any], None]], LeaderQuestion]) -> Any:
        """Ask the leader role; return its answer.

        Raises:
            RaftError: what it answered, or the server stops.
        """
        self._node.inbox.put(question(self._answer))
        return self._wait()
