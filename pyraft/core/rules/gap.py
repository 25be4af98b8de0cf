"""The gap in the log indexes that keeps fencing tokens and revisions rising after entries were lost."""

from .election import LogPosition
from .log_checksum import are_different_clusters

RECOVERY_TERM_GAP = 2**16
"""How many terms a recovery skips: more than a cluster could use up without a survivor noticing."""
ELECTION_TERM_GAP = 64 * RECOVERY_TERM_GAP
"""More terms than the recovery of another server skips, even if that was interrupted and repeated many times."""

FIXED_GAP = 10**9
"""The gap if the clock is of no use. No member is ever that many entries behind."""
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

    A gap cannot be undone, so a backup without a cluster ID gets a gap only if it is ahead of this log.
    """
    return index > own_last_index or are_different_clusters(lineage, own_lineage)


def without_recovery_entry(last: LogPosition, previous_term: int) -> LogPosition:
    """Return the position by which an election ranks a log that ends with a configuration at ``last``.

    In a cluster's second recovery, a voter that already has the listed members appends no entry. Any other voter
    appends one in a much higher term, so even an older log would win. The election therefore ignores that entry.
    """
    if previous_term > ELECTION_TERM_GAP and last.term - previous_term >= RECOVERY_TERM_GAP:
        return LogPosition(previous_term, last.index - 1)
    return last
