"""Our state machine reads a snapshot from outside before it becomes durable or is sent to anybody.

A file that no state machine can read would otherwise stop this server at every start, and, when the
caller tries again, the next leader.  The FSM thread captures the state, reads the new one, and then waits
for the snap thread's verdict: the new one stays, or the old one comes back.  Nothing is applied in between.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from enum import Enum
from typing import TYPE_CHECKING, BinaryIO, cast

from ...errors import FSMFailedError, RaftError, SnapshotFailedError
from ...fsm import FSM, BackupRewriter, FSMSnapshot
from ...runtime.threads import Runtime
from ...snapshots.base import SnapshotMeta, SnapshotSink
from .persist import persist, release_state

if TYPE_CHECKING:
    from tempfile import _TemporaryFileWrapper


class Verdict(Enum):
    """What becomes of a state that is on trial."""

    KEPT = "kept"
    TAKEN_BACK = "taken back"
    ENDED = "ended"


class Trial:
    """One snapshot from outside, and the state that it may replace.

    Attributes:
        meta: where it will stand if it is kept.
        verdict: what becomes of it; ENDED means that the server stops.
        rewritten: the state to store in place of the backup, if the FSM adjusted it.
    """

    def __init__(
        self,
        runtime: Runtime,
        meta: SnapshotMeta,
        draft: Draft,
        answer: Callable[[RaftError | None], None],
    ) -> None:
        """Prepare.

        Args:
            draft: what is to be read; durable, but no snapshot yet.
            answer: is told what is wrong with it, or None; and after a verdict against it again,
                once the old state is back.  Called on the FSM thread, where it must not block.
        """
        self.meta = meta
        self.answer = answer
        self.verdict = Verdict.ENDED
        self.rewritten: FSMSnapshot | bytes | None = None
        self._draft = draft
        self._before: FSMSnapshot | bytes | None = None
        self._why_no_way_back = ""
        self._way_back: Callable[[], BinaryIO] | None = None
        self._has_verdict = runtime.signal()

    # -- the FSM thread ------------------------------------------------------------------------

    def read(self, fsm: FSM) -> SnapshotFailedError | None:
        """Let ``fsm`` have the new state; return what is wrong if it cannot read it."""
        try:
            before = fsm.snapshot()
            if isinstance(before, FSMSnapshot | bytes):
                self._before = before
            else:
                self._why_no_way_back = f"FSM.snapshot returned {type(before).__name__}"
        except BaseException as raised:  # perhaps that is why somebody restores a backup
            self._why_no_way_back = f"FSM.snapshot failed with {raised!r}"
        try:
            with self._draft.read_back() as source:
                if not isinstance(fsm, BackupRewriter):
                    fsm.restore(source)
                elif fsm.restore_backup(source, self.meta.index):
                    self.rewritten = fsm.snapshot()
                    if not isinstance(self.rewritten, FSMSnapshot | bytes):
                        raise TypeError(f"FSM.snapshot returned {type(self.rewritten).__name__}")
        except BaseException as raised:  # SystemExit, too: the thread is not the FSM's to end
            error = SnapshotFailedError(
                f"the state machine cannot read this backup: FSM.restore failed with {raised!r}. Nothing has changed, "
                f"and nobody else was given it. Is it the right file, and of this version of the program?"
            )
            error.__cause__ = raised
            return error
        return None

    def wait(self) -> Verdict:
        """Block until there is a verdict; the snap thread gives one whatever happens to it."""
        self._has_verdict.wait()
        return self.verdict

    def go_back(self, fsm: FSM) -> None:
        """Let ``fsm`` have its old state again.

        Raises:
            FSMFailedError: it cannot be had; the server must stop, and finds it at its next start.
        """
        try:
            if self._way_back is None:
                raise SnapshotFailedError(self._why_no_way_back or "it could not be written")
            with self._way_back() as source:
                fsm.restore(source)
        except BaseException as raised:
            raise FSMFailedError(
                f"a backup was not restored, and the state machine has not got its old state again ({raised!r}), so "
                f"this server stops. On its disk nothing has changed: start it again, and do not restore that backup "
                f"on another server"
            ) from raised

    # -- the snap thread -----------------------------------------------------------------------

    def keep(self) -> None:
        """The new state stays."""
        self.verdict = Verdict.KEPT
        self._has_verdict.set()

    def take_back(self, make_sink: Callable[[], SnapshotSink]) -> Draft | None:
        """The old state is to come back; return what the caller cancels when that is done.

        ``make_sink``: makes a place for it on the disk.
        """
        before, draft = self._before, None
        try:
            if isinstance(before, bytes):
                self._way_back = lambda: io.BytesIO(before)
            elif before is not None:
                draft = Draft(make_sink())
                persist(before, draft)
                self._way_back = draft.read_back
        except BaseException as raised:
            self._why_no_way_back = f"it could not be written: {raised!r}"
        self.verdict = Verdict.TAKEN_BACK
        self._has_verdict.set()
        return draft

    def end(self) -> None:
        """Free what was captured.  Whatever became of it, there is a verdict now."""
        self._has_verdict.set()
        for state in (self._before, self.rewritten):
            if state is not None:
                release_state(state)


class Draft(SnapshotSink):
    """A sink whose bytes can be read before it is closed, also where the store's own cannot do that."""

    def __init__(self, sink: SnapshotSink) -> None:
        self._sink = sink
        self._copy: _TemporaryFileWrapper[bytes] | None = None
        if type(sink).read_back is SnapshotSink.read_back:
            from tempfile import TemporaryFile

            self._copy = cast("_TemporaryFileWrapper[bytes]", TemporaryFile())  # noqa: SIM115  (closed by its reader)

    @property
    def id(self) -> str:
        return self._sink.id

    def write(self, data: bytes) -> int:
        if self._copy is not None:
            self._copy.write(data)
        return self._sink.write(data)

    def flush(self) -> None:
        self._sink.flush()

    def read_back(self) -> BinaryIO:
        if self._copy is not None:
            self._copy.seek(0)
            return cast(BinaryIO, self._copy)
        source = self._sink.read_back()
        assert source is not None
        return source

    def close(self) -> None:
        self._sink.lineage = self.lineage
        self._sink.close()

    def cancel(self) -> None:
        self._sink.cancel()
