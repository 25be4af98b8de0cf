"""Who refused whom a vote, and why: for people who wonder why nobody leads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.rules.election import LogPosition
from ...core.shared.state import RaftState
from ...messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)

if TYPE_CHECKING:
    from .seen import Seen


class Refusals:
    """The latest answer of every voter to every candidate."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], tuple[float, str]] = {}
        self._heard: dict[str, tuple[float, str]] = {}

    def heard_leader(self, now: float, voter: str, leader: str) -> None:
        """``voter`` answers a request of ``leader``."""
        self._heard[voter] = now, leader

    def answered(
        self,
        now: float,
        voter: str,
        seen: Seen,
        request: RequestVoteRequest | RequestPreVoteRequest,
        response: RequestVoteResponse | RequestPreVoteResponse,
    ) -> None:
        """``voter``, of which ``seen`` is known, answers a candidate."""
        kind = "vote" if isinstance(request, RequestVoteRequest) else "pre-vote"
        verdict = "granted"
        if not response.granted:
            why = _reason_on_disk(seen, request, response.term) or self._what_else(now, voter, seen)
            verdict = f"refused: {why}"
        self._latest[request.header.id, voter] = now, f"{kind} of term {request.term} {verdict}"

    def lines(self, candidates: list[str]) -> list[str]:
        """What each of ``candidates`` was told last, a line for each voter."""
        return [
            f"  {voter} to {candidate} at {at:.3f}: {what}"
            for (candidate, voter), (at, what) in sorted(self._latest.items())
            if candidate in candidates
        ]

    def _what_else(self, now: float, voter: str, seen: Seen) -> str:
        """Only what was seen: "it hears a leader" would be a guess, and wrong where the refusal is the bug."""
        if seen.role is RaftState.LEADER:
            return "it leads"
        if voter not in self._heard:
            return "nothing on its disk is against it; it has answered no leader"
        at, leader = self._heard[voter]
        return (
            f"nothing on its disk is against it; it last answered a leader, {leader}, {now - at:.3f} s before"
        )


def _reason_on_disk(
    seen: Seen, request: RequestVoteRequest | RequestPreVoteRequest, answered_in: int
) -> str | None:
    candidate, ballot, last = request.header.id, seen.ballot, seen.logs[-1]
    ours, theirs = (
        LogPosition(last.term, last.index),
        LogPosition(request.last_log_term, request.last_log_index),
    )
    if answered_in > request.term:
        return f"it is in term {answered_in}"
    if ballot.newborn is not None and not ballot.newborn.may_vote_for(theirs):
        return "its disk was empty, and it has not caught up"
    # A log that goes further may hold the configuration that gives the candidate its vote.
    if theirs <= ours and not seen.disk.members.is_voter(candidate):
        return f"by its configuration {seen.disk.members_index} {candidate} has no vote"
    if ours > theirs:
        return (
            f"its log ends at entry {ours.index} of term {ours.term}, the candidate's at {theirs.index} of "
            f"{theirs.term}"
        )
    is_spent = ballot.term == request.term and ballot.voted_for not in (None, candidate)
    if is_spent and isinstance(request, RequestVoteRequest):
        return f"it has voted for {ballot.voted_for}"
    return None
