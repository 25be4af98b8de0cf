"""Checks elections, votes, pre-votes and the commit indexes that servers publish.

The module also records why votes were rejected, so that a failure report can explain why there is no leader.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...core.rules.election import Ballot, LogPosition
from ...core.state.node_state import RaftState
from ...log import Log
from ...messages import RequestPreVoteRequest, RequestPreVoteResponse, RequestVoteRequest, RequestVoteResponse
from ...raft import Raft
from ..sim.server import SimServer
from .coverage import Scout
from .fsm import RestoreWatch
from .membership import MemberWatch
from .state import ClusterView, Known, Observations, Reign, Seen
from .timing import Timekeeper


class _Disks(Protocol):
    def may_stand_on_snapshot(self, server: SimServer, seen: Seen, commit: int) -> None: ...


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    restores: RestoreWatch
    timekeeper: Timekeeper
    vote_watch: VoteWatch

    @property
    def member_watch(self) -> MemberWatch: ...

    @property
    def disks(self) -> _Disks: ...


class OfficeWatch:
    """Checks the role, hard state and commit index that a server publishes (I1, I4 to I9)."""

    def __init__(
        self, checker: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        self._checker = checker
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def published(self, server: SimServer, raft: Raft, role: RaftState, ballot: Ballot, commit: int) -> None:
        """Check a change of role, hard state or commit index."""
        seen = self._known.seen(server.id)
        if ballot is not seen.goes_by and ballot != seen.ballot:
            self._broken("I8", f"{server.id} is acting on {ballot}, but its durable state is {seen.ballot}")
        seen.goes_by = ballot
        if role is not seen.role:
            seen.wrote_for = raft._node.context.metrics.log_write_latest_seconds
            self._checker.scout.role_changed(server, seen, role, self._checker.timekeeper.silence(server.id))
            seen.role = role
            self._checker.timekeeper.sign_of_life(server.id)
            if role in (RaftState.CANDIDATE, RaftState.LEADER):
                self._checker.vote_watch.stands(server.id, seen)
                self._checker.member_watch.stands(server.id, seen, raft._state.configurations.latest)
            if role is RaftState.LEADER:
                self.elected(server, seen, ballot.term)
            elif role is RaftState.SHUTDOWN:
                self._checker.timekeeper.gave_up(server)
                # Evaluate this now, because entries committed later cannot justify the stop.
                seen.gave_up_stranded = self._checker.restores.is_overtaken(seen.disk, self._known.committed)
        if commit != seen.commit:
            self._commits(server, seen, raft, commit)

    def elected(self, server: SimServer, seen: Seen, term: int) -> None:
        first = self._known.leaders.setdefault(term, server.id)
        if first != server.id:
            self._broken("I1", f"{first} and {server.id} were both elected leader of term {term}")
        elif term in self._known.reigns:
            self._broken("I1", f"{server.id} was elected in term {term} twice")
        # A non-voter may lead while it cannot rule out that it is needed to commit the configuration
        # (§4.2.2).
        is_open = seen.disk.members_index > seen.commit
        if not seen.disk.members.is_voter(server.id) and not is_open:
            self._broken(
                "I1", f"{server.id} was elected in term {term} but is not a voter in its own configuration"
            )
        votes = self._known.votes.get((term, server.id), {})
        voters = [voter.id for voter in seen.disk.members.voters]
        if 2 * sum(voter in votes for voter in voters) <= len(voters):
            self._broken(
                "I1",
                f"{server.id} was elected in term {term} without a quorum (voters: {voters}; votes: "
                f"{list(votes)})",
            )
        last = len(self._known.committed) - 1
        while last and self._known.committed_in[last] >= term:
            last -= 1
        if not seen.holds(last, self._known.committed[last].term):
            self._broken("I4", f"{server.id} was elected in term {term} without committed entry {last}")
        seen.led_in = term
        self._known.last_term = max(self._known.last_term, term)
        self._known.reigns[term] = Reign(server.id, term, seen.logs)
        self._checker.timekeeper.elected(server.id)
        others = [
            self._known.seen(s.id) for s in self._cluster.servers.values() if s is not server and s.is_up
        ]
        self._checker.scout.elected(seen, others, len(self._known.committed))

    def _commits(self, server: SimServer, seen: Seen, raft: Raft, commit: int) -> None:
        if commit < seen.commit:
            self._broken("I7", f"{server.id} decreased its commit index from {seen.commit} to {commit}")
        self._checker.disks.may_stand_on_snapshot(server, seen, commit)
        if commit >= len(seen.logs):
            end = len(seen.logs) - 1
            self._broken("I9", f"{server.id} committed entry {commit}, but its durable log ends at {end}")
            return
        if self._checker.restores.is_one(commit, seen.logs[commit].term):
            # This is a user restore. The entry after it decides whether the cluster adopts it.
            seen.commit = commit
            return
        if raft.applied_index > commit:
            self._broken(
                "I9", f"{server.id} applied entry {raft.applied_index}, but its commit index is {commit}"
            )
        if seen.role is RaftState.LEADER:
            self._leader_commits(server, seen, commit)
        if commit >= len(self._known.committed):
            self._broken("I6", f"{server.id} committed entry {commit}, which no leader has committed")
        elif seen.logs[commit].term != self._known.committed[commit].term:
            self._broken(
                "I5",
                f"{server.id} committed an entry at index {commit} that differs from the one already "
                "committed",
            )
        seen.commit = commit

    def _leader_commits(self, server: SimServer, seen: Seen, commit: int) -> None:
        """Check that a leader commits only an entry of its own term that is durable on a quorum (I6)."""
        entry, term = seen.logs[commit], seen.led_in
        if entry.term != term:
            self._broken(
                "I6",
                f"{server.id}, the leader of term {term}, committed entry {commit} of term {entry.term} by "
                "counting replicas",
            )
        voters = seen.disk.members.voters
        holders = sum(self._known.seen(voter.id).holds(commit, entry.term) for voter in voters)
        if 2 * holders <= len(voters):
            self._broken(
                "I6", f"{server.id} committed entry {commit}, which is durable on only {holders} voters"
            )
        later = self._known.reigns[self._known.last_term]
        if later.term > term and not later.holds(commit, entry.term):
            self._broken(
                "I4",
                f"{server.id} committed entry {commit} in term {term}, but {later.leader}, the leader of "
                f"term {later.term}, does not have it",
            )
        for index in range(len(self._known.committed), commit + 1):
            self.is_committed(server.id, seen.logs[index], term)
        self._checker.scout.committed(holders, len(voters))

    def is_committed(self, leader: str, log: Log, term: int) -> None:
        self._known.committed.append(log)
        self._known.committed_in.append(term)
        self._known.places[log.data] = log.index
        self._checker.member_watch.committed(leader, log)
        if log.data in self._known.refused:
            self._broken("I11", f"{log.data!r} was rejected but is committed as entry {log.index}")
        if log.data in self._known.open:
            self._checker.scout.reached("unknown outcome, applied")


class VoteWatch:
    """Checks which terms a server enters and which candidates it votes for (I7, I8)."""

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        self._broken = broken
        self._begun = {0: "", 1: ""}  # The first candidate of each term. Term 1 belongs to the bootstrap.

    def recovering(self, server: str, ballot: Ballot) -> None:
        """Record the term that a disaster recovery assigns to the surviving server before it campaigns."""
        self._begun.setdefault(ballot.term, server)

    def saved(self, server: str, seen: Seen, ballot: Ballot, committed: list[Log]) -> None:
        """Check a hard state that is about to replace the server's durable one (I7).

        A term starts with a candidate's vote for itself, which is durable before any other server learns of
        the term. Pre-votes change no state. A server that lost its disk must not vote for another server
        until it holds every committed entry that it may have acknowledged.
        """
        before = seen.ballot
        if ballot.voted_for == server:
            self._begun.setdefault(ballot.term, server)
        elif ballot.term not in self._begun:
            self._broken("I7", f"{server} entered term {ballot.term}, which has no candidate")
        is_wiped = ballot.newborn is not None and not ballot.newborn.has_joined
        if is_wiped and ballot.voted_for not in (None, server):
            self._broken(
                "I7", f"{server} voted for {ballot.voted_for} before catching up after losing its disk"
            )
        if before.newborn is not None and ballot.newborn is None:
            self._grown_up(server, seen, committed)

    def _grown_up(self, server: str, seen: Seen, committed: list[Log]) -> None:
        last = min(len(seen.former.logs), len(committed)) - 1
        while last > 0 and seen.former.logs[last].term != committed[last].term:
            last -= 1
        if last > 0 and (last >= len(seen.logs) or seen.logs[last].term != committed[last].term):
            self._broken(
                "I7", f"{server} resumed voting without entry {last}, which it had before it lost its disk"
            )

    def stands(self, server: str, seen: Seen) -> None:
        """Check that a server which rejoined with an empty disk does not campaign under an old configuration
        (I7).
        """
        if len(seen.logs) <= seen.came_at:
            self._broken(
                "I7",
                f"{server} campaigned with {len(seen.logs) - 1} entries, but {seen.came_at} were committed "
                "when it received an empty disk",
            )

    def granted(
        self,
        server: str,
        seen: Seen,
        request: RequestVoteRequest | RequestPreVoteRequest,
        is_over: bool,
    ) -> None:
        """Check a granted vote or pre-vote (I8).

        A server that is catching up after losing its disk never grants one. A newly joined server grants one
        only if the candidate's log holds everything that was committed when the server joined.

        Args:
            is_over: Whether the election is already over, so that the voter's log may have grown since it
                voted.
        """
        candidate, newborn = request.header.id, seen.ballot.newborn
        if newborn is not None and not newborn.has_joined:
            self._broken(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term} before catching up after "
                "losing its disk",
            )
        elif newborn is not None and request.last_log_index < seen.came_at:
            self._broken(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term}, but the candidate's log ends "
                f"at {request.last_log_index} and {seen.came_at} entries were committed when the voter "
                "received an empty disk",
            )
        own = (seen.logs[-1].term, len(seen.logs) - 1)
        if not is_over and (request.last_log_term, request.last_log_index) < own:
            self._broken(
                "I8",
                f"{server} granted {candidate} a vote in term {request.term}, but its own log ends at "
                f"(term, index) {own} and the candidate's at "
                f"{(request.last_log_term, request.last_log_index)}",
            )


class Candidacies:
    """Checks that a server starts a term only after winning a pre-vote or receiving TimeoutNow.

    An unjustified new term forces the leader to step down as soon as it learns of that term.
    """

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        self._broken = broken
        self._ordered: set[tuple[str, int]] = set()  # (candidate, term)
        self._pre_votes: dict[tuple[str, int], set[str]] = {}

    def ordered(self, server: str, term: int) -> None:
        """Record that ``server`` received a TimeoutNow request to campaign in ``term``."""
        self._ordered.add((server, term))

    def pre_vote_granted(self, voter: str, candidate: str, term: int) -> None:
        """Record that ``voter`` granted ``candidate`` a pre-vote."""
        self._pre_votes.setdefault((candidate, term), set()).add(voter)

    def check_was_encouraged(self, server: str, seen: Seen, term: int) -> None:
        """Check that the candidate won the pre-vote or is the target of a leadership transfer (§9.6)."""
        would = self._pre_votes.get((server, term), set()) | {server}
        voters = [voter.id for voter in seen.disk.members.voters]
        if (server, term) not in self._ordered and 2 * len(would.intersection(voters)) <= len(voters):
            self._broken(
                "office",
                f"{server} started term {term} without a pre-vote quorum (voters: {voters}; pre-votes: "
                f"{sorted(would)})",
            )

    def check_request(self, server: str, request: RequestVoteRequest) -> None:
        """Check that a vote request claims a leadership transfer only in the term of that transfer (§3.10).

        The flag makes voters abandon a leader with which they still have contact.
        """
        if request.leadership_transfer and (server, request.term) not in self._ordered:
            self._broken(
                "office",
                f"{server} claimed a leadership transfer in term {request.term} but received no "
                "TimeoutNow request for that term",
            )


class Refusals:
    """The latest response of each voter to each candidate, for failure reports."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], tuple[float, str]] = {}
        self._heard: dict[str, tuple[float, str]] = {}

    def heard_leader(self, now: float, voter: str, leader: str) -> None:
        """Record that ``voter`` responded to a request from ``leader``."""
        self._heard[voter] = now, leader

    def answered(
        self,
        now: float,
        voter: str,
        seen: Seen,
        request: RequestVoteRequest | RequestPreVoteRequest,
        response: RequestVoteResponse | RequestPreVoteResponse,
    ) -> None:
        """Record a voter's response to a vote or pre-vote request."""
        kind = "vote" if isinstance(request, RequestVoteRequest) else "pre-vote"
        verdict = "granted"
        if not response.granted:
            why = _reason_on_disk(seen, request, response.term) or self._what_else(now, voter, seen)
            verdict = f"rejected: {why}"
        self._latest[request.header.id, voter] = now, f"{kind} of term {request.term} {verdict}"

    def lines(self, candidates: list[str]) -> list[str]:
        """Return one line for each voter's latest response to each of ``candidates``."""
        return [
            f"  {voter} to {candidate} at {at:.3f}: {what}"
            for (candidate, voter), (at, what) in sorted(self._latest.items())
            if candidate in candidates
        ]

    def _what_else(self, now: float, voter: str, seen: Seen) -> str:
        """Describe a rejection that the voter's disk does not explain.

        Only observations are reported. A guess such as "it has a leader" would be wrong if the rejection
        itself is the bug.
        """
        if seen.role is RaftState.LEADER:
            return "it is the leader"
        if voter not in self._heard:
            return "no reason found on its disk; it has never responded to a leader"
        at, leader = self._heard[voter]
        return f"no reason found on its disk; it last responded to leader {leader} {now - at:.3f} s earlier"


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
        return "it started with an empty disk and has not caught up"
    # A more up-to-date log may contain the configuration that makes the candidate a voter.
    if theirs <= ours and not seen.disk.members.is_voter(candidate):
        return f"{candidate} is not a voter in its configuration {seen.disk.members_index}"
    if ours > theirs:
        return (
            f"its log ends at entry {ours.index} of term {ours.term}, the candidate's at entry "
            f"{theirs.index} of term {theirs.term}"
        )
    is_spent = ballot.term == request.term and ballot.voted_for not in (None, candidate)
    if is_spent and isinstance(request, RequestVoteRequest):
        return f"it already voted for {ballot.voted_for}"
    return None
