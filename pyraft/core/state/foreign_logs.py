"""Requests that show that their sender's log and ours are not one log.  Main thread only.

Two clusters have entries of the same index and term, so Raft's own check lets a server with another
cluster's disk in, and both sides would go on with different states.  Such requests are answered
here, before any role sees them: nothing is taken, nothing is dropped, and no term or vote changes.
"""

from __future__ import annotations

from ...configuration import Server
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
from ..rules.election import LogPosition
from ..rules.log_checksum import Lineage, Mark, add_to_checksum, contradiction, decode_lineage
from ..rules.replication import count_already_stored, is_contiguous
from .node_state import NodeState

ADVICE = (
    "Stop the server that does not belong here, move its data directory away, and start it with an empty one: "
    "it gets everything from the others"
)
"""What to do about a log of another cluster, for the end of a text."""


def describe_foreign(peer: Server, leader: str) -> str:
    """What a leader says of a peer that refused its log."""
    return (
        f"the log of {peer.id!r} at {peer.address!r} is not the log of this cluster, which {leader!r} leads: its data "
        f"directory belongs to another cluster, or to a copy of this one that went on by itself, or is damaged. "
        f"Nothing was taken over"
    )


class ForeignLogs:
    """Finds them out.

    One for each server.

    Attributes:
        told: what was said about whom.
    """

    def __init__(self, state: NodeState, header: RpcHeader) -> None:
        self._state = state
        self._header = header
        self._refused: tuple[str, int] | None = None  # a leader, and its term
        self.told: dict[str, str] = {}

    def answer(
        self, request: Request | InstallSnapshotRequest
    ) -> tuple[Response | InstallSnapshotResponse, str] | None:
        """What to answer a request of another log, and what to log about it ("" if that was said); None: go on."""
        if self._refused is None and isinstance(request, AppendEntriesRequest) and request.entries:
            last = self._state.log.last
            if request.prev_log_entry == last.index and request.lineage == self._state.log.checksum.name(
                last
            ):
                return None  # nearly always
        match request:
            case AppendEntriesRequest() | InstallSnapshotRequest():
                why = self._look_at_leader(request)
            case RequestVoteRequest() | RequestPreVoteRequest():
                why = self._difference(request.lineage)
            case _:
                return None
        if why is None:
            return None
        sender = request.header.id or request.header.addr
        if sender in self.told:
            return self._refusal(request), ""
        self.told[sender] = self._describe(request.header, why)
        return self._refusal(request), self.told[sender]

    def _look_at_leader(self, request: AppendEntriesRequest | InstallSnapshotRequest) -> str | None:
        sender = request.header.id or request.header.addr
        if self._refused == (sender, request.term):
            return "its log was refused before"  # where it agrees further back, it would send the rest again
        why = self._difference(request.lineage)
        if why is None and isinstance(request, AppendEntriesRequest):
            why = self._difference_in_entries(request)
        if why is None and request.term >= self._state.ballot.term:  # an old leader's request proves nothing
            why = self._difference_in_committed(request)
        if why is not None:
            self._refused = (sender, request.term)
            if self._state.leader is not None and self._state.leader[0] == sender:
                self._state.leader = None  # or a thread of the transport would go on answering its heartbeats
        return why

    def _difference(self, lineage: bytes) -> str | None:
        if not lineage:
            return None
        log = self._state.log
        mark = contradiction(
            log.checksum.since, lambda mark: log.mark_at(mark.entry), decode_lineage(lineage)
        )
        return None if mark is None else _at(mark)

    def _difference_in_entries(self, request: AppendEntriesRequest) -> str | None:
        """Whether entries that we hold already are others than those that the leader sends."""
        log, entries = self._state.log, request.entries
        if not entries or entries[0].index > log.last.index:
            return None
        if not is_contiguous(request.prev_log_entry, request.prev_log_term, entries, request.term):
            return None  # damaged on its way, which says nothing of the sender
        value = _value_before(entries[0], decode_lineage(request.lineage), log.checksum.since)
        count = count_already_stored(entries, log.last.index, log.term_at, log.snapshot.index)
        if value is None or not count:
            return None
        last = entries[count - 1]
        if log.term_at(last.index) != last.term:
            return None
        own, theirs = log.checksum.at(last.index), add_to_checksum(value, entries[:count])
        return None if own is None or own == theirs else _at(Mark(last.index, last.term, theirs))

    def _difference_in_committed(self, request: AppendEntriesRequest | InstallSnapshotRequest) -> str | None:
        """Whether the leader's log has an entry of another term where we have one that is committed.

        No leader of this cluster can (§5.4.3): one of us has a copy of its disk that went on apart.
        """
        theirs = _marked(request.lineage)
        if isinstance(request, AppendEntriesRequest) and not request.is_heartbeat:
            prev, term, entries = request.prev_log_entry, request.prev_log_term, request.entries
            if not is_contiguous(prev, term, entries, request.term):
                return None  # damaged on its way
            theirs.append(LogPosition(term, prev))
            if entries and entries[0].index <= self._state.commit_index:
                theirs += [LogPosition(entry.term, entry.index) for entry in entries]
        return self._committed_otherwise(theirs)

    def _committed_otherwise(self, theirs: list[LogPosition]) -> str | None:
        state, log = self._state, self._state.log
        for position in theirs:
            index = position.index
            # A snapshot may be from outside, and its leader lost with it: others judge that (rpc_handlers.stranded).
            if not 0 < index <= state.commit_index or index == log.snapshot.index:
                continue
            term = log.term_at(index)
            if term is None:  # its entry is gone
                term = next((mark.term for mark in log.checksum.marks if mark.entry == index), position.term)
            if term != position.term:
                return f"entry {index} is of term {position.term} there, and of term {term} here, where it is committed"
        return None

    def lacks_committed(self, request: RequestVoteRequest | RequestPreVoteRequest) -> bool:
        """Whether the candidate's log shows that it has not got what we know to be committed.

        Then it cannot lead by right (§5.4.3), however far its log goes.
        """
        return self._committed_otherwise(_marked(request.lineage)) is not None

    def _refusal(self, request: Request | InstallSnapshotRequest) -> Response | InstallSnapshotResponse:
        header, state = self._header, self._state
        if isinstance(request, InstallSnapshotRequest):
            return InstallSnapshotResponse(header, request.term, foreign=True)
        if isinstance(request, AppendEntriesRequest):
            # In its own term: ours, of another cluster, must not end its leadership.
            return AppendEntriesResponse(header, request.term, state.log.last.index, foreign=True)
        if isinstance(request, RequestVoteRequest):
            return RequestVoteResponse(header, state.ballot.term)
        return RequestPreVoteResponse(header, state.ballot.term)

    def _describe(self, sender: RpcHeader, why: str) -> str:
        own = self._state.server_id
        return (
            f"the log of {sender.id!r} at {sender.addr!r} and the log of {own!r} here are not one log: {why}. The data "
            f"directory of one of them belongs to another cluster, or to a copy of this one that went on by itself, or "
            f"is damaged: that of {own!r} if the other members follow {sender.id!r}. Nothing was taken over. {ADVICE}"
        )


def _marked(lineage: bytes) -> list[LogPosition]:
    said = decode_lineage(lineage)
    return [] if said is None else [LogPosition(mark.term, mark.entry) for mark in said.marks]


def _at(mark: Mark) -> str:
    return f"both have an entry {mark.entry} of term {mark.term}, and what they hold up to there differs"


def _value_before(entry: Log, lineage: Lineage | None, since: int) -> int | None:
    """The leader's checksum before ``entry``, if it can be compared with ours."""
    if lineage is None or lineage.since != since:
        return None
    if entry.index == since + 1:
        return 0
    return next((mark.value for mark in lineage.marks if mark.entry == entry.index - 1), None)
