"""Detection of requests from servers whose log belongs to a different cluster. Main thread only.

Unrelated clusters have entries with the same index and term, so Raft's consistency check would accept a
server that has another cluster's data, and the state machines would silently diverge. Such requests are
rejected here before any role sees them, so they cannot change the log, the term or the vote.

A request's ``lineage`` has the checksums of a few prefixes of the sender's log. If both logs have the entry that ends a
prefix, with the same term, the checksums must be equal (§5.3). ``NodeContext.next_event`` runs the check.
"""

from ...configuration import Server
from ...errors import EMPTY_START
from ...log import Log
from ...messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    RpcHeader,
)
from ...transport.base import describe_other_cluster
from ..rules.election import LogPosition
from ..rules.log_checksum import (
    LogChecksums,
    PrefixChecksum,
    add_to_checksum,
    decode_checksums,
    find_mismatch,
)
from ..rules.replication import count_already_stored, is_contiguous
from ..state.node_state import NodeState

FOREIGN_LOG_ADVICE = (
    "Stop the server that has the wrong data, move its data directory away, and restart it with an empty "
    f"one; it will catch up from the other members. {EMPTY_START}"
)


def describe_foreign(peer: Server, leader: str, advertised: str) -> str:
    """Return the leader's message about a peer that rejected its log as foreign, with advice.

    ``advertised`` is the responder's own address. If it is the peer's address, the directory is probably wrong.
    """
    if advertised != peer.address:
        return describe_other_cluster(peer)
    return (
        f"the log of {peer.id!r} at {peer.address!r} does not match the log of this cluster (leader "
        f"{leader!r}): its data directory belongs to another cluster, comes from a diverged copy of this "
        f"one, or is corrupt. No entries were replicated. {FOREIGN_LOG_ADVICE}"
    )


