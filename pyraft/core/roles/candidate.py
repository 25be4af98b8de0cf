"""The candidate role: a pre-vote round followed by an election.

Main thread only. Votes are kept as a set of server IDs rather than a count, so a duplicate response cannot
count twice.
"""

from __future__ import annotations

from ...configuration import Server
from ...errors import RaftError, UnsupportedProtocolError
from ...messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
)
from ...transport.base import IncomingRpc, ask_peer
from ..context import NodeContext
from ..read_lease import begin_electing, end_electing, without_promise
from ..rpc_handlers import UNEXPECTED_TEXT, object_to_stray_leader
from ..rules.election import LogPosition, is_elected
from ..rules.timing import randomized
from ..state.events import (
    AddressLookedAt,
    BootstrapRequested,
    CampaignRequested,
    ConfigReloaded,
    DoubleLookedFor,
    ForeignLogFound,
    HigherTermSeen,
    LeaderQuestion,
    LeaderRequest,
    NodeFailed,
    PeerHeard,
    PeerMatched,
    ProposalsWaiting,
    RestoreEnded,
    StandingHeard,
    StopRequested,
    TransferAnswered,
    VoteReceived,
)
from ..state.node_state import RaftState
from .base import (
    Next,
    RoleName,
    accept_timeout_now,
    answer,
    ask_without_pre_vote,
    leaders_term,
    raise_failure,
    refuse_bootstrap,
    refuse_proposals,
    refuse_request,
)
from .probes import Doubles, look_around

VoteRequest = RequestVoteRequest | RequestPreVoteRequest


