"""Checks that a server relies only on responses that have reached it.

A read without a quorum is stale only if another leader has committed meanwhile, which few runs arrange. The missing
responses show in every run. Each check credits a server with every response that the network has delivered to it,
which includes all that it can have used.

The checks assume that no clock jumps or drifts by more than 10%, so only the faults of short seeds use them.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import NamedTuple

from pyraft.core.state.leadership import PeerReplication
from pyraft.log import LogType, decode_log
from pyraft.messages import (
    GIVES_LEASE_BACK,
    AnyRequest,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexResponse,
    RequestVoteResponse,
    TimeoutNowRequest,
)
from pyraft.testing.checkers.futures import TrackedCall
from pyraft.testing.checkers.invariants import InvariantChecker
from pyraft.testing.checkers.state import ClusterView, ObservedServer

_SLOWEST_CLOCK, _FASTEST_CLOCK = 0.9, 1.1


class _Sent(NamedTuple):
    request: AnyRequest
    term: int
    at: float
    clock: float  # the sender's
    receiver: ObservedServer  # A new disk gets a new object.
    receiver_term: int


@dataclass
class _Evidence:
    """What the responses of one peer prove in one term. The last two times are on the leader's clock."""

    match_index: int = 0
    asked_at: float = -inf
    granted_until: float = -inf
    contact: float = -inf
    lease_until: float = -inf


class EvidenceChecker:
    """Pairs each response with its request, and checks reads, votes and what leaders record against them."""

    def __init__(self, checker: InvariantChecker, cluster: ClusterView) -> None:
        self._checker, self._cluster = checker, cluster
        self._evidence: defaultdict[tuple[int, str], _Evidence] = defaultdict(_Evidence)  # by term and peer
        self._index_asked_at: dict[tuple[int, str], float] = {}  # by the response's term and the follower
        self._released_at: dict[int, float] = {}  # when the leader of each term gave up its lease
        self._first_contacts: dict[PeerReplication, float] = {}

    def follow(self, dst: str, request: AnyRequest) -> Callable[[object], None]:
        """Observe a request as it is sent, and return the function that observes the arrival of its response."""
        sender, peer, now = self._cluster.servers[request.header.id], dst.partition(":")[0], self._cluster.now
        term, receiver = getattr(request, "term", 0), self._checker.seen(peer)
        if isinstance(request, TimeoutNowRequest) or getattr(request, "lease", 0) == GIVES_LEASE_BACK:
            self._released_at.setdefault(term, now)
        if isinstance(request, AppendEntriesRequest) and peer in sender.sessions:
            self._check_records(sender.id, sender.sessions[peer])
        sent = _Sent(request, term, now, sender.clock.read(), receiver, receiver.published_hard_state.term)
        return partial(self._arrived, peer, sent)

    def check_read(self, call: TrackedCall) -> None:
        """Check that a quorum has vouched for some leader since a successful call began."""
        observed, voters = self._checker.observed, [voter.id for voter in self._checker.members.voters]
        for term in reversed(observed.leaders):
            if 2 * self._count_witnesses(call, term, voters) > len(voters):
                return
        later = (encoded for (index, _), (encoded, _) in observed.logs.items() if index > call.committed)
        if any(decode_log(encoded).type is LogType.CONFIGURATION for encoded in later):
            return  # The leader may have counted other voters.
        self._checker.violate(
            "I13",
            f"a {call.kind.label} call on {call.server.id} succeeded without a lease, and without responses from "
            f"a quorum of {voters} to requests that were sent after the call",
        )

    def _count_witnesses(self, call: TrackedCall, term: int, voters: list[str]) -> int:
        leader, caller, began_at = self._checker.leader_in_term(term), call.server.id, call.at.at
        if caller != leader and self._index_asked_at.get((term, caller), -inf) < began_at:
            return 0
        has_lease = began_at <= self._released_at.get(term, inf)
        return sum(
            voter == leader
            or (voter == caller and call.terms[caller] <= term)
            or began_at <= self._evidence[term, voter].asked_at
            or (has_lease and began_at <= self._evidence[term, voter].granted_until)
            for voter in voters
        )

    def _arrived(self, peer: str, sent: _Sent, response: object) -> None:
        if isinstance(response, AppendEntriesResponse | InstallSnapshotResponse):
            is_stale = sent.term < sent.receiver_term and sent.receiver is self._checker.seen(peer)
            if response.success and (is_stale or response.term != sent.term):
                self._checker.violate("I7", f"{peer} accepted a request of term {sent.term} in another term")
            if response.term == sent.term:
                self._record(self._evidence[sent.term, peer], sent, response)
        elif isinstance(response, ReadIndexResponse):
            key = response.term, sent.request.header.id
            self._index_asked_at[key] = max(self._index_asked_at.get(key, -inf), sent.at)
        elif isinstance(response, RequestVoteResponse) and response.granted:
            self._check_grant_kept(peer, sent)
            self._check_grant_kept(sent.request.header.id, sent)

    def _record(
        self, evidence: _Evidence, sent: _Sent, response: AppendEntriesResponse | InstallSnapshotResponse
    ) -> None:
        if response.success:
            evidence.match_index = max(evidence.match_index, _last_index(sent.request))
        evidence.asked_at = max(evidence.asked_at, sent.at)
        evidence.contact = max(evidence.contact, sent.clock)
        if isinstance(response, AppendEntriesResponse) and response.promised_ms:
            seconds = response.promised_ms / 1000 / _FASTEST_CLOCK
            evidence.granted_until = max(evidence.granted_until, sent.at + seconds)
            evidence.lease_until = max(evidence.lease_until, sent.clock + seconds * _SLOWEST_CLOCK)

    def _check_records(self, leader: str, replication: PeerReplication) -> None:
        peer = replication.peer.id
        evidence = self._evidence[replication.leadership.term, peer]
        # Replication starts with a contact time that no response supports.
        first_contact = self._first_contacts.setdefault(replication, replication.contact)
        if replication.contact > max(evidence.contact, first_contact):
            self._checker.violate("lease", f"{leader} recorded a contact with {peer} that no response proves")
        if replication.match_index > evidence.match_index:
            self._checker.violate("I6", f"{leader} counts entries that {peer} has not acknowledged to it")
        if replication.lease_granted_until > evidence.lease_until:
            self._checker.violate("I13", f"{leader} relies on a longer lease than {peer} has granted")

    def _check_grant_kept(self, voter: str, sent: _Sent) -> None:
        """Check a vote against the voter's grant, even if the leader is gone, which the voter cannot know."""
        checker, term, candidate = self._checker, self._checker.last_term, sent.request.header.id
        if sent.term <= term or term in self._released_at or candidate == checker.leader_in_term(term):
            return
        seen = checker.seen(voter)
        if self._cluster.now < self._evidence[term, voter].granted_until and len(seen.former_disk.logs) == 1:
            checker.violate(
                "I13", f"{voter} voted for {candidate} before its grant of term {term} had expired"
            )


def _last_index(request: AnyRequest) -> int:
    if isinstance(request, AppendEntriesRequest):
        return request.prev_log_entry + len(request.entries)
    assert isinstance(request, InstallSnapshotRequest)
    return request.last_log_index