class ForeignLogFilter:
    """A filter that compares the log checksums in incoming requests with the local log.

    Attributes:
        reported: The message that was logged for each rejected sender, by server ID.
    """

    def __init__(self, state: NodeState, header: RpcHeader) -> None:
        self._state = state
        self._header = header
        # The last rejected leader and its term. The address is included, because the real leader may have the same ID.
        self._rejected: tuple[RpcHeader, int] | None = None
        self.reported: dict[str, str] = {}

    def check(
        self, request: Request | InstallSnapshotRequest
    ) -> tuple[Response | InstallSnapshotResponse, str] | None:
        """Check whether ``request`` comes from a server with a foreign log.

        Returns:
            None if the request may be processed. Otherwise, the rejection to send and the message to log,
            which is empty if this sender was already reported.
        """
        if self._rejected is None and isinstance(request, AppendEntriesRequest):
            log = self._state.log
            is_at_end = (request.entries or request.lineage) and request.prev_log_entry == log.last.index
            if is_at_end and request.lineage == log.checksum.encode_at(log.last):
                return None  # Fast path: the request extends or commits the end of the local log.
        match request:
            case AppendEntriesRequest() | InstallSnapshotRequest():
                reason = self._check_leader(request)
            case RequestVoteRequest() | RequestPreVoteRequest():
                reason = self.checksum_mismatch(request.lineage)
            case _:
                return None
        if reason is None:
            return None
        sender = request.header.id or request.header.addr
        if sender in self.reported:
            return self._rejection(request), ""
        self.reported[sender] = self._describe(request.header, reason)
        return self._rejection(request), self.reported[sender]

    def _check_leader(self, request: AppendEntriesRequest | InstallSnapshotRequest) -> str | None:
        sender = request.header.id or request.header.addr
        if self._rejected == (request.header, request.term):
            # Keep rejecting. Otherwise the leader would back up to where the logs match and resend the rest.
            return "its log was already rejected in this term"
        reason = self.checksum_mismatch(request.lineage)
        if reason is None and isinstance(request, AppendEntriesRequest):
            reason = self._entry_mismatch(request)
        # A stale leader may legitimately lack committed entries.
        if reason is None and request.term >= self._state.hard_state.term:
            reason = self._committed_mismatch(request)
        if reason is not None:
            self._rejected = (request.header, request.term)
            if self._state.leader == (sender, request.header.addr):
                # Otherwise a transport thread would keep acknowledging this leader's heartbeats.
                self._state.leader = None
        return reason

    def checksum_mismatch(self, lineage: bytes) -> str | None:
        """Describe where ``lineage`` contradicts the local log, if it does. May be called from any thread."""
        if not lineage:
            return None
        log = self._state.log
        prefix = find_mismatch(
            log.checksum.since,
            lambda prefix: log.prefix_at(prefix.last_index),
            decode_checksums(lineage),
        )
        return None if prefix is None else _describe_prefix(prefix)

    def _entry_mismatch(self, request: AppendEntriesRequest) -> str | None:
        """Describe a mismatch between the request's entries and stored entries with the same index and term."""
        log, entries = self._state.log, request.entries
        if not entries or entries[0].index > log.last.index:
            return None
        if not is_contiguous(request.prev_log_entry, request.prev_log_term, entries, request.term):
            return None  # The request was corrupted in transit, which proves nothing about the sender's log.
        value = _checksum_before(entries[0], decode_checksums(request.lineage), log.checksum.since)
        count = count_already_stored(entries, log.last.index, log.term_at, log.snapshot.index)
        if value is None or not count:
            return None
        last = entries[count - 1]
        if log.term_at(last.index) != last.term:
            return None
        local_checksum, leader_checksum = log.checksum.at(last.index), add_to_checksum(value, entries[:count])
        return (
            None
            if local_checksum is None or local_checksum == leader_checksum
            else _describe_prefix(PrefixChecksum(last.index, last.term, leader_checksum))
        )

    def _committed_mismatch(self, request: AppendEntriesRequest | InstallSnapshotRequest) -> str | None:
        """Describe a committed local entry that has a different term in the leader's log, if there is one.

        Every legitimate leader has all committed entries (§5.4.3), so a mismatch means that one of the two
        servers runs on a diverged copy of the cluster's data.
        """
        positions = _prefix_positions(request.lineage)
        if isinstance(request, AppendEntriesRequest) and not request.is_heartbeat:
            prev, term, entries = request.prev_log_entry, request.prev_log_term, request.entries
            if not is_contiguous(prev, term, entries, request.term):
                return None  # The request was corrupted in transit.
            positions.append(LogPosition(term, prev))
            if entries and entries[0].index <= self._state.commit_index:
                log = self._state.log
                count = count_already_stored(entries, log.last.index, log.term_at)
                positions += [LogPosition(entry.term, entry.index) for entry in entries[count:]]
        return self._committed_term_mismatch(positions)

    def _committed_term_mismatch(self, positions: list[LogPosition]) -> str | None:
        state, log = self._state, self._state.log
        for position in positions:
            index = position.index
            # Skip the snapshot's index. The snapshot may come from a user restore whose leader failed before
            # it was committed; rpc_handlers.reject_diverged handles that case.
            if not 0 < index <= state.commit_index or index == log.snapshot.index:
                continue
            term = log.term_at(index)
            if term is None:  # The entry was compacted.
                term = next(
                    (prefix.term for prefix in log.checksum.prefixes if prefix.last_index == index),
                    position.term,
                )
            if term != position.term:
                return (
                    f"entry {index} has term {position.term} there, but was committed here with term {term}"
                )
        return None

    def lacks_committed(self, request: RequestVoteRequest | RequestPreVoteRequest) -> bool:
        """Return whether the candidate's checksums show that it lacks an entry known to be committed.

        Such a candidate must not become leader (§5.4.3), however long its log is.
        """
        return self._committed_term_mismatch(_prefix_positions(request.lineage)) is not None

    def _rejection(self, request: Request | InstallSnapshotRequest) -> Response | InstallSnapshotResponse:
        header, state = self._header, self._state
        if isinstance(request, InstallSnapshotRequest):
            return InstallSnapshotResponse(header, request.term, foreign=True)
        if isinstance(request, AppendEntriesRequest):
            # Respond with the sender's term. A term from another cluster must not make it step down.
            return AppendEntriesResponse(header, request.term, state.log.last.index, foreign=True)
        if isinstance(request, RequestVoteRequest):
            return RequestVoteResponse(header, state.hard_state.term)
        return RequestPreVoteResponse(header, state.hard_state.term)

    def _describe(self, sender: RpcHeader, reason: str) -> str:
        own_id = self._state.server_id
        return (
            f"the log of {sender.id!r} at {sender.addr!r} does not match the log of this server, {own_id!r}: "
            f"{reason}. One of the two data directories belongs to another cluster, comes from a diverged "
            f"copy of this one, or is corrupt. If the other members follow {sender.id!r}, the wrong one is "
            f"that of {own_id!r}. No entries were replicated. {FOREIGN_LOG_ADVICE}"
        )


def _prefix_positions(lineage: bytes) -> list[LogPosition]:
    checksums = decode_checksums(lineage)
    return (
        []
        if checksums is None
        else [LogPosition(prefix.term, prefix.last_index) for prefix in checksums.prefixes]
    )


def _describe_prefix(prefix: PrefixChecksum) -> str:
    return (
        f"both logs have entry {prefix.last_index} with term {prefix.term}, but their checksums up to "
        "that entry differ"
    )


def _checksum_before(entry: Log, checksums: LogChecksums | None, since: int) -> int | None:
    """Return the leader's checksum just before ``entry``, or None if it is missing or not comparable.

    Two checksums are comparable only if both start after the same index, ``since``.
    """
    if checksums is None or checksums.since != since:
        return None
    if entry.index == since + 1:
        return 0
    return next(
        (prefix.value for prefix in checksums.prefixes if prefix.last_index == entry.index - 1),
        None,
    )
