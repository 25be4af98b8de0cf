"""Checks the votes and pre-votes that servers grant, and the reasons for which they campaign.

The module also records why votes were rejected, so that a failure report can explain why there is no leader.
"""

from collections.abc import Callable

from pyraft.core.rules.election import LogPosition
from pyraft.core.state.node_state import RaftState
from pyraft.messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from pyraft.testing.checkers.state import ObservedServer


class GrantChecker:
    """Checks to which candidates a server grants a vote or pre-vote."""

    def __init__(self, on_violation: Callable[[str, str], None]) -> None:
        self._on_violation = on_violation

    def check_screened(self, server: str, candidate: str, voters: int) -> None:
        """Check a vote or pre-vote that a joining server had to screen. The candidate has ``voters``."""
        if voters > 2:
            self._on_violation(
                "I8",
                f"{server} is joining and has not caught up, but supported {candidate}, one of {voters} voters",
            )

    def granted(
        self,
        server: str,
        seen: ObservedServer,
        request: RequestVoteRequest | RequestPreVoteRequest,
        is_election_over: bool,
    ) -> None:
        """Check a granted vote or pre-vote.

        A server that is catching up after losing its disk never grants one. A newly joined server grants one
        only if the candidate's log holds everything that was committed when the server joined.

        Args:
            is_election_over: Whether the election has already ended, so that the voter's log may have grown
                since it voted.
        """
        candidate, catch_up = request.header.id, seen.hard_state.catch_up
        if catch_up is not None and not catch_up.is_joining:
            self._on_violation(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term} before catching up after "
                "losing its disk",
            )
        elif catch_up is not None and request.last_log_index < seen.renewed_at_index:
            self._on_violation(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term}, but the candidate's log ends "
                f"at {request.last_log_index} and {seen.renewed_at_index} entries were committed "
                "when the voter received an empty disk",
            )
        voter_last = (seen.logs[-1].term, len(seen.logs) - 1)
        if not is_election_over and (request.last_log_term, request.last_log_index) < voter_last:
            self._on_violation(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term}, but its own log ends at "
                f"(term, index) {voter_last} and the candidate's at "
                f"{(request.last_log_term, request.last_log_index)}",
            )


class CandidacyChecker:
    """Checks that a server starts a term only after winning a pre-vote or receiving TimeoutNow.

    An unjustified new term forces the leader to step down as soon as it learns of that term.
    """

    def __init__(self, on_violation: Callable[[str, str], None]) -> None:
        self._on_violation = on_violation
        self._transfer_targets: set[tuple[str, int]] = set()  # (candidate, term)
        self._pre_votes: dict[tuple[str, int], set[str]] = {}

    def timeout_now_received(self, server: str, term: int) -> None:
        """Record that ``server`` received a TimeoutNow request to campaign in ``term``."""
        self._transfer_targets.add((server, term))

    def pre_vote_granted(self, voter: str, candidate: str, term: int) -> None:
        """Record that ``voter`` granted ``candidate`` a pre-vote."""
        self._pre_votes.setdefault((candidate, term), set()).add(voter)

    def check_pre_vote_quorum(self, server: str, seen: ObservedServer, term: int) -> None:
        """Check that the candidate won the pre-vote or is the target of a leadership transfer (§9.6)."""
        pre_votes = self._pre_votes.get((server, term), set()) | {server}
        voters = [voter.id for voter in seen.disk.members.voters]
        if (server, term) not in self._transfer_targets and 2 * len(pre_votes.intersection(voters)) <= len(
            voters
        ):
            self._on_violation(
                "office",
                f"{server} started term {term} without a pre-vote quorum (voters: {voters}; pre-votes: "
                f"{sorted(pre_votes)})",
            )

    def check_request(self, server: str, request: RequestVoteRequest) -> None:
        """Check that a vote request claims a leadership transfer only in the term of that transfer (§3.10).

        The flag makes voters abandon a leader with which they still have contact.
        """
        if request.leadership_transfer and (server, request.term) not in self._transfer_targets:
            self._on_violation(
                "office",
                f"{server} claimed a leadership transfer in term {request.term} but received no "
                "TimeoutNow request for that term",
            )


class VoteResponseLog:
    """The latest response of each voter to each candidate, for failure reports."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], tuple[float, str]] = {}
        self._leader_contacts: dict[str, tuple[float, str]] = {}

    def record_leader_contact(self, now: float, voter: str, leader: str) -> None:
        """Record that ``voter`` responded to a request from ``leader``."""
        self._leader_contacts[voter] = now, leader

    def record_response(
        self,
        now: float,
        voter: str,
        seen: ObservedServer,
        request: RequestVoteRequest | RequestPreVoteRequest,
        response: RequestVoteResponse | RequestPreVoteResponse,
    ) -> None:
        """Record a voter's response to a vote or pre-vote request."""
        kind = "vote" if isinstance(request, RequestVoteRequest) else "pre-vote"
        decision = "granted"
        if not response.granted:
            reason = _reason_on_disk(seen, request, response.term) or self._describe_unexplained(
                now, voter, seen
            )
            decision = f"rejected: {reason}"
        self._latest[request.header.id, voter] = now, f"{kind} of term {request.term} {decision}"

    def lines(self, candidates: list[str]) -> list[str]:
        """Return one line for each voter's latest response to each of ``candidates``."""
        return [
            f"  {voter} to {candidate} at {at:.3f}: {description}"
            for (candidate, voter), (at, description) in sorted(self._latest.items())
            if candidate in candidates
        ]

    def _describe_unexplained(self, now: float, voter: str, seen: ObservedServer) -> str:
        """Describe a rejection that the voter's disk does not explain.

        Only observations are reported. A guess such as "it has a leader" would be wrong if the rejection
        itself is the bug.
        """
        if seen.role is RaftState.LEADER:
            return "it is the leader"
        if voter not in self._leader_contacts:
            return "no reason found on its disk; it has never responded to a leader"
        at, leader = self._leader_contacts[voter]
        return f"no reason found on its disk; it last responded to leader {leader} {now - at:.3f} s earlier"


def _reason_on_disk(
    seen: ObservedServer, request: RequestVoteRequest | RequestPreVoteRequest, response_term: int
) -> str | None:
    candidate, hard_state, last = request.header.id, seen.hard_state, seen.logs[-1]
    voter_last, candidate_last = (
        LogPosition(last.term, last.index),
        LogPosition(request.last_log_term, request.last_log_index),
    )
    if response_term > request.term:
        return f"it is in term {response_term}"
    if hard_state.catch_up is not None and not hard_state.catch_up.may_vote_for(candidate_last):
        return "it started with an empty disk and has not caught up"
    # A more up-to-date log may contain the configuration that makes the candidate a voter.
    if candidate_last <= voter_last and not seen.disk.members.is_voter(candidate):
        return f"{candidate} is not a voter in its configuration {seen.disk.members_index}"
    if voter_last > candidate_last:
        return (
            f"its log ends at entry {voter_last.index} of term {voter_last.term}, the candidate's at entry "
            f"{candidate_last.index} of term {candidate_last.term}"
        )
    has_voted = hard_state.term == request.term and hard_state.voted_for not in (None, candidate)
    if has_voted and isinstance(request, RequestVoteRequest):
        return f"it already voted for {hard_state.voted_for}"
    return None
