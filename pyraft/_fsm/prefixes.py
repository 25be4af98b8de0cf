"""Write and read the optional data that pyraft puts before an application's snapshot.

``Sessions`` and ``VersionedFSM`` may write a *prefix*, which a restore recognizes by its first bytes, the *mark*. They
omit a prefix that has nothing to say, so the snapshot keeps the application's own format. If the application's data
happens to start with the mark, the prefix is written anyway, or a restore would mistake that data for a prefix.
"""

from io import RawIOBase
from typing import Any, BinaryIO

from ..fsm import FSMSnapshot
from ..snapshots.base import SnapshotSink
from .sinks import persist_checked

_CHUNK_BYTES = 1 << 20


def persist_unambiguously(captured: FSMSnapshot, sink: SnapshotSink, mark: bytes, prefix: bytes) -> None:
    """Write ``captured``, preceded by ``prefix`` only if the data itself starts with ``mark``."""
    guarded = _DisambiguatingSink(sink, mark, prefix)
    persist_checked(captured, guarded)
    guarded.write_buffered()


class _DisambiguatingSink(SnapshotSink):
    """A sink that holds back the first bytes until it knows whether they are the mark."""

    def __init__(self, sink: SnapshotSink, mark: bytes, prefix: bytes) -> None:
        self._sink, self._mark, self._prefix = sink, mark, prefix
        self.size = 0  # For ``persist_checked``.
        self._first: bytes | None = b""  # None once the first bytes are written.

    @property
    def id(self) -> str:
        return self._sink.id

    def write(self, data: bytes) -> int:
        self.size += len(data)
        if self._first is None:
            return self._sink.write(data)
        self._first += data
        if len(self._first) >= len(self._mark) or not self._mark.startswith(self._first):
            self.write_buffered()
        return len(data)

    def write_buffered(self) -> None:
        first, self._first = self._first, None
        if first:
            self._sink.write(self._prefix + first if first.startswith(self._mark) else first)

    def flush(self) -> None:
        self._sink.flush()

    def close(self) -> None:
        self.write_buffered()
        self._sink.close()

    def cancel(self) -> None:
        self._first = None
        self._sink.cancel()


def read_up_to(source: BinaryIO, length: int) -> bytes:
    """Read ``length`` bytes, retrying short reads. Fewer are returned only at the end of the stream."""
    parts = []
    while length > 0 and (part := source.read(min(length, _CHUNK_BYTES))):
        parts.append(part)
        length -= len(part)
    return b"".join(parts)


class PrefixedReader(RawIOBase):
    """A stream that replays bytes that were already read, and then continues with their source."""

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
