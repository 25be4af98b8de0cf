"""The keys of a ``Store``: values, revisions, order, size, and which session they go with.

Keys in order, in pieces, so that a new one moves its neighbours only and not a million others.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from .changes import OVERHEAD, Entry, Page

Cell = tuple[bytes, int, int]
"""Value, revision, session (0 = none).  Plain tuples: the garbage collector soon leaves them alone."""

_PIECE = 1024
"""Most keys in a piece.  In one piece a new key costs 64 µs among 100,000, and 941 among a million."""


class Read(NamedTuple):
    """How much a reader takes at once."""

    most_keys: int
    most_bytes: int


class Table:
    """Keys and what belongs to them.  Not for several threads at once.

    Attributes:
        cells: by key.
        bytes: what they take, about.
    """

    def __init__(self, cells: dict[str, Cell]) -> None:
        self.cells = cells
        self.bytes = sum(_size(key, cell[0]) for key, cell in cells.items())
        self._order = SortedKeys(cells)
        self._bound: dict[int, set[str]] = {}
        for key, (_, _, session) in cells.items():
            self._bind(key, session)

    def revision(self, key: str) -> int:
        """0 if there is no such key."""
        cell = self.cells.get(key)
        return cell[1] if cell else 0

    def put(self, key: str, value: bytes, revision: int, session: int) -> None:
        """Write a key; with a session it goes when that ends."""
        old = self.cells.get(key)
        if old is None:
            self._order.add(key)
            self.bytes += _size(key, value)
        else:
            self.bytes += len(value) - len(old[0])
            if old[2] != session:
                self._unbind(key, old[2])
        self.cells[key] = (value, revision, session)
        self._bind(key, session)

    def delete(self, key: str) -> bool:
        """Remove a key; return whether it was there."""
        old = self.cells.pop(key, None)
        if old is None:
            return False
        self._order.remove(key)
        self.bytes -= _size(key, old[0])
        self._unbind(key, old[2])
        return True

    def bound_to(self, session: int) -> list[str]:
        """The keys that go with a session, in order."""
        return sorted(self._bound.get(session, ()))

    def growth(self, puts: dict[str, bytes], deletes: list[str]) -> int:
        """By how many bytes the table would grow."""
        cells, grown = self.cells, 0
        for key, value in puts.items():
            old = cells.get(key)
            grown += _size(key, value) if old is None else len(value) - len(old[0])
        for key in deletes:
            old = cells.get(key)
            grown -= _size(key, old[0]) if old else 0
        return grown

    def page(self, prefix: str, after: str, index: int, most: Read) -> Page:
        """The first keys behind ``after``; one at least, however large."""
        entries: list[Entry] = []
        size = 0
        for key in self._order.since(prefix, after):
            value, revision, _ = self.cells[key]
            size += _size(key, value)
            if entries and (len(entries) >= most.most_keys or size > most.most_bytes):
                return Page(entries, index, True)
            entries.append(Entry(key, value, revision))
        return Page(entries, index, False)

    def all(self, prefix: str) -> Iterator[tuple[str, Cell]]:
        """Everything under a prefix, in order."""
        cells = self.cells
        return ((key, cells[key]) for key in self._order.since(prefix, ""))

    def _bind(self, key: str, session: int) -> None:
        if session:
            self._bound.setdefault(session, set()).add(key)

    def _unbind(self, key: str, session: int) -> None:
        if session:
            keys = self._bound[session]
            keys.discard(key)
            if not keys:
                del self._bound[session]


def _size(key: str, value: bytes) -> int:
    return len(key) + len(value) + OVERHEAD


class SortedKeys:
    """A sorted set of texts.  Not for several threads at once."""

    def __init__(self, keys: Iterable[str] = ()) -> None:
        ordered = sorted(keys)
        half = _PIECE // 2
        self._pieces = [ordered[start : start + half] for start in range(0, len(ordered), half)]
        self._lasts = [piece[-1] for piece in self._pieces]

    def add(self, key: str) -> None:
        """Take in a key that is not there yet."""
        if not self._pieces:
            self._pieces, self._lasts = [[key]], [key]
            return
        place = min(bisect_left(self._lasts, key), len(self._lasts) - 1)
        piece = self._pieces[place]
        insort(piece, key)
        if len(piece) > _PIECE:
            half = len(piece) // 2
            self._pieces[place : place + 1] = [piece[:half], piece[half:]]
            self._lasts[place : place + 1] = [piece[half - 1], piece[-1]]
        else:
            self._lasts[place] = piece[-1]

    def remove(self, key: str) -> None:
        """Take out a key that is there."""
        place = bisect_left(self._lasts, key)
        piece = self._pieces[place]
        del piece[bisect_left(piece, key)]
        if piece:
            self._lasts[place] = piece[-1]
        else:
            del self._pieces[place], self._lasts[place]

    def since(self, prefix: str, after: str) -> Iterator[str]:
        """Those that begin with ``prefix`` and come behind ``after``, in order."""
        if after >= prefix:
            place = bisect_right(self._lasts, after)
            first = bisect_right(self._pieces[place], after) if place < len(self._pieces) else 0
        else:
            place = bisect_left(self._lasts, prefix)
            first = bisect_left(self._pieces[place], prefix) if place < len(self._pieces) else 0
        for number in range(place, len(self._pieces)):
            piece = self._pieces[number]
            for key in piece[first:] if first else piece:
                if not key.startswith(prefix):
                    return
                yield key
            first = 0
