"""How many bytes the log has, and where they are: so that it can be bounded in bytes, too.

The main thread notes every 64 KiB that it appends.  What was there when the server started is read
once, backwards, in pieces, and no further than somebody wants to know.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...log import Log

_MARK_BYTES = 64 * 1024
_LARGE_BYTES = 4096
_PIECE_BYTES = 1024 * 1024
_MOST_AT_ONCE = 4096


class _Mark(NamedTuple):
    """The entries up to ``last`` take ``upto`` bytes, counted from the start: negative for what was there."""

    upto: int
    last: int


class LogSizes:
    """Of one log.  The main thread changes it, any thread reads.

    Attributes:
        total: bytes appended since the start.
    """

    def __init__(self, last: int) -> None:
        """A log that ends with the entry ``last``."""
        self.total = 0
        self._marks = [_Mark(0, last)]  # only ever longer, until it is replaced whole
        self._older: Sequence[_Mark] = ()  # of what was there at the start, as far as it was read
        self._next_mark = _MARK_BYTES

    def grow(self, logs: Sequence[Log], size: int) -> None:
        """``logs`` were appended, which take ``size`` bytes."""
        if self.total + size < self._next_mark:
            self.total += size
        elif size > len(logs) * _LARGE_BYTES:
            for log in logs:  # a batch of large ones may be most of what is to stay
                self._grow(log.index, len(log.encoded))
        else:
            self._grow(logs[-1].index, size)

    def _grow(self, last: int, size: int) -> None:
        self.total += size
        if self.total >= self._next_mark:
            self._marks.append(_Mark(self.total, last))
            self._next_mark = self.total + _MARK_BYTES

    def cut(self, first: int) -> None:
        """The entries from ``first`` on are gone."""
        if self._marks[-1].last < first:
            return
        kept = [mark for mark in (*self._older, *self._marks) if mark.last < first]
        gone = self.total - kept[-1].upto if kept else 0
        self._marks = [_Mark(mark.upto + gone, mark.last) for mark in kept] or [_Mark(self.total, first - 1)]
        self._older = ()

    def forget(self, last: int) -> None:
        """The entries up to ``last`` are gone."""
        gone = bisect_right(self._marks, last, key=_last_of) - 1
        if gone > 0:
            self._marks = self._marks[gone:]
            self._older = ()

    def behind(self, index: int) -> int:
        """About how many bytes the entries after ``index`` take: rather too few than too many."""
        marks = self._marks
        if marks[0].last > index:
            marks = [*self._older, marks[0]]
        place = bisect_right(marks, index, key=_last_of)
        if place and marks[place - 1].last == index:
            place -= 1
        return self.total - marks[place].upto if place < len(marks) else 0

    def begins(self, size: int) -> int:
        """Index of the first of the newest entries that take ``size`` bytes or a little more; 0 if all take less."""
        marks, wanted = self._marks, self.total - size
        if marks[0].upto > wanted:
            marks = [*self._older, marks[0]]
        place = bisect_right(marks, wanted, key=_upto_of)
        return marks[place - 1].last + 1 if place else 0

    def look_back(self, size: int, first: int, read: Callable[[int, int, int], Sequence[Log]]) -> None:
        """Find out about ``size`` bytes of what was there at the start, or all from ``first`` on.

        ``read`` is ``NodeLog.read``, and may raise.  For one thread, once.
        """
        end = self._marks[0].last
        older: list[_Mark] = []
        found, at_once = 0, 1
        while end >= max(first, 1) and found <= size:
            next = start = max(first, end - at_once + 1)
            before = found
            while next <= end:
                logs = read(next, end, _PIECE_BYTES)
                found += sum([len(log.encoded) for log in logs])
                next = logs[-1].index + 1
            end = start - 1
            older.insert(0, _Mark(-found, end))
            if found - before < _MARK_BYTES:
                at_once = min(2 * at_once, _MOST_AT_ONCE)
        self._older = older


def _last_of(mark: _Mark) -> int:
    return mark.last


def _upto_of(mark: _Mark) -> int:
    return mark.upto
