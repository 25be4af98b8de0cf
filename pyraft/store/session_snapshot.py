"""Sessions in front of the snapshot of the state machine that they are around.

``pyraft-sessions-1`` and a line end, then pieces of msgpack, each behind its length: the limits and the
number of sessions, each session by id.  The inner state machine's own bytes follow.  Without sessions
there are only those, as if nothing were around it; unless they begin as sessions do.
"""

from __future__ import annotations

from collections.abc import Iterator
from io import BufferedReader, RawIOBase
from typing import Any, BinaryIO, cast

from ..errors import ConfigError, CorruptStoreError
from ..fsm import FSMSnapshot
from ..snapshots.base import SnapshotSink
from .codec import pack, unpack
from .session_table import Session, SessionTable

MAGIC = b"pyraft-sessions-1\n"
_LENGTH_BYTES = 8


def as_stored(table: SessionTable, captured: FSMSnapshot | bytes) -> FSMSnapshot | bytes:
    """What ``FSM.snapshot`` is to return, given what the inner one returned."""
    if table.is_as_new() and isinstance(captured, bytes) and not captured.startswith(MAGIC):
        return captured
    sessions = [(id, *session.stored()) for id, session in table.open.items()]
    return SessionsSnapshot([table.most, len(sessions)], sessions, table.is_as_new(), captured)


class SessionsSnapshot(FSMSnapshot):
    """The sessions at some moment, and the inner state."""

    def __init__(
        self, header: list[int], sessions: list[Any], may_be_left_out: bool, inner: FSMSnapshot | bytes
    ) -> None:
        self._header = header
        self._sessions = sessions
        self._may_be_left_out = may_be_left_out
        self._inner = inner

    def persist(self, sink: SnapshotSink) -> None:
        """Write the sessions, and let the inner state machine write the rest."""
        if not self._may_be_left_out:
            for piece in self._pieces():
                sink.write(piece)
        elif isinstance(self._inner, FSMSnapshot):
            guarded = _Guarded(sink, b"".join(self._pieces()))
            self._inner.persist(guarded)
            guarded.settle()
            return
        else:
            sink.write(b"".join(self._pieces()))
        if isinstance(self._inner, FSMSnapshot):
            self._inner.persist(sink)
        else:
            sink.write(self._inner)

    def _pieces(self) -> Iterator[bytes]:
        yield MAGIC
        for value in (self._header, *sorted(self._sessions, key=lambda session: cast(int, session[0]))):
            packed = pack(value)
            yield len(packed).to_bytes(_LENGTH_BYTES) + packed

    def release(self) -> None:
        """Free the inner state, too."""
        if isinstance(self._inner, FSMSnapshot):
            self._inner.release()


class _Guarded(SnapshotSink):
    """Looks at the first bytes: some that look like sessions get an empty table in front of them."""

    def __init__(self, sink: SnapshotSink, empty_table: bytes) -> None:
        self._sink = sink
        self._empty_table = empty_table
        self._first: bytes | None = b""  # None: they have been written

    @property
    def id(self) -> str:
        return self._sink.id

    def write(self, data: bytes) -> int:
        if self._first is None:
            return self._sink.write(data)
        self._first += data
        if len(self._first) >= len(MAGIC) or not MAGIC.startswith(self._first):
            self.settle()
        return len(data)

    def settle(self) -> None:
        """Nothing follows that matters for the decision."""
        first, self._first = self._first, None
        if first:
            self._sink.write(self._empty_table + first if first.startswith(MAGIC) else first)

    def flush(self) -> None:
        self._sink.flush()

    def close(self) -> None:
        self.settle()
        self._sink.close()

    def cancel(self) -> None:
        self._first = None
        self._sink.cancel()


def read(source: BinaryIO) -> tuple[SessionTable, BinaryIO]:
    """The sessions, and a reader of the inner state's bytes.

    Raises:
        CorruptStoreError: they are not whole.
    """
    first = _read_up_to(source, len(MAGIC))
    if first != MAGIC:
        return SessionTable(), cast(BinaryIO, BufferedReader(_Again(first, source)))
    try:
        most, count = _read_value(source)
        table = SessionTable(most)
        for _ in range(count):
            id, ttl, next, answers = _read_value(source)
            table.add(id, Session(ttl, next, answers))
    except (ConfigError, ValueError, TypeError) as error:
        raise CorruptStoreError(f"the snapshot's sessions are not whole: {error}") from error
    return table, source


def _read_value(source: BinaryIO) -> Any:
    length = int.from_bytes(_read_up_to(source, _LENGTH_BYTES))
    data = _read_up_to(source, length)
    if len(data) != length:
        raise ValueError(f"{length} bytes were announced and {len(data)} are there")
    return unpack(data)


def _read_up_to(source: BinaryIO, length: int) -> bytes:
    """That many bytes, or all there are: a reader may return less than it is asked for."""
    parts = []
    while length > 0 and (part := source.read(min(length, 1 << 20))):
        parts.append(part)
        length -= len(part)
    return b"".join(parts)


class _Again(RawIOBase):
    """What was read already, and then the rest."""

    def __init__(self, first: bytes, source: BinaryIO) -> None:
        super().__init__()
        self._first = first
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        part = self._first[: len(buffer)] or self._source.read(len(buffer))
        self._first = self._first[len(part) :]
        buffer[: len(part)] = part
        return len(part)
