"""The indexes and terms that a recovery or a restore skips, so that it does not reuse those of lost entries.

Fencing tokens and revisions are log indexes, so skipping indexes keeps them rising. Skipping terms keeps the new
entries apart from those that a lost leader may have written. A recovery appends the new configuration to each surviving
log, in a far higher term (``state/recovery_entries.py``). That entry is the *recovery entry*.
"""

from .election import LogPosition
from .log_checksum import are_different_clusters

RECOVERY_TERM_GAP = 2**16
"""The terms that a recovery entry normally skips at least: more than the lost servers can have used unnoticed."""
ELECTION_TERM_GAP = 64 * RECOVERY_TERM_GAP
"""How far a recovery raises the current term, so that the next leader's term exceeds every voter's recovery entry."""

FIXED_GAP = 10**9
"""The indexes to skip if the clock is implausible or behind the log. No member is ever that many entries behind."""
_EARLIEST_CLOCK = 2**50
"""In microseconds, the year 2005. A clock that shows an earlier time was never set."""
_LATEST_CLOCK = 2**52
"""The year 2112. This leaves room below 2**53, up to which every JSON parser reads an integer exactly."""


def default_gap_end(last_index: int, now_ns: int) -> int:
    """Return an index above those that a lost cluster may have used after ``last_index``.

    The index is the current time in microseconds. No cluster appends a million entries a second, so it also exceeds
    the indexes that followed any earlier gap, which a fixed step could repeat. Nothing is added to the time, because
    the log would then be ahead of the clock, and the next gap would fall back to ``FIXED_GAP``.
    """
    now = now_ns // 1000
    return now if max(last_index, _EARLIEST_CLOCK) < now < _LATEST_CLOCK else last_index + FIXED_GAP


def restore_needs_gap(index: int, lineage: bytes, own_last_index: int, own_lineage: bytes) -> bool:
    """Return whether a backup at ``index`` comes from a log that may have used indexes beyond the end of this log.

    That is assumed if the backup is ahead of this log, or if the checksums (``lineage``) name different clusters. A gap
    cannot be undone, so an unknown cluster ID is not enough.
    """
    return index > own_last_index or are_different_clusters(lineage, own_lineage)


def without_recovery_entry(last: LogPosition, previous_term: int) -> LogPosition:
    """Return the last position of a log that ends in a configuration entry, for the comparison of logs in an election.

    A cluster's second or later recovery appends no entry on a voter that already has the new members. The other voters
    append a recovery entry, and would win with outdated logs if it counted. Such an entry is therefore left out.

    Args:
        previous_term: The term of the entry before ``last``. Above ``ELECTION_TERM_GAP``, it shows an earlier recovery.
    """
    if previous_term > ELECTION_TERM_GAP and last.term - previous_term >= RECOVERY_TERM_GAP:
        return LogPosition(previous_term, last.index - 1)
    return last
