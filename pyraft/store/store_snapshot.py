"""The state of a ``Store`` as a stream of bytes: written while commands go on, read piece by piece.

``pyraft-store-1`` and a line end, then values of msgpack one after the other: how many keys and shelves
there are and what else the state has, each key, each shelf.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, BinaryIO, NamedTuple

import msgpack

from ..errors import CorruptStoreError
from ..fsm import FSMSnapshot
from ..snapshots.base import SnapshotSink
from .semaphores import Captured, Shelves, stored
from .table import Cell

MAGIC = b"pyraft-store-1\n"

_CHUNK = 256 * 1024
_LARGEST_VALUE = 1 << 30


class Header(NamedTuple):
    """What the state has beside keys and shelves."""

    applied: int
    most_bytes: int


class StoreSnapshot(FSMSnapshot):
    """A copy of the dictionary, and of what else there is."""

    def __init__(self, header: Header, cells: dict[str, Cell], shelves: list[Captured]) -> None:
        self._header = header
        self._cells = cells
        self._shelves = shelves

    def persist(self, sink: SnapshotSink) -> None:
        """Write everything, in order, so that equal states give equal bytes."""
        pack = msgpack.Packer().pack
        parts, size = [MAGIC], 0
        for value in self._values():
            part = pack(value)
            parts.append(part)
            size += len(part)
            if size >= _CHUNK:
                sink.write(b"".join(parts))
                parts, size = [], 0
        sink.write(b"".join(parts))

    def _values(self) -> Iterator[Any]:
        yield [*self._header, len(self._cells), len(self._shelves)]
        for key in sorted(self._cells):
            yield [key, *self._cells[key]]
        for shelf in sorted(self._shelves, key=lambda one: one.name):
            yield stored(shelf)

    def release(self) -> None:
        """Free the copy."""
        self._cells, self._shelves = {}, []


def read(source: BinaryIO) -> tuple[Header, dict[str, Cell], Shelves]:
    """The state that ``source`` has.

    Raises:
        CorruptStoreError: it is not the state of a Store, or not all of it.
    """
    magic = b""
    while len(magic) < len(MAGIC) and (part := source.read(len(MAGIC) - len(magic))):
        magic += part
    if magic != MAGIC:
        raise CorruptStoreError(
            f"the snapshot is not of a Store that this version knows: it begins with {magic!r}"
        )
    values = msgpack.Unpacker(source, max_buffer_size=_LARGEST_VALUE)
    try:
        *header, keys, names = next(values)
        cells: dict[str, Cell] = {}
        for _ in range(keys):
            key, value, revision, session = next(values)
            cells[key] = (value, revision, session)
        shelves = Shelves()
        for _ in range(names):
            shelves.restore_shelf(next(values))
        if next(values, None) is not None:
            raise ValueError("something follows its end")
        return Header(*header), cells, shelves
    except (StopIteration, ValueError, TypeError) as error:
        raise CorruptStoreError(f"the snapshot of the Store is not whole: {error!r}") from error
