"""The record of a recovery that the cluster has yet to complete. docs/design/snapshots-and-restore.md explains it.

After a recovery, a leader must leave a gap in the log indexes before it accepts commands, and *owes* that gap until it
has done so. The recovery saves the gap's end in the stable store. A voter that starts empty has no such record, but may
become the next leader, so a leader that owes the gap also *marks* its no-op with the gap's end. The recovery is
complete once a leader that was elected after it has committed an entry without that mark.
"""

import struct
from typing import NamedTuple
from zlib import crc32

from ...configuration import Configuration, encode_configuration
from ...errors import REJOIN, CorruptStoreError
from ...log import Log, LogType
from ..rules.bootstrap import sorted_by_id

RECOVERY_KEY = b"Recovery"
_RECORD = struct.Struct(">QQI")  # The term, the gap's end and a checksum of the new members.
_MARK = struct.Struct(">4sQ")
_MARK_TAG = b"gap:"


class Recovery(NamedTuple):
    """What a recovery has left for the cluster to do.

    Attributes:
        term: The term to which the recovery has moved the server. Every later leader's term is higher.
        gap_end: The index that the log must reach before it gets a command, or 0.
    """

    term: int
    gap_end: int


def encode_recovery(recovery: Recovery, members: Configuration) -> bytes:
    return _RECORD.pack(*recovery, _checksum(members))


def decode_recovery(record: bytes | None, members: Configuration) -> Recovery | None:
    """Return the recovery in ``record``, or None if there is none, or if it ended before it had changed the members."""
    if not record:
        return None
    if len(record) < _RECORD.size:
        raise CorruptStoreError(f"the record of the last recovery is corrupt. {REJOIN}")
    term, gap_end, checksum = _RECORD.unpack_from(record)
    return Recovery(term, gap_end) if checksum == _checksum(members) else None


def _checksum(members: Configuration) -> int:
    return crc32(encode_configuration(sorted_by_id(members)))


def gap_mark(gap_end: int) -> bytes:
    """Return the extensions of a leader's no-op, which are empty if it owes no gap."""
    return _MARK.pack(_MARK_TAG, gap_end) if gap_end else b""


def marked_gap_end(entry: Log) -> int:
    """Return the end of the gap that the leader of ``entry`` still owed, or 0."""
    is_marked = entry.type is LogType.NOOP and entry.extensions.startswith(_MARK_TAG)
    return _MARK.unpack(entry.extensions)[1] if is_marked and len(entry.extensions) == _MARK.size else 0
