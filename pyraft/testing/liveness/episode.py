"""What must follow an episode (faults/episodes/), during which nothing else goes wrong and clients ask for nothing.

No command comes that would make up for what a server has left undone, so bounds are short and exact.  All of this
runs on the thread of the fault.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ...core.state.node_state import RaftState
from ..checkers.availability import can_elect
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from .final import AtRest

_LOOK_EVERY = 0.005  # virtual seconds
_ELECTIONS = 40
"""Election timeouts within which there is a leader: votes may be split, or go to one who does not hear them."""
_ELECTIONS_WITHOUT_PRE_VOTE = 250
"""A voter that does not know the only one who can win keeps voting for itself; it is overtaken one time in ten."""
_ANSWERS_WITHIN = 15  # election timeouts; a new voter that is silent is given up after 10
_RESTS_WITHIN = 15.0  # virtual seconds more than for answers; entries may go, and come, one at a time
_LEADERS = 4  # that may come and go before one stays: a voter may have taken a later term just before


class Aftermath:
    """Waits for what is due, and says what is missing if that takes too long."""

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._at_rest = AtRest(cluster, cluster.judge.broken)

    def check_leader(self, well: Callable[[], list[SimServer]], are_all: bool = False) -> SimServer | None:
        """Those who are ``well`` have a leader that has committed all, if they can or ``are_all``; return it."""
        cluster = self._cluster

        def missing() -> Iterable[str]:
            servers = well()
            if self._leader_among(servers) is None and (are_all or self._can_elect(servers)):
                ids = ", ".join(one.id for one in servers)
                yield f"{ids} are enough, and have no leader that has committed its log\n{cluster.describe()}"

        elections = _ELECTIONS if cluster.config.pre_vote else _ELECTIONS_WITHOUT_PRE_VOTE
        self._await("I14", missing, elections * cluster.config.election_timeout)
        return self._leader_among(well())

    def check_office(
        self, well: Callable[[], list[SimServer]], disturb: Callable[[], None], leaders: int = _LEADERS
    ) -> None:
        """A leader whom a majority answers stays, whatever the others say, and whatever ``disturb`` sends."""
        cluster = self._cluster
        for _ in range(leaders):
            leader = self.check_leader(well)
            if leader is None:
                return
            raft, term = leader.raft, leader.raft.term
            disturb()
            cluster.scheduler.sleep(2.5 * cluster.config.election_timeout)  # whoever stands does so again
            if raft.term == term and raft.state is RaftState.LEADER:
                return
        self._fail("office", f"a majority is well, and none stayed of its leaders: {leaders} in a row")

    def check_answers(self) -> None:
        """Every server that runs answers what it was asked, whomever it reaches."""

        def missing() -> Iterable[str]:
            for server in self._cluster.servers.values():
                if server.is_serving and not server.is_frozen:
                    yield from self._at_rest.unanswered(server)

        self._await("I11", missing, self._time_to_answer)

    def check_start(self, server: SimServer) -> None:
        """A start finishes by itself what a crash has cut short; the server has heard nobody since."""
        self._await("start", lambda: self._at_rest.left_undone(server), _RESTS_WITHIN)

    def check_rest(self, well: Callable[[], list[SimServer]]) -> SimServer | None:
        """The members who are ``well`` have applied all that their leader has, and count nothing; return it."""

        def missing() -> Iterable[str]:
            servers = well()
            leader = self._leader_among(servers)
            if leader is None:
                if self._can_elect(servers):
                    yield f"nobody leads\n{self._cluster.describe()}"
                return
            for server in servers:
                if self._cluster.judge.members.find(server.id) is not None:
                    if server.raft.applied_index < leader.raft.last_index:
                        yield f"{server.id} has not applied entry {leader.raft.last_index}"
                    yield from self._at_rest.wrong_with(server)

        self.check_leader(well)
        self._await("rest", missing, _RESTS_WITHIN + self._time_to_answer)
        return self._leader_among(well())

    def check_nobody_lost(self) -> None:
        """A member that was given a new disk comes to vote again."""
        judge = self._cluster.judge

        def missing() -> Iterable[str]:
            for server in judge.roster.member_servers():
                if judge.is_lost(server):
                    yield f"{server.id} has not made up for the disk that it lost"

        self._await("rest", missing, _RESTS_WITHIN + self._time_to_answer)

    @property
    def _time_to_answer(self) -> float:
        config = self._cluster.config
        return _ANSWERS_WITHIN * max(config.election_timeout, 2 * config.commit_timeout)

    def _leader_among(self, servers: list[SimServer]) -> SimServer | None:
        """The one that leads most of its voters among ``servers``, and has committed all."""
        judge, ids = self._cluster.judge, {one.id for one in servers}
        for server in servers:
            seen = judge.seen(server.id)
            if seen.role is not RaftState.LEADER or seen.led_in != judge.last_term:
                continue
            members = seen.disk.members
            has_majority = 2 * sum(voter.id in ids for voter in members.voters) > len(members.voters)
            is_through = seen.commit == server.raft.last_index and seen.logs[-1].term == seen.led_in
            if has_majority and is_through and members.is_voter(server.id):
                return server
        return None

    def _can_elect(self, servers: list[SimServer]) -> bool:
        return can_elect({one.id: self._cluster.judge.seen(one.id) for one in servers})

    def _await(self, promise: str, missing: Callable[[], Iterable[str]], seconds: float) -> None:
        cluster = self._cluster
        since = cluster.now
        while (what := self._first_of(missing)) is not None:
            if cluster.network.has_dead_snapshots:
                since = cluster.now  # its sender takes long to find that out, and cannot do better
            if cluster.now - since > seconds:
                self._fail(promise, f"for {seconds:g} s after an episode: {what}")
            cluster.scheduler.sleep(_LOOK_EVERY)

    def _first_of(self, missing: Callable[[], Iterable[str]]) -> str | None:
        """Looked for in one step, or a server might go between two lines."""
        scheduler = self._cluster.scheduler
        before, scheduler.undisturbed = scheduler.undisturbed, True
        try:
            return next(iter(missing()), None)
        finally:
            scheduler.undisturbed = before

    def _fail(self, promise: str, what: str) -> None:
        self._cluster.judge.broken(promise, what)
        self._cluster.scheduler.park()  # the run is over
