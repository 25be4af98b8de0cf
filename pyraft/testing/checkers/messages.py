"""What servers say to each other: their own log, and what is on their disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...core.state.node_state import RaftState
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from ..sim.server import SimServer
from .coverage import Scout
from .disk import DiskWatch
from .election import Candidacies, Refusals, VoteWatch
from .membership import StrangerWatch
from .state import ClusterView, Known, Observations, Seen
from .timing import Timekeeper


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    strangers: StrangerWatch
    timekeeper: Timekeeper
    vote_watch: VoteWatch
    candidacies: Candidacies
    disks: DiskWatch


class MessageWatch:
    """I1 to I3, I6, I8 and I10, of messages."""

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._known = known
        self._broken = broken
        self.refusals = Refusals()

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """I1, I2, I3, I6, I8: a server speaks."""
        server = self._at(src)
        seen = self._known.seen(server.id)
        if isinstance(request, AppendEntriesRequest):
            self._entries_sent(server, seen, request)
        elif isinstance(request, InstallSnapshotRequest):
            if self._known.leaders.get(request.term) != server.id:
                self._broken(
                    "I1", f"{server.id} sends a snapshot in term {request.term}, which it does not lead"
                )
        elif isinstance(request, RequestVoteRequest):
            ballot = seen.ballot
            if ballot.term < request.term or (ballot.term == request.term and ballot.voted_for != server.id):
                self._broken(
                    "I8", f"{server.id} asks for votes in term {request.term}, but its disk says {ballot}"
                )
            self._judge.candidacies.check_request(server.id, request)
        self._judge.scout.request_sent(src, dst, seen, request)
        peer = self._cluster.servers.get(dst.split(":")[0])
        if peer is not None:  # an operator may have named a wrong address
            self._judge.timekeeper.request_sent(server, peer, request)
            if isinstance(request, AppendEntriesRequest):
                self._check_match(server, peer.id, request)
        self._judge.timekeeper.tick()

    def _check_match(self, server: SimServer, peer: str, request: AppendEntriesRequest) -> None:
        """I6: what a leader counts a peer for is, or was, on its disk."""
        session = server.sessions.get(peer)
        reign, held = self._known.reigns.get(request.term), self._known.seen(peer)
        if session is None or reign is None or held.ballot.term > request.term:
            return
        index = session.match_index
        if held.disk.snapshot is not None and index <= held.disk.snapshot.index:
            return
        for logs in (held.disk.logs, held.former.logs):
            if index < len(logs) and (not index or reign.holds(index, logs[index].term)):
                return
        self._broken(
            "I6", f"{server.id} counts {peer} up to entry {index}, and its disk ends at {len(held.logs) - 1}"
        )

    def _entries_sent(self, server: SimServer, seen: Seen, request: AppendEntriesRequest) -> None:
        term, prev, before, entries = (
            request.term,
            request.prev_log_entry,
            request.prev_log_term,
            request.entries,
        )
        reign = self._known.reigns.get(term)
        if reign is None or reign.leader != server.id:
            self._broken("I1", f"{server.id} sends entries of term {term}, which it does not lead")
            return
        last, last_term = prev + len(entries), entries[-1].term if entries else before
        if (prev and not reign.holds(prev, before)) or (last and not reign.holds(last, last_term)):
            self._broken(
                "I2", f"{server.id} sends entries {prev}..{last} that its log of term {term} has not got"
            )
        for index, log in enumerate(entries, prev + 1):
            if log.index != index:
                self._broken("I9", f"{server.id} sends entry {log.index} where {index} should be")
            self._judge.disks.check_known(server, log, before)
            before = log.term
        if request.leader_commit_index > min(seen.commit, last):
            self._broken(
                "I6",
                f"{server.id} sends the commit index {request.leader_commit_index} with entries up to {last}, and has "
                f"committed {seen.commit}",
            )

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """I8: what an answer promises must be on disk."""
        self._judge.strangers.response_sent(src, dst, request, response)
        server = self._at(src)
        seen = self._known.seen(server.id)
        self._judge.scout.response_sent(src, dst, seen, request, response)
        if isinstance(response, RequestVoteResponse) and isinstance(request, RequestVoteRequest):
            candidate, ballot = request.header.id, seen.ballot
            holds = ballot.term == request.term and ballot.voted_for == candidate
            # A vote may be answered late, after the voter has moved on to a later term.
            if response.granted and not holds and ballot.term <= request.term:
                self._broken("I8", f"{server.id} grants {candidate} term {request.term}; disk: {ballot}")
            if response.granted and seen.role is RaftState.LEADER and seen.led_in >= request.term:
                self._broken("I8", f"{server.id} leads term {seen.led_in} and votes for {candidate}")
        self._vote_answered(server, seen, request, response)
        if isinstance(request, TimeoutNowRequest) and isinstance(response, TimeoutNowResponse):
            term = seen.ballot.term
            self._judge.candidacies.ordered(server.id, term + 1)
            if request.term < term:
                self._broken(
                    "office", f"{server.id}, in term {term}, obeys an order to stand of term {request.term}"
                )
        if isinstance(response, AppendEntriesResponse) and isinstance(request, AppendEntriesRequest):
            self.refusals.heard_leader(self._cluster.now, server.id, request.header.id)
            if response.term > seen.ballot.term:
                self._broken("I8", f"{server.id} answers in term {response.term}; disk: {seen.ballot}")
            if response.success:
                self._acknowledged(server, seen, request, response)
        if isinstance(response, InstallSnapshotResponse) and isinstance(request, InstallSnapshotRequest):
            if response.success:  # one that is refused may be durable all the same, and nobody stands on it
                self._judge.disks.may_stand_on_snapshot(server, seen, request.last_log_index)
            holds = seen.holds(request.last_log_index, request.last_log_term)
            if response.success and not holds and seen.ballot.term <= request.term:
                self._broken("I8", f"{server.id} says that it has the snapshot of {request.last_log_index}")
        self._judge.timekeeper.response_sent(server.id, dst.split(":")[0], request, response)

    def _vote_answered(
        self, server: SimServer, seen: Seen, request: AnyRequest, response: AnyResponse
    ) -> None:
        if not isinstance(request, RequestVoteRequest | RequestPreVoteRequest):
            return
        if isinstance(response, RequestVoteResponse | RequestPreVoteResponse):
            self.refusals.answered(self._cluster.now, server.id, seen, request, response)
        if isinstance(response, RequestVoteResponse | RequestPreVoteResponse) and response.granted:
            is_over = request.term in self._known.reigns or request.term < seen.ballot.term
            self._judge.vote_watch.granted(server.id, seen, request, is_over)
            if isinstance(request, RequestPreVoteRequest):
                self._judge.candidacies.pre_vote_granted(server.id, request.header.id, request.term)

    def _acknowledged(
        self, server: SimServer, seen: Seen, request: AppendEntriesRequest, response: AppendEntriesResponse
    ) -> None:
        if response.term != request.term:
            self._broken(
                "I8", f"{server.id} accepts a request of term {request.term} in term {response.term}"
            )
        last, entries = request.prev_log_entry + len(request.entries), request.entries
        last_term = entries[-1].term if entries else request.prev_log_term
        holds = last < len(seen.logs) and (not last or seen.logs[last].term == last_term)
        if not holds and seen.ballot.term <= request.term:
            self._broken(
                "I8",
                f"{server.id} acknowledged entry {last} of term {last_term}, and its disk ends at "
                f"{len(seen.logs) - 1} with terms {[log.term for log in seen.logs[-3:]]}",
            )
        if not request.is_heartbeat and server.raft is not None:  # it is the main thread that answers
            goes_by = server.raft._state.configurations.latest_index
            if goes_by != seen.disk.members_index:
                self._broken(
                    "I10",
                    f"{server.id} goes by configuration {goes_by}, and its log says {seen.disk.members_index}",
                )
        if entries:
            seen.acked = max(seen.acked, (request.term, last))
            seen.stored_unacked = False

    def _at(self, address: str) -> SimServer:
        return self._cluster.servers[address.split(":")[0]]
