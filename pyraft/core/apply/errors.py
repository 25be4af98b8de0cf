"""What a server says when its state machine has raised where it must not.

Exceptions of the state machine's that are a command's answer: counted, and told where nobody reads them.

Whoever reads a future's error says so to the ``_Raised`` that goes with it.  One that is let go
of unread leaves a note, which the main thread turns into a line of the log; a command that
succeeds pays nothing for this.
"""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from math import inf
from typing import Any, BinaryIO, NamedTuple

from ...errors import FSMFailedError, NodeFailedError, StorageError
from ...futures import RaftFuture
from ...log import Log
from ...metrics import Metrics
from ...snapshots.base import SnapshotMeta
from .events import Restore

_log = logging.getLogger(__name__)

_SAY_SO_EVERY = 60.0  # seconds


def restore_failure(meta: SnapshotMeta, error: BaseException) -> FSMFailedError:
    """What happened, what it means, what to do now."""
    return FSMFailedError(
        f"FSM.restore failed on snapshot {meta.id} (entry {meta.index}, {meta.size} bytes) with {error!r}: without the "
        f"state there is nothing to apply entries to, so the server does not run. Nothing is lost: mend the FSM, or "
        f"restore the snapshot elsewhere to see what is wrong with it, and start the server again"
    )


def fsm_failure(call: str | None, log: Log, error: BaseException) -> FSMFailedError:
    """What happened, what it means, what to do now."""
    return FSMFailedError(
        f"FSM.{call or 'apply'} failed at entry {log.index} (term {log.term}) with {error!r}, which depends on this "
        f"server: applying the next entry would make its state differ from the others', so it stopped. Mend "
        f"the cause (a full disk, memory, the FSM's code) and start it again; the entry is applied anew. If it "
        f"stops every server, deploy an FSM that handles the entry and start them again: "
        f"see docs/operations/troubleshooting.md"
    )


def open_state(event: Restore) -> BinaryIO:
    """What the state machine is to read; NodeFailedError if that is gone."""
    try:
        return event.open()
    except NodeFailedError:
        raise
    except Exception as error:
        # Where few are kept, one that was received and then refused may have taken its place.
        raise StorageError(
            f"snapshot {event.meta.id}, whose state the FSM is to have, cannot be opened any more: {error!r}. Start "
            f"the server again: it begins with the newest one that can be read"
        ) from error


class _Note(NamedTuple):
    entry: int
    error: BaseException


class _Raised:
    """Goes with the future of a command that raised.  When the last reference is gone, nobody can read it any more."""

    __slots__ = ("_errors", "_note")

    def __init__(self, errors: RaisedErrors, note: _Note) -> None:
        self._errors = errors
        self._note: _Note | None = note

    def was_read(self) -> None:
        """Somebody has looked at the exception."""
        self._note = None

    def __del__(self) -> None:
        # On any thread, at any point of its code, and when the interpreter ends: nothing here may wait or raise.
        note = self._note
        if note is not None:
            with suppress(BaseException):
                self._errors._nobody_read(note)


class RaisedErrors:
    """Those of one server.

    Attributes:
        unread: how many were let go of unread.
    """

    def __init__(self, server_id: str, metrics: Metrics) -> None:
        self._server_id = server_id
        self._metrics = metrics
        self._unread: deque[_Note | None] = deque()  # the first with what it was, the others to be counted
        self._told = 0
        self._unasked: _Note | None = None  # the latest of a command that no caller here waits for
        self._unasked_since = 0
        self._say_at = -inf
        self._say_unasked_at = -inf
        self._closed = False

    @property
    def unread(self) -> int:
        return self._told + len(self._unread)

    def answer(self, log: Log, error: Exception, future: RaftFuture[Any] | None) -> None:
        """Finish the ``future`` of the command ``log`` with what it raised.  On the FSM thread."""
        self._metrics.apply_errors_total += 1
        note = _Note(log.index, error)
        if future is None:
            self._unasked = note
            self._unasked_since += 1
        else:
            future.try_set_raised(error, _Raised(self, note).was_read)

    def _nobody_read(self, note: _Note) -> None:
        is_first = not self._unread
        self._unread.append(note if is_first else None)
        if self._closed and is_first:
            self._say_unread()

    def say(self, now: float) -> None:
        """Write down what has come together, at most once a minute.  Main thread."""
        if self._unread and now >= self._say_at:
            self._say_at = now + _SAY_SO_EVERY
            self._say_unread()
        note = self._unasked
        if note is not None and now >= self._say_unasked_at:
            self._say_unasked_at = now + _SAY_SO_EVERY
            count, self._unasked_since, self._unasked = self._unasked_since, 0, None
            _log.info(
                "the state machine raised for commands that other servers were asked for count=%d latest_entry=%d "
                "error=%r [id=%s]",
                count,
                note.entry,
                note.error,
                self._server_id,
            )

    def close(self) -> None:
        """The server has ended: say what is left, and from now on the next one at once."""
        if self._unread:
            self._say_unread()
        self._closed = True

    def _say_unread(self) -> None:
        notes = []
        with suppress(IndexError):
            while True:
                notes.append(self._unread.popleft())
        self._told += len(notes)
        for note in notes:
            if note is not None:
                more = f", as did {len(notes) - 1} more" if len(notes) > 1 else ""
                _log.warning(
                    "the state machine raised for the command of entry %d%s, and nobody read the future: %r [id=%s]",
                    note.entry,
                    more,
                    note.error,
                    self._server_id,
                    exc_info=note.error,
                )
                return
