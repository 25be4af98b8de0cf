"""Nobody begins a term without a right to: that deposes a leader as soon as it hears of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ...messages import RequestVoteRequest

if TYPE_CHECKING:
    from .seen import Seen


class Candidacies:
    """Knows who was told to stand, and who was told that it could win."""

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._broken = broken
        self._ordered: set[tuple[str, int]] = set()  # (candidate, term)
        self._pre_votes: dict[tuple[str, int], set[str]] = {}

    def ordered(self, server: str, term: int) -> None:
        """Its leader has told ``server`` to stand in ``term``."""
        self._ordered.add((server, term))

    def pre_vote_granted(self, voter: str, candidate: str, term: int) -> None:
        """``voter`` says that it would vote for ``candidate``."""
        self._pre_votes.setdefault((candidate, term), set()).add(voter)

    def check_was_encouraged(self, server: str, seen: Seen, term: int) -> None:
        """With pre-votes: a majority has said that it would vote, or its leader that it shall stand (§9.6)."""
        would = self._pre_votes.get((server, term), set()) | {server}
        voters = [voter.id for voter in seen.disk.members.voters]
        if (server, term) not in self._ordered and 2 * len(would.intersection(voters)) <= len(voters):
            self._broken(
                "office",
                f"{server} begins term {term}, and of {voters} only {sorted(would)} would vote for it",
            )

    def check_request(self, server: str, request: RequestVoteRequest) -> None:
        """Voters leave a leader that they hear for one whom it has sent, so an order is good for one term (§3.10)."""
        if request.leadership_transfer and (server, request.term) not in self._ordered:
            self._broken(
                "office", f"{server} says that it was told to stand in term {request.term}: it was not"
            )
