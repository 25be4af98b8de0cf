"""Checks what a server promises in a message, without waiting for a client to suffer from a broken promise.

The checks do not allow for user restores, recoveries or foreign logs, so only the faults of short seeds use them.
"""

from pyraft.core.forwarding.commands import _REQUEST, _RESPONSE
from pyraft.messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    AskResponse,
    ReadIndexResponse,
    TimeoutNowRequest,
)
from pyraft.testing.checkers.invariants import InvariantChecker
from pyraft.testing.checkers.state import ClusterView


class PromiseChecker:
    """Watches the network for read indexes, acknowledgments, the places of forwarded commands, and transfers."""

    def __init__(self, checker: InvariantChecker, cluster: ClusterView) -> None:
        self._checker, self._cluster = checker, cluster
        self._places: dict[tuple[int, int, int], range] = {}  # by term, sender and request number
        self._responses: dict[tuple[object, int, int], bytes] = {}  # by incarnation, sender and number
        self._ceded_terms: set[int] = set()  # the terms whose leader has sent TimeoutNow

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Check a leader that is transferring leadership, or has tried to."""
        if isinstance(request, TimeoutNowRequest):
            self._ceded_terms.add(request.term)
            self._check_target(dst, request)
        elif isinstance(request, AppendEntriesRequest) and request.term in self._ceded_terms:
            self._check_lease_ended(request.header.id, request.term)

    def _check_lease_ended(self, server: str, term: int) -> None:
        """Check that the lease stays revoked, because TimeoutNow may arrive even after its call has failed."""
        raft = self._cluster.servers[server].raft
        if raft is None:
            return
        node = raft._node.context
        leadership = node.leadership
        if leadership is None or leadership.term != term:
            return
        if node.config.lease_reads and not leadership.is_lease_revoked:
            self._checker.violate("I13", f"{server} relies on leases after it sent TimeoutNow in term {term}")

    def _check_target(self, dst: str, request: TimeoutNowRequest) -> None:
        """Check that the target of a requested transfer has the leader's entire log."""
        checker, leader = self._checker, self._cluster.servers[request.header.id]
        own, target = checker.seen(leader.id), checker.seen(dst.partition(":")[0])
        is_current = max(own.hard_state.term, target.hard_state.term) == request.term
        gives_way = leader.id in leader.raft._node.context.failed_to_serve
        if is_current and not gives_way and len(target.logs) < len(own.logs):
            checker.violate(
                "transfer", f"{leader.id} sent TimeoutNow to {dst}, which lacks some of its entries"
            )

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """Check a response to a read, to entries or to forwarded commands."""
        if isinstance(response, ReadIndexResponse):
            committed, index, term = self._checker.committed, response.index, response.term
            if index >= len(committed) or committed[index].term != term:
                self._checker.violate(
                    "I13", f"{src} sent read index {index}, which is not a committed entry of its term {term}"
                )
        elif (
            isinstance(request, AskRequest)
            and isinstance(response, AskResponse)
            and request.to.startswith("\0apply\0")
            and response.data
        ):
            self._check_place(response.header.id, request.data, response.data)
        elif (
            isinstance(request, AppendEntriesRequest)
            and isinstance(response, AppendEntriesResponse)
            and response.success
            and not request.is_heartbeat
        ):
            self._check_verified(response.header.id, request)

    def _check_verified(self, server: str, request: AppendEntriesRequest) -> None:
        """Check that a follower trusts its log only as far as the request shows. The rest may be stale (§5.3)."""
        raft = self._cluster.servers[server].raft
        verified = 0 if raft is None else raft._node.context.verified[1]
        last = request.prev_log_entry + len(request.entries)
        if verified > last:
            self._checker.violate(
                "I3", f"{server} trusts its log up to entry {verified} after a request that ends at {last}"
            )

    def _check_place(self, server: str, request: bytes, response: bytes) -> None:
        """Check that only the leader of the request's term places its commands, and that its response is final."""
        term, sender, number, commands = _REQUEST.unpack_from(request)
        is_leader, first, count, _ = _RESPONSE.unpack_from(response)
        # A former leader cannot answer a query, but remembers its response to the commands until it restarts.
        receipt = self._cluster.servers[server].group, sender, number
        if commands and self._responses.setdefault(receipt, response) != response:
            self._checker.violate("I11", f"{server} gave two responses to copies of one forwarded request")
        if not is_leader:
            return
        checker, place = self._checker, range(first, first + count)
        if checker.leader_in_term(term) != server:
            checker.violate(
                "I11", f"{server} accepted a forwarded request for term {term}, which it did not lead"
            )
        if (earlier := self._places.setdefault((term, sender, number), place)) != place:
            checker.violate(
                "I11", f"{server} placed one forwarded request at {list(earlier)} and then at {list(place)}"
            )
