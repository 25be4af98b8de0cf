"""Whether two logs are one log: a running checksum over what their entries mean.  Pure.

Raft compares index and term, and every young cluster has entries 1, 2 and 3 of terms 1 and 2.  So
a server also names the checksum of its log, from the first entry on, at a few entries: its
*lineage*.  Where two logs hold an entry of the same index and term, all before it is the same in
both (§5.3, Log Matching), and so is the checksum.  If it is not, the logs are of two clusters, or
one is damaged.  Where the terms differ nothing follows: that is how a deposed leader's log looks
(Figure 7).

An entry counts with its term, type, data and extensions, and its index with its place.  Its time
does not: the first members write the first entry each by itself.  For the same reason that one
counts with their ids alone, in any order.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple
from zlib import crc32

from ...configuration import decode_configuration
from ...errors import RaftError
from ...log import COMMAND, Log, LogType

_SINCE = struct.Struct(">Q")
_MARK = struct.Struct(">QQI")
_TERM = struct.Struct(">Q")
_SPECIAL = struct.Struct(">BQQ")

_PIECE_BYTES = 5 * 1024
"""crc32 gives the interpreter away for more at once, and gets it back late where another thread computes."""


class Mark(NamedTuple):
    """The checksum of a log up to and with the entry at index ``entry``, which is of ``term``."""

    entry: int
    term: int
    value: int


class Lineage(NamedTuple):
    """What a log holds, in a few numbers.

    Attributes:
        since: the checksums are of the entries after this one.  0: of all; more where a log began without
            any, because an older version or another library had written what came before.
        marks: at the powers of two, so that any two logs have some in common; where the latest terms begin,
            for there logs part; and where it matters.
    """

    since: int
    marks: tuple[Mark, ...]


def add_to_checksum(value: int, logs: Sequence[Log]) -> int:
    """The checksum after ``logs``, which follow each other; ``value`` is the one before them."""
    if not logs:
        return value
    if len(logs) == 1:  # a single command, as nearly all are that somebody waits for
        log = logs[0]
        if log.type is COMMAND and not log.extensions and len(log.data) < _PIECE_BYTES:
            return crc32(log.data + _TERM.pack(log.term), value)
    if logs[0].term == logs[-1].term:  # terms never decrease along a log
        return _add_run(value, logs)
    for _, run in groupby(logs, key=attrgetter("term")):
        value = _add_run(value, list(run))
    return value


def _add_run(value: int, logs: Sequence[Log]) -> int:
    term = _TERM.pack(logs[0].term)
    parts = [log.data if log.type is COMMAND and not log.extensions else _special(log) for log in logs]
    parts.append(b"")  # one more term at the end
    data = term.join(parts)
    if len(data) <= _PIECE_BYTES:
        return crc32(data, value)
    view = memoryview(data)
    for start in range(0, len(data), _PIECE_BYTES):
        value = crc32(view[start : start + _PIECE_BYTES], value)
    return value


def _special(log: Log) -> bytes:
    data = log.data
    if not log.type and not log.extensions:  # a store of a user's may give the type as a mere number
        return data
    if log.index == 1 and log.type is LogType.CONFIGURATION:
        data = _first_members(data)
    return b"".join((data, log.extensions, _SPECIAL.pack(log.type, len(data), len(log.extensions))))


def _first_members(data: bytes) -> bytes:
    try:
        servers = decode_configuration(data).servers
    except RaftError:
        return data
    return b"\n".join(sorted(server.id.encode() for server in servers))


def data_of_its_own(now: int) -> bytes:
    """For a no-op that nobody else writes; ``now`` in nanoseconds since 1970, where a clock may stand before that."""
    return (now % (1 << 64)).to_bytes(8, "big")


def encode_lineage(lineage: Lineage) -> bytes:
    """As it goes over the wire and into a snapshot's description."""
    return _SINCE.pack(lineage.since) + b"".join([_MARK.pack(*mark) for mark in lineage.marks])


encode_one = struct.Struct(">QQQI").pack
"""``encode_lineage`` of one mark: since, and the mark's entry, term and value."""


def decode_lineage(data: bytes) -> Lineage | None:
    """What ``data`` says; None if it says nothing, or nothing that this version understands."""
    if len(data) < _SINCE.size or (len(data) - _SINCE.size) % _MARK.size:
        return None
    marks = tuple(Mark(*numbers) for numbers in _MARK.iter_unpack(data[_SINCE.size :]))
    return Lineage(_SINCE.unpack_from(data)[0], marks)


def contradiction(
    own_since: int, own_mark: Callable[[Mark], Mark | None], theirs: Lineage | None
) -> Mark | None:
    """The first entry that shows that two logs are not one log; None if nothing does.

    Args:
        own_mark: our own mark at the index of the given one; None if we cannot say.
    """
    if theirs is None or theirs.since != own_since:
        return None
    for mark in theirs.marks:
        own = own_mark(mark)
        if own is not None and own.term == mark.term and own.value != mark.value:
            return mark
    return None
