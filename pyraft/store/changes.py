"""The latest changes, for those who follow them: bounded in bytes, and nobody is waited for.

What a ``Store`` shows to those who read it.
"""

from __future__ import annotations

from bisect import bisect_right
from dataclasses import dataclass
from typing import NamedTuple

OVERHEAD = 100
"""Bytes that a key costs beside its text and value, about."""

_MOST_LOOKED_AT = 10_000


Change = tuple[str, bytes | None]
"""A key and its new value, None if it was deleted.  Plain tuples: the garbage collector soon leaves them alone."""


class Recent:
    """A ring of changes by the log index of the command that made them.

    A state that was restored may be older than what was there before, so a cursor of that time is none of this one's,
    although it is smaller than the next commands.
    """

    def __init__(self, most_bytes: int, start: int = 0) -> None:
        """Begin with the state after the command at ``start``."""
        self._start = start
        self._first_command = 0  # the index of the first one behind that; 0 = there was none yet
        self._floor = 0  # what happened up to this index is not here any more
        self._most_bytes = most_bytes
        self._bytes = 0
        self._first = 0  # place of the oldest; those in front of it are removed now and then
        self._indexes: list[int] = []
        self._changes: list[Change | None] = []

    def begin(self, index: int) -> None:
        """A command is applied, whether it changes something or not."""
        self._first_command = self._first_command or index

    def reaches(self, cursor: int) -> bool:
        """Whether all is here that has happened after ``cursor``."""
        if cursor == self._start:
            return not self._floor
        # Before the first command no other cursor is of this time, however small it is.
        return self._first_command > 0 and cursor >= max(self._floor, self._first_command)

    def add(self, index: int, change: Change) -> None:
        """Note a change; the oldest give way."""
        self._indexes.append(index)
        self._changes.append(change)
        self._bytes += _size(change)
        while self._bytes > self._most_bytes:
            self._drop_oldest()

    def after(self, cursor: int, last: int, most_bytes: int) -> tuple[int, list[tuple[int, Change]]]:
        """What happened after ``cursor``, and up to which index that is all; ``last`` is the latest one.

        Whole commands, as many as fit, and one at least.  Only if it ``reaches`` that cursor.
        """
        start = place = bisect_right(self._indexes, cursor, self._first)
        end, size = len(self._indexes), 0
        while place < end:
            if (size > most_bytes or place - start > _MOST_LOOKED_AT) and self._indexes[
                place
            ] != self._indexes[place - 1]:
                last = self._indexes[place - 1]
                break
            change = self._changes[place]
            assert change is not None
            size += _size(change)
            place += 1
        found = zip(self._indexes[start:place], self._changes[start:place], strict=True)
        return last, [(index, change) for index, change in found if change is not None]

    def _drop_oldest(self) -> None:
        """What else the same command did is below the floor then, too, so nobody is told a part of it."""
        change = self._changes[self._first]
        assert change is not None
        self._floor = self._indexes[self._first]
        self._bytes -= _size(change)
        self._changes[self._first] = None
        self._first += 1
        if self._first > 1000 and self._first * 2 > len(self._indexes):
            del self._indexes[: self._first], self._changes[: self._first]
            self._first = 0


def _size(change: Change) -> int:
    key, value = change
    return len(key) + len(value or b"") + OVERHEAD


class Entry(NamedTuple):
    """A key as it was at some index."""

    key: str
    value: bytes
    revision: int
    """The log index of the command that wrote it last."""


@dataclass(frozen=True, slots=True)
class Page:
    """Neighbouring keys, all as they were after the command at ``index``."""

    entries: list[Entry]
    index: int
    more: bool
    """There are others behind the last one: ask again with ``after`` = its key."""


@dataclass(frozen=True, slots=True)
class Changes:
    """What happened since a cursor, each key once, as it is now; or everything there is.

    Whoever has the state at the cursor and does this has the state at ``index``.
    """

    index: int
    """The next cursor."""
    puts: dict[str, Entry]
    deletes: list[str]
    is_whole: bool
    """``puts`` is the whole state: forget every key that is not in it."""

    @property
    def is_full(self) -> bool:
        """Whether ``puts`` is a full snapshot, in which case the reader must drop every key that is not in it."""
        return self.is_whole


class Sizes(NamedTuple):
    """For metrics."""

    keys: int
    bytes: int
    """Of keys, values and items, and about what they cost beside that."""
    tickets: int
    """Loans, and places in lines for them."""
