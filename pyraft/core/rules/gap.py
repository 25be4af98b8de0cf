"""The gap in the log indexes that keeps fencing tokens and revisions rising after entries were lost."""

from .log_checksum import are_different_clusters

RECOVERY_TERM_GAP = 2**16
"""How many terms a recovery skips: more than a cluster could use up without a survivor noticing."""

_FIXED_GAP = 10**9
_EARLIEST_CLOCK = 2**50
"""In microseconds, the year 2005. A clock that shows an earlier time was never set."""
_LATEST_CLOCK = 2**52
"""The year 2112. This leaves room below 2**53, up to which every JSON parser reads an integer exactly."""


def default_gap_end(last_index: int, now_ns: int) -> int:
    """Return an index above those that a lost cluster may have used after ``last_index``.

    That is the time in microseconds. No cluster appends a million entries a second, so it also exceeds the indexes
    of every earlier replacement, which a fixed step would repeat. For the same reason, nothing is added to it: a
    log that is ahead of the clock would get only the fixed step next time.
    """
    now = now_ns // 1000
    return now if max(last_index, _EARLIEST_CLOCK) < now < _LATEST_CLOCK else last_index + _FIXED_GAP


def restore_needs_gap(index: int, lineage: bytes, own_last_index: int, own_lineage: bytes) -> bool:
    """Return whether a state with this position comes from a log that has used indexes which this log has not.

    A gap cannot be undone, so a source that names no cluster gets one only if it is ahead of this log.
    """
    return index > own_last_index or are_different_clusters(lineage, own_lineage)
