"""The running checksum of one server's log: kept while entries pass, found again for any of them.

The main thread writes; any thread reads.  Values are remembered at the ends of batches, thinned out
as the log grows; for an entry in between, those from the nearest one on are read.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import pairwise
from math import inf
from typing import NamedTuple
from zlib import crc32

from ...errors import RaftError
from ...log import Log
from ..rules.election import LogPosition
from ..rules.log_checksum import Lineage, Mark, add_to_checksum, decode_lineage, encode_lineage, encode_one

APART_ENTRIES = 512
"""So many are read at most to find the checksum of one in between."""
_APART_BYTES = 1024 * 1024
_FEWEST_TO_THIN = 1024
_MOST_STARTS = 16
_READ_BYTES = 1024 * 1024
_PLACE = struct.Struct(">QQ")
_NO_MARK = Mark(0, 0, 0)


class _Point(NamedTuple):
    entry: int  # its index
    value: int
    size: int  # bytes of all entries up to here


class RunningChecksum:
    """Of the entries after ``since``; see rules/lineage.py for what it is made of.

    Attributes:
        marks: at the powers of two, and where the latest terms begin.
    """

    def __init__(self, read: Callable[[int, int, int], list[Log]]) -> None:
        """Args: read: entries from the first index on, at most to the second, at most so many bytes."""
        self._read = read
        self.since = 0
        self.marks: tuple[Mark, ...] = ()
        self._term = 0  # of the last entry
        self._points = [_Point(0, 0, 0)]  # ascending; the last is the log's end
        self._thin_at = _FEWEST_TO_THIN
        self._generation = 0  # odd while one count is being replaced by another

    # -- any thread ------------------------------------------------------------------------

    @property
    def end(self) -> int:
        """Index of the last entry that is counted in."""
        return self._points[-1].entry

    def at(self, index: int) -> int | None:
        """The checksum up to and with the entry at ``index``; None if it is not known here."""
        points = self._points
        end = points[-1]
        if index == end.entry:
            return end.value
        last_but_one = points[-2:][0]  # looked up once: main may append between two looks
        if index == last_but_one.entry:  # what a leader has just appended to
            return last_but_one.value
        before = bisect_right(points, (index, inf)) - 1
        if before < 0 or index > end.entry:
            return None
        value, first = points[before].value, points[before].entry + 1
        try:
            while first <= index:
                logs = self._read(first, index, _READ_BYTES)
                value, first = add_to_checksum(value, logs), first + len(logs)
        except RaftError:  # compacted, or damaged: somebody else will say so
            return None
        return value

    def lineage(self, *positions: LogPosition) -> bytes:
        """What to tell others of this log: its marks, and the checksums at ``positions``; empty if there are none."""
        since, marks = self.since, self.marks
        return encode_lineage(Lineage(since, marks + self._at_positions(positions)))

    def upto(self, position: LogPosition) -> bytes:
        """The lineage of the log that ends at ``position``; empty if it is not known."""
        generation = self._generation
        since, marks, here = self.since, self.marks, self._at_positions((position,))
        # Parts of two counts would be stored with a snapshot, and make its log look like another cluster's.
        if not here or generation % 2 or generation != self._generation:
            return b""
        return encode_lineage(Lineage(since, tuple(m for m in marks if m.entry < position.index) + here))

    def after_restore(self, position: LogPosition, committed: int) -> bytes:
        """The lineage of the log that goes on at ``position``, behind the end, with a state from outside.

        What was not ``committed`` may be replaced on other servers, should they go on without that state.
        """
        value = crc32(_PLACE.pack(position.term, position.index), self._points[-1].value)
        marks = (mark for mark in self.marks if mark.entry <= committed)
        return encode_lineage(Lineage(self.since, (*marks, Mark(position.index, position.term, value))))

    def name(self, position: LogPosition) -> bytes:
        """The lineage with the checksum at ``position`` alone; empty if it is not known."""
        index = position.index
        value = self.at(index) if index else None
        return b"" if value is None else encode_one(self.since, index, position.term, value)

    def history_at(self, index: int) -> int:
        """The checksum at the last mark up to ``index``: other logs that have such an entry differ in it.  0 = unknown.

        All members have the same marks but for rare ones, which a start or a cut log leaves out or adds.
        """
        return max((mark for mark in self.marks if mark.entry <= index), default=_NO_MARK).value

    def _at_positions(self, positions: Sequence[LogPosition]) -> tuple[Mark, ...]:
        values = [(position, self.at(position.index)) for position in positions if position.index]
        return tuple(
            Mark(position.index, position.term, value) for position, value in values if value is not None
        )

    # -- main thread -----------------------------------------------------------------------

    def begin(self, position: LogPosition, lineage: bytes) -> None:
        """Go on after ``position``, with what a snapshot of it says; from there on if that is nothing."""
        said = decode_lineage(lineage)
        self._generation += 1
        self._replace_count(position, said)
        self._generation += 1

    def _replace_count(self, position: LogPosition, said: Lineage | None) -> None:
        self._term = position.term
        marks = () if said is None else said.marks
        here = [mark for mark in marks if mark.entry == position.index]
        if said is None or (position.index and not here):
            self.since, self.marks = position.index, ()
            self._points = [_Point(position.index, 0, 0)]
            return
        self.since = said.since
        self.marks = tuple(
            mark
            for mark in marks
            if mark.entry < position.index or (mark.entry == position.index and _is_power(mark.entry))
        )
        self._points = [_Point(position.index, here[0].value if here else 0, 0)]

    def take_over(self, position: LogPosition, lineage: bytes) -> None:
        """Count as the leader does, who agrees with us at ``position``, unless ours is of the whole log.

        So that servers which began to count at different entries can compare again.
        """
        if not self.since or position.index != self.end:
            return
        said = decode_lineage(lineage)
        if said is not None and said.since != self.since and position.index in [m.entry for m in said.marks]:
            self.begin(position, lineage)

    def append(self, logs: Sequence[Log], size: int) -> None:
        """``logs``, of ``size`` bytes, follow what was there."""
        end = self._points[-1]
        first, last = logs[0].index, logs[-1].index
        if first != end.entry + 1:  # a store may have gaps, and a checksum has none
            self.begin(LogPosition(0, first - 1), b"")
            end = self._points[-1]
        value = end.value
        if 1 << last.bit_length() - 1 >= first or logs[-1].term != self._term:
            value, logs = self._mark(value, logs)
        self._points.append(_Point(last, add_to_checksum(value, logs), end.size + size))
        if len(self._points) >= self._thin_at:
            self._thin_out()

    def cut(self, last: int) -> None:
        """The entries after ``last`` are about to go.  Call this while they are there."""
        value = self.at(last)
        if value is None:
            self.begin(LogPosition(0, last), b"")
            return
        kept = [point for point in self._points if point.entry < last]
        self._points = [*kept, _Point(last, value, kept[-1].size if kept else 0)]
        self.marks = tuple(mark for mark in self.marks if mark.entry <= last)
        self._term = 0  # what follows is of a leader that may have begun here

    def forget(self, upto: int) -> None:
        """The entries up to ``upto`` are about to go.  Call this while they are there."""
        value = self.at(upto)
        if value is None:  # counting began later
            return
        kept = [point for point in self._points if point.entry > upto]
        size = max(point.size for point in self._points if point.entry <= upto)
        self._points = [_Point(upto, value, size), *kept]

    def _mark(self, value: int, logs: Sequence[Log]) -> tuple[int, Sequence[Log]]:
        """Note where logs are compared; return the checksum at the last such entry, and the entries behind it."""
        done = 0
        for count in self._places_of_marks(logs):
            log = logs[count - 1]
            value = add_to_checksum(value, logs[done:count])
            self.marks = (*self.marks, Mark(log.index, log.term, value))
            done = count
        starts = [mark for mark in self.marks if not _is_power(mark.entry)]
        if len(starts) > _MOST_STARTS:
            old = starts[-_MOST_STARTS].entry
            self.marks = tuple(mark for mark in self.marks if mark.entry >= old or _is_power(mark.entry))
        return value, logs[done:]

    def _places_of_marks(self, logs: Sequence[Log]) -> list[int]:
        """How many of ``logs`` each new mark counts in, ascending."""
        before, self._term = self._term, logs[-1].term
        if before == self._term:  # terms never decrease along a log: there are only powers of two
            first = logs[0].index
            powers = [1 << bit for bit in range((first - 1).bit_length(), logs[-1].index.bit_length())]
            return [power - first + 1 for power in powers]
        terms = [before, *[log.term for log in logs]]
        return [
            count for count, log in enumerate(logs, 1) if log.term != terms[count - 1] or _is_power(log.index)
        ]

    def _thin_out(self) -> None:
        points = self._points
        kept = [points[0]]
        for point, following in pairwise(points[1:]):
            last = kept[-1]
            if following.entry - last.entry > APART_ENTRIES or following.size - last.size > _APART_BYTES:
                kept.append(point)
        kept.append(points[-1])
        self._points = kept
        self._thin_at = 2 * len(kept) + _FEWEST_TO_THIN


def _is_power(index: int) -> bool:
    return index > 0 and index & (index - 1) == 0
