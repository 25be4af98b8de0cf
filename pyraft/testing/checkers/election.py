"""Roles, terms and commit indexes, as servers publish them: who may lead, and what leaders commit.

Watches terms, votes and pre-votes: who may enter a term, and whom a server may vote for.

Nobody begins a term without a right to: that deposes a leader as soon as it hears of it.

Who refused whom a vote, and why: for people who wonder why nobody leads.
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
    """I1, I4 to I9, of what a server publishes."""

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def published(self, server: SimServer, raft: Raft, role: RaftState, ballot: Ballot, commit: int) -> None:
        """I1, I4 to I9: role, ballot or commit index have changed."""
        seen = self._known.seen(server.id)
        if ballot is not seen.goes_by and ballot != seen.ballot:
            self._broken("I8", f"{server.id} goes by {ballot}, and its disk says {seen.ballot}")
        seen.goes_by = ballot
        if role is not seen.role:
            seen.wrote_for = raft._node.context.metrics.log_write_latest_seconds
            self._judge.scout.role_changed(server, seen, role, self._judge.timekeeper.silence(server.id))
            seen.role = role
            self._judge.timekeeper.sign_of_life(server.id)
            if role in (RaftState.CANDIDATE, RaftState.LEADER):
                self._judge.vote_watch.stands(server.id, seen)
                self._judge.member_watch.stands(server.id, seen, raft._state.configurations.latest)
            if role is RaftState.LEADER:
                self.elected(server, seen, ballot.term)
            elif role is RaftState.SHUTDOWN:
                self._judge.timekeeper.gave_up(server)
                # Now: what is committed later on is no excuse.
                seen.gave_up_stranded = self._judge.restores.is_overtaken(seen.disk, self._known.committed)
        if commit != seen.commit:
            self._commits(server, seen, raft, commit)

    def elected(self, server: SimServer, seen: Seen, term: int) -> None:
        first = self._known.leaders.setdefault(term, server.id)
        if first != server.id:
            self._broken("I1", f"{first} and {server.id} both lead term {term}")
        elif term in self._known.reigns:
            self._broken("I1", f"{server.id} was elected in term {term} twice")
        # For all it knows it is needed to commit those members (§4.2.2).
        is_open = seen.disk.members_index > seen.commit
        if not seen.disk.members.is_voter(server.id) and not is_open:
            self._broken("I1", f"{server.id} leads term {term}, and has no vote by its own log")
        votes = self._known.votes.get((term, server.id), {})
        voters = [voter.id for voter in seen.disk.members.voters]
        if 2 * sum(voter in votes for voter in voters) <= len(voters):
            self._broken(
                "I1", f"{server.id} leads term {term}, and of {voters} only {list(votes)} voted for it"
            )
        last = len(self._known.committed) - 1
        while last and self._known.committed_in[last] >= term:
            last -= 1
        if not seen.holds(last, self._known.committed[last].term):
            self._broken("I4", f"{server.id} leads term {term} without entry {last}, which is committed")
        seen.led_in = term
        self._known.last_term = max(self._known.last_term, term)
        self._known.reigns[term] = Reign(server.id, term, seen.logs)
        self._judge.timekeeper.elected(server.id)
        others = [
            self._known.seen(s.id) for s in self._cluster.servers.values() if s is not server and s.is_up
        ]
        self._judge.scout.elected(seen, others, len(self._known.committed))

    def _commits(self, server: SimServer, seen: Seen, raft: Raft, commit: int) -> None:
        if commit < seen.commit:
            self._broken("I7", f"{server.id} takes its commit index back from {seen.commit} to {commit}")
        self._judge.disks.may_stand_on_snapshot(server, seen, commit)
        if commit >= len(seen.logs):
            end = len(seen.logs) - 1
            self._broken("I9", f"{server.id} commits entry {commit}, and its disk ends at {end}")
            return
        if self._judge.restores.is_one(commit, seen.logs[commit].term):
            seen.commit = commit  # it goes by the snapshot; the entry behind it decides what the cluster does
            return
        if raft.applied_index > commit:
            self._broken(
                "I9", f"{server.id} applied entry {raft.applied_index} and knows {commit} as committed"
            )
        if seen.role is RaftState.LEADER:
            self._leader_commits(server, seen, commit)
        if commit >= len(self._known.committed):
            self._broken("I6", f"{server.id} commits entry {commit}, which no leader has committed")
        elif seen.logs[commit].term != self._known.committed[commit].term:
            self._broken("I5", f"{server.id} commits another entry {commit} than somebody did before")
        seen.commit = commit

    def _leader_commits(self, server: SimServer, seen: Seen, commit: int) -> None:
        """I6: an entry of its own term, which is on enough disks."""
        entry, term = seen.logs[commit], seen.led_in
        if entry.term != term:
            self._broken(
                "I6",
                f"{server.id} leads term {term} and commits entry {commit} of term {entry.term} by counting",
            )
        voters = seen.disk.members.voters
        holders = sum(self._known.seen(voter.id).holds(commit, entry.term) for voter in voters)
        if 2 * holders <= len(voters):
            self._broken("I6", f"{server.id} commits entry {commit}, which is on {holders} disks only")
        later = self._known.reigns[self._known.last_term]
        if later.term > term and not later.holds(commit, entry.term):
            self._broken(
                "I4",
                f"{server.id} of term {term} commits entry {commit}, which {later.leader} of {later.term} lacks",
            )
        for index in range(len(self._known.committed), commit + 1):
            self.is_committed(server.id, seen.logs[index], term)
        self._judge.scout.committed(holders, len(voters))

    def is_committed(self, leader: str, log: Log, term: int) -> None:
        self._known.committed.append(log)
        self._known.committed_in.append(term)
        self._known.places[log.data] = log.index
        self._judge.member_watch.committed(leader, log)
        if log.data in self._known.refused:
            self._broken("I11", f"{log.data!r} was refused, and is committed as entry {log.index}")
        if log.data in self._known.open:
            self._judge.scout.reached("unknown outcome, applied")


class VoteWatch:
    """Knows which terms have begun."""

    def __init__(self, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._broken = broken
        self._begun = {0: "", 1: ""}  # term -> who voted for itself first; term 1 is the bootstrap's

    def recovering(self, server: str, ballot: Ballot) -> None:
        """An operator gives the one that is left a term of its own, before it stands for election there."""
        self._begun.setdefault(ballot.term, server)

    def saved(self, server: str, seen: Seen, ballot: Ballot, committed: list[Log]) -> None:
        """``ballot`` is about to replace ``seen.ballot`` on the server's disk.

        I7: a term begins with its candidate's vote for itself, which is durable before anybody
        else hears of the term (a pre-vote changes nothing); a newborn that was wiped votes for nobody,
        and it grows up once it holds what it may have acknowledged.
        """
        before = seen.ballot
        if ballot.voted_for == server:
            self._begun.setdefault(ballot.term, server)
        elif ballot.term not in self._begun:
            self._broken("I7", f"{server} enters term {ballot.term}, in which nobody stands")
        is_wiped = ballot.newborn is not None and not ballot.newborn.has_joined
        if is_wiped and ballot.voted_for not in (None, server):
            self._broken("I7", f"{server} has lost its past and votes for {ballot.voted_for}")
        if before.newborn is not None and ballot.newborn is None:
            self._grown_up(server, seen, committed)

    def _grown_up(self, server: str, seen: Seen, committed: list[Log]) -> None:
        last = min(len(seen.former.logs), len(committed)) - 1
        while last > 0 and seen.former.logs[last].term != committed[last].term:
            last -= 1
        if last > 0 and (last >= len(seen.logs) or seen.logs[last].term != committed[last].term):
            self._broken(
                "I7", f"{server} votes again, and lacks entry {last}, which it held before its disk was lost"
            )

    def stands(self, server: str, seen: Seen) -> None:
        """I7: one that got an empty disk does not stand by configurations of its former life."""
        if len(seen.logs) <= seen.came_at:
            self._broken(
                "I7",
                f"{server} stands with {len(seen.logs) - 1} entries, and {seen.came_at} were committed when it came",
            )

    def granted(
        self,
        server: str,
        seen: Seen,
        request: RequestVoteRequest | RequestPreVoteRequest,
        is_over: bool,
    ) -> None:
        """I8: the server grants its vote, or says that it would.

        A newborn that was wiped never does; one that has joined, if the candidate's log holds what was
        committed when it came.
        ``is_over``: the candidate has won already, so the voter's log may have grown since it voted.
        """
        candidate, newborn = request.header.id, seen.ballot.newborn
        if newborn is not None and not newborn.has_joined:
            self._broken("I8", f"{server} has lost its past and grants {candidate} term {request.term}")
        elif newborn is not None and request.last_log_index < seen.came_at:
            self._broken(
                "I8",
                f"{server} grants {candidate} term {request.term}, whose log ends with {request.last_log_index}, and "
                f"{seen.came_at} entries were committed when it came",
            )
        own = (seen.logs[-1].term, len(seen.logs) - 1)
        if not is_over and (request.last_log_term, request.last_log_index) < own:
            self._broken(
                "I8",
                f"{server} grants {candidate} term {request.term}; its own log ends with {own}, the candidate's "
                f"with {(request.last_log_term, request.last_log_index)} (term, index)",
            )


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