class Candidate:
    """One attempt to win an election. It ends when a leader is elected or the election times out."""

    def __init__(self, node: NodeContext, is_transfer: bool = False) -> None:
        """Initialize the candidate.

        Args:
            is_transfer: Whether the leader requested this election for a leadership transfer. If so, the
                pre-vote is skipped, and voters may grant their vote even though they have a leader.
        """
        self._node = node
        self._is_transfer = is_transfer
        self._votes: set[str] = set()
        self._election = object()  # identifies the round, so that late responses can be ignored
        self._is_pre_vote = node.config.pre_vote and not is_transfer
        self._term = 0
        self._deadline = 0.0
        self._doubles = Doubles(node)

    def run(self) -> Next:
        """Handle events until the role changes, and return the transition.

        Source: Figure 2, Rules for Servers, Candidates; dissertation §9.6 (pre-vote).
        """
        node = self._node
        node.enter(RaftState.CANDIDATE)
        refuse_proposals(node)  # an earlier role may have consumed their notification
        self._doubles.look()
        transition = self._ask()
        while transition is None:
            event = node.take(self._deadline)
            match event:
                case None:
                    look_around(node)
                    return Next(RoleName.CANDIDATE)
                case VoteReceived(election=self._election):
                    transition = self._on_vote(event)
                case DoubleLookedFor():
                    transition = None if self._doubles.has_one(event) else self._elected()
                case IncomingRpc():
                    transition = self._on_rpc(event)
                case ProposalsWaiting():
                    refuse_proposals(node)
                case CampaignRequested():
                    node.notifier.resolve(event.future)  # already campaigning
                case BootstrapRequested():
                    refuse_bootstrap(
                        node, event, f"cannot bootstrap {node.id}: it is a candidate in an existing cluster"
                    )
                case LeaderRequest() | LeaderQuestion():
                    refuse_request(node, event)
                case NodeFailed():
                    raise_failure(event)
                case StopRequested():
                    return Next(RoleName.STOP)
                case (
                    RestoreEnded()
                    | PeerMatched()
                    | PeerHeard()
                    | ForeignLogFound()
                    | ConfigReloaded()
                    | HigherTermSeen()
                    | TransferAnswered()
                ):
                    pass  # left over from this server's time as leader
                case VoteReceived() | StandingHeard() | AddressLookedAt():
                    pass  # left over from an earlier role or election
        return transition

    def _ask(self) -> Next | None:
        """Start the pre-vote or the election: vote for this server first, then request the other votes."""
        node, state = self._node, self._node.state
        self._deadline = node.runtime.now() + randomized(node.config.election_timeout, node.rng)
        last = state.log.last
        request: VoteRequest
        committed = LogPosition(state.log.term_at(state.commit_index) or 0, state.commit_index)
        lineage = state.log.checksum.lineage(committed, last)
        if self._is_pre_vote:
            self._term = state.ballot.term + 1
            request = RequestPreVoteRequest(node.header, self._term, last.index, last.term, lineage)
        elif not state.is_alone and not begin_electing(node, node.id):
            assert node.promise is not None
            # A lease grant bars this server from voting for itself. Start over when it expires.
            self._deadline = node.promise.until
            self._election = object()  # late pre-vote responses must not count as votes
            return None
        else:
            before = without_promise(node, state.ballot)
            state.save_ballot(before.at_term(before.term + 1).voting_for(node.id))
            end_electing(node)
            self._term = state.ballot.term
            node.metrics.elections_total += 1
            node.log.info("requesting votes last=%d", last.index)
            request = RequestVoteRequest(
                node.header, self._term, last.index, last.term, self._is_transfer, lineage
            )
        self._election = object()
        self._votes = {node.id}
        for voter in state.configuration.voters:
            if voter.id != node.id:
                self._ask_voter(voter, request)
        return self._elected()

    def _ask_voter(self, voter: Server, request: VoteRequest) -> None:
        """Request a vote on a separate thread, so that an unreachable voter does not delay the others."""
        node, election = self._node, self._election

        def run() -> None:
            response: RequestVoteResponse | RequestPreVoteResponse | None = None
            try:
                got = ask_peer(node.transport, voter, request, node.config.election_timeout)
                if isinstance(got, RequestVoteResponse | RequestPreVoteResponse):
                    response = got
                node.problems.reached(voter.id)
            except RaftError as error:
                node.problems.missed(voter, error)
                response = _pre_vote_of_an_older_version(node, voter, request, error)
                if response is None:
                    node.log.info("failed to request a vote from peer=%s error=%s", voter.id, error)
            node.inbox.put(VoteReceived(election, voter.id, response))

        node.spawn(f"vote-{voter.id}", run)

    def _on_vote(self, event: VoteReceived) -> Next | None:
        state, response = self._node.state, event.response
        if response is None:
            return None
        if not response.granted:
            if response.term > self._term:  # not >=: a rejected pre-vote may echo the proposed term
                state.adopt_term(response.term)
                return Next(RoleName.FOLLOWER)
            return None
        if response.term == self._term:
            self._votes.add(event.voter)
        return self._elected()

    def _elected(self) -> Next | None:
        if not is_elected(self._node.state.configuration, self._votes):
            return None
        if not self._doubles.may_lead:
            return None  # the duplicate ID check is pending or has found a duplicate
        if not self._is_pre_vote:
            return Next(RoleName.LEADER)
        self._is_pre_vote = False
        return self._ask()

    def _on_rpc(self, rpc: IncomingRpc) -> Next | None:
        node, request = self._node, rpc.request
        before = node.state.ballot.term
        leader = leaders_term(rpc)
        if leader is not None and leader >= before:
            refusal = object_to_stray_leader(node, request)
            if refusal is not None:
                rpc.respond(refusal)
                return None
            return Next(RoleName.FOLLOWER, carry=rpc)  # another server won (§5.2)
        if isinstance(request, TimeoutNowRequest):
            return accept_timeout_now(node, rpc)
        answer(node, rpc)
        return Next(RoleName.FOLLOWER) if node.state.ballot.term > before else None


def _pre_vote_of_an_older_version(
    node: NodeContext, voter: Server, request: VoteRequest, error: RaftError
) -> RequestPreVoteResponse | None:
    """Return a granted pre-vote if ``error`` shows that the voter does not support pre-vote, else None.

    Such a voter can still vote in the real election, so it must not hold up the pre-vote. Either its
    transport does not know the RPC, or it returns the error that hashicorp/raft sends when pre-vote is
    disabled.
    """
    if not isinstance(request, RequestPreVoteRequest):
        return None
    if UNEXPECTED_TEXT not in str(error):
        # A proxy in front of a dead server, or an unrelated process on the port, also rejects the RPC as
        # unsupported. Count the pre-vote only if a Raft server responds there.
        if not isinstance(error, UnsupportedProtocolError):
            return None
        try:
            ask_without_pre_vote(node, voter)
        except RaftError as silence:
            node.problems.missed(voter, silence)
            return None
    node.problems.reached(voter.id)
    return RequestPreVoteResponse(request.header, request.term, True)
