"""The entries with which a recovery puts the new configuration into a log.

pyraft/recovery.py appends them on a stopped server. They skip many terms, because the lost servers may have written
other entries at the same indexes. If several voters are recovered, an election then chooses among their logs, so the
entries must not change which log is the newest. docs/design/snapshots-and-restore.md, under "Recovery", has each rule.

For example, two voters' logs end at (term 5, index 90) and (term 7, index 80). Both derive the same number N from the
new configuration, and append it at (5 + N, 91) and (7 + N, 81), so the second log still wins. A single voter needs no
such care, and appends ``leader_entries``. An operator may repeat a recovery: ``end_before_recovery`` then discounts the
entries of earlier attempts, and ``is_recovered`` tells whether a new entry is needed at all.
"""

from zlib import crc32

from ...configuration import Configuration, decode_configuration, encode_configuration
from ...log import Log, LogType
from ...snapshots.base import SnapshotMeta
from ..rules.election import MAX_TERM, LogPosition
from ..rules.gap import ELECTION_TERM_GAP, RECOVERY_TERM_GAP
from ..rules.log_checksum import ORIGIN_INDEX, unique_noop_data
from .node_log import NodeLog


def skip_terms(term: int, salt: bytes) -> int:
    """Return ``term`` plus one to two times ``RECOVERY_TERM_GAP``. A hash of ``salt`` decides the exact amount."""
    return min(term + RECOVERY_TERM_GAP + crc32(salt) % RECOVERY_TERM_GAP, MAX_TERM)


def election_term(term: int) -> int:
    """Return a term above the entries that the recoveries of the other voters append.

    If the next leader's term were below such an entry, that voter's log would later win an election, and replace
    the committed entries (§5.4.1).
    """
    return min(term + ELECTION_TERM_GAP, MAX_TERM)


def leader_entries(last: int, term: int, members: Configuration, now: int) -> list[Log]:
    """Return the entries that a leader of ``term`` would append: a unique no-op, then the configuration."""
    return [
        Log(last + 1, term, LogType.NOOP, unique_noop_data(now), appended_at=now),
        Log(last + 2, term, LogType.CONFIGURATION, encode_configuration(members), appended_at=now),
    ]


def entries_for_election(end: LogPosition, server_id: str, members: Configuration, now: int) -> list[Log]:
    """Return the entries to append at ``end`` on one of several voters, so that the newest log still wins."""
    if end.index < ORIGIN_INDEX:
        # The log lacks entry 2, the origin, which identifies the cluster and must be a unique no-op. The term rises
        # only by the hash of the server's ID, without the gap, so that the recovered logs that have writes win.
        return leader_entries(
            end.index, skip_terms(end.term + 1, server_id.encode()) - RECOVERY_TERM_GAP, members, now
        )
    # Several voters may compute the same term, so a unique no-op here would break the Log Matching property (§5.3).
    data = encode_configuration(members)
    return [Log(end.index + 1, skip_terms(end.term, data), LogType.CONFIGURATION, data, appended_at=now)]


def is_recovered(log: NodeLog, base: SnapshotMeta | None, end: LogPosition, members: Configuration) -> bool:
    """Return whether the log up to ``end`` shows that a recovered cluster has already run with ``members``."""
    if end.term <= ELECTION_TERM_GAP:  # A recovery of several voters raises the term above this.
        return False
    for index in range(end.index, log.snapshot.index, -1):
        if (entry := log.stored(index)).type is LogType.CONFIGURATION:
            return set(decode_configuration(entry.data).servers) == set(members.servers)
    # No configuration follows ``base``, the snapshot from which the log continues.
    return base is not None and set(base.configuration.servers) == set(members.servers)


def end_before_recovery(log: NodeLog) -> LogPosition:
    """Return the end of the log without the entries of earlier recoveries that no leader has continued."""
    end, committed = log.last, max(1, log.snapshot.index, log.stored_commit_index())
    while end.index > committed and (last := log.stored(end.index)).type is LogType.CONFIGURATION:
        index = end.index - 1
        if index > committed and _are_from_one_recovery(log.stored(index), last):
            index -= 1
        # A leader's membership change follows an entry of its own term, whereas a recovery skips terms.
        term = log.term_at(index)
        min_skipped = RECOVERY_TERM_GAP if index >= ORIGIN_INDEX else 1  # See ``entries_for_election``.
        if term is None or last.term - term < min_skipped:
            break
        end = LogPosition(term, index)
    return end


def _are_from_one_recovery(first: Log, second: Log) -> bool:
    """Return whether the two are ``leader_entries``, which share a timestamp. A real leader's entries would not."""
    expected = second.term, LogType.NOOP, unique_noop_data(second.appended_at)
    return (first.term, first.type, first.data) == expected
