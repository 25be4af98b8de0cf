"""Exercises about the office while a majority is well: nobody stands without a need, and a leader can hand over.

Exercises on a cluster that is well until a minority is lost: a majority goes on, and soon.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random

from ...core.state.node_state import RaftState
from ...errors import RaftError
from ..checkers.futures import Kind
from ..harness.cluster import BaseCluster
from ..sim.server import SimServer
from ..sim.tasks import ServerDownError

_TRIES = 4  # a thread may be passed over for long, but not each time
_TERMS = 2  # that a server has stood in by itself: one of them nobody else reaches by chance
_STANDS_WITHIN = 12  # election timeouts
_PATIENCE = 2.0  # virtual seconds

_ELECTIONS = 30
"""Election timeouts within which the others have a leader: split votes are rare, and each costs two."""
_SLACK = 2.0  # virtual seconds
_ASK_FOR = 1.0
_HANDS_CHANGED_WITHIN = 3.0
_LEADERS = 4  # that may come and go before one stays: a thread may be passed over for long, but not each time


class Offices:
    """Looks at a cluster whose members are all there, and that nobody asks for anything."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken

    def check(self) -> None:
        """Nobody stands; and one exercise, for which servers may be lost."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("offices")
        self._check_nobody_stands()
        others = [
            one for one in cluster.judge.roster.member_servers() if cluster.judge.members.is_voter(one.id)
        ]
        if len(others) < 3 or not all(one.is_serving for one in others):
            return
        if cluster.config.pre_vote:  # else whoever hears nobody gets to later terms
            self.check_hands_over(rng)
        elif rng.random() < 0.5:
            self._check_deaf(rng)
        else:
            self._check_removed_meanwhile(rng)

    def _check_nobody_stands(self) -> None:
        """Whoever hears from a leader has no reason to, not even to ask who would vote for it."""
        cluster = self._cluster
        for _ in range(_TRIES):
            before = self._stood()
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if self._stood() == before:
                return
        self._fail("office", f"nothing is under way, and {_TRIES} times in a row somebody stood for election")

    def _stood(self) -> tuple[int, int]:
        """Of members only: who has never heard of its removal stands for ever."""
        judge = self._cluster.judge
        return sum(judge.seen(one.id).stood_in_vain for one in judge.members.servers), judge.last_term

    def check_hands_over(self, rng: Random, to_anybody: bool = False) -> None:
        """A leader that is told to hand over, to a member who is well or ``to_anybody``, does so."""
        cluster, error = self._cluster, ""
        for _ in range(_TRIES):
            leader = cluster.leader()
            target = None if to_anybody else rng.choice(self._others(leader)).id
            asked = cluster.judge.questions.asking(leader, Kind.TRANSFER, target)
            future = leader.raft.leadership_transfer(target)
            cluster.judge.questions.asked(asked, future)
            try:
                future.result(_PATIENCE + 4 * cluster.config.election_timeout)
                return
            except (RaftError, TimeoutError) as raised:
                error = f"{leader.id} to {target or 'anybody'}: {raised!r}"
        self._fail("transfer", f"nothing is wrong, and {_TRIES} times nobody could hand over; {error}")

    def _check_deaf(self, rng: Random) -> None:
        """A member hears nobody and stands again and again: those who hear a leader do not listen (§4.2.3)."""
        cluster, leader = self._cluster, self._cluster.leader()
        deaf = rng.choice(self._others(leader))
        cluster.scheduler.note("deaf", deaf.id)
        servers = cluster.servers.values()
        cluster.network.cut(self, [(one.address, deaf.address) for one in servers if one is not deaf])
        self._check_alone(leader, deaf, "hears nobody")
        cluster.network.mend(self)

    def _check_removed_meanwhile(self, rng: Random) -> None:
        """A member stands while it is cut off, and is removed before it is back: its term counts no more."""
        cluster, leader = self._cluster, self._cluster.leader()
        server = rng.choice(self._others(leader))
        cluster.partition([server])
        if not self._stands_alone(leader, server):
            cluster.heal()
            return
        cluster.crash(server)  # so that nobody waits for its answers, and it is found as soon as it is back
        cluster.heal()
        cluster.run(2 * cluster.config.heartbeat_timeout)
        try:
            leader.raft.remove_server(server.id).result(_PATIENCE + 4 * cluster.config.election_timeout)
        except (RaftError, TimeoutError):
            return  # somebody else leads
        cluster.revive(server)
        self._check_alone(leader, server, "was removed while it was away")

    def _stands_alone(self, leader: SimServer, server: SimServer) -> bool:
        """Wait until ``server`` has got to later terms than the others."""
        cluster, config = self._cluster, self._cluster.config
        aim = leader.raft.term + _TERMS
        deadline = cluster.now + _PATIENCE + _STANDS_WITHIN * config.election_timeout
        while cluster.judge.seen(server.id).ballot.term < aim and cluster.now < deadline:
            cluster.run(config.heartbeat_timeout / 10)
        return cluster.judge.seen(server.id).ballot.term >= aim

    def _check_alone(self, leader: SimServer, server: SimServer, why: str) -> None:
        """The terms of ``server`` stay its own."""
        cluster = self._cluster
        if not self._stands_alone(leader, server):
            return
        term = cluster.judge.seen(server.id).ballot.term
        cluster.run(2 * cluster.config.election_timeout)
        if leader.raft.term >= term:
            self._fail("office", f"{server.id} {why}, and {leader.id} has followed it to term {term}")

    def _others(self, leader: SimServer) -> list[SimServer]:
        judge = self._cluster.judge
        servers = judge.roster.member_servers()
        return [one for one in servers if one is not leader and judge.members.is_voter(one.id)]

    def _fail(self, promise: str, what: str) -> None:
        self._broken(promise, what)
        self._cluster.run(0)


class Survival:
    """What the others do without those that are lost."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._cluster = cluster
        self._broken = broken
        self._offices = Offices(cluster, broken)

    def check_without_hearing(self) -> None:
        """A server of any role speaks and hears nobody."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("deaf")
        others = self._healthy()
        are_enough = len(cluster.judge.members.voters) > 2 and others == cluster.judge.roster.member_servers()
        if not are_enough or rng.random() < 0.5:
            return
        leader = cluster.leader()
        deaf = leader if rng.random() < 0.5 else rng.choice(others)
        if not self._may_lose(deaf):  # a change of members may be open, whose leader has just gone
            return
        cluster.scheduler.note("deaf", deaf.id)
        cluster.network.cut(self, [(one.address, deaf.address) for one in others if one is not deaf])
        cluster.run(rng.choice([0.0, 1.0, 4.0]) * cluster.config.election_timeout)
        self._check_goes_on(f"while {deaf.id} speaks and hears nobody")
        cluster.network.mend(self)

    def check_without_the_dead(self) -> None:
        """As many voters as may be are lost for good: the leader, and then the next one."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("dead")
        if rng.random() < 0.5:
            return
        for _ in range((len(cluster.judge.members.voters) - 1) // 2):
            leader = cluster.leader()
            if rng.random() < 0.5:
                self._change_members(leader, rng)
            if not self._may_lose(leader):
                return
            cluster.crash(leader, power_loss=True)
            cluster.judge.scout.reached("leader lost for good")
            when = f"after {leader.id} was lost for good"
            self._check_goes_on(when)
            self._check_keeps_leader(when)
            self._let_log_be_cut()
            if rng.random() < 0.5:
                self._offices.check_hands_over(rng, to_anybody=True)
            elif not self._check_removal(leader.id):
                return

    def _let_log_be_cut(self) -> None:
        """Take a snapshot: what it covers goes, whoever is lost and has not got it (punctuality.py looks)."""
        with suppress(RaftError, TimeoutError, ServerDownError):  # somebody else may lead
            self._cluster.leader().raft.snapshot().result(_ASK_FOR)
        self._cluster.run(_SLACK)

    def _check_removal(self, lost: str) -> bool:
        """The others take the lost server off their list, as operators do; return whether that is so."""
        cluster = self._cluster
        deadline = cluster.now + _SLACK + _ELECTIONS * cluster.config.election_timeout
        error: BaseException | None = None
        while cluster.now < deadline:
            if cluster.judge.members.find(lost) is None:
                return True
            try:
                cluster.leader().raft.remove_server(lost, timeout=_HANDS_CHANGED_WITHIN).result(
                    _HANDS_CHANGED_WITHIN
                )
            except (RaftError, TimeoutError, ServerDownError) as raised:
                error = raised
            cluster.run(0.01)
        self._broken("I14", f"{lost} is lost for good, and the others cannot remove it: {error!r}")
        cluster.run(0)
        return False

    def _change_members(self, leader: SimServer, rng: Random) -> None:
        """Let the leader begin to take another one's vote, and go on as soon as that is in its log."""
        cluster, raft = self._cluster, leader.raft
        others = [voter for voter in cluster.judge.members.voters if voter.id != leader.id]
        if len(others) < 4 or not all(cluster.servers[voter.id].is_serving for voter in others):
            return  # who is left would be no majority of the new configuration
        before = raft._state.configurations.latest_index
        with suppress(RaftError):
            raft.demote_voter(rng.choice(others).id, timeout=_HANDS_CHANGED_WITHIN)
        deadline = cluster.now + _HANDS_CHANGED_WITHIN
        while raft._state.configurations.latest_index == before and cluster.now < deadline:
            cluster.run(0.0002)
        cluster.run(rng.choice([0.0, 0.001, 0.01]))

    def _may_lose(self, server: SimServer) -> bool:
        """Whether a majority is left by every configuration that anybody has."""
        judge = self._cluster.judge
        left = [one for one in self._healthy() if one is not server]
        in_force = server.raft._state.configurations.latest  # the others may get it yet
        configurations = [judge.members, in_force, *(judge.seen(one.id).disk.members for one in left)]
        return all(
            2 * sum(configuration.is_voter(one.id) for one in left) > len(configuration.voters)
            for configuration in configurations
        )

    def _healthy(self) -> list[SimServer]:
        """The members that run, and have no record that will stop them once they read it."""
        judge = self._cluster.judge
        return [one for one in judge.roster.member_servers() if one.is_serving and not judge.is_lost(one)]

    def _check_keeps_leader(self, when: str) -> None:
        """Whoever leads the others goes on leading them: those that are lost are not needed for its lease."""
        cluster = self._cluster
        for _ in range(_LEADERS):
            raft = cluster.leader().raft
            term = raft.term
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if raft.term == term and raft.state is RaftState.LEADER:
                return
        self._broken("office", f"{when}, the others had {_LEADERS} leaders, and none stayed")
        cluster.run(0)

    def _check_goes_on(self, when: str) -> None:
        cluster = self._cluster
        patience = _SLACK + _ELECTIONS * cluster.config.election_timeout
        deadline = cluster.now + patience
        while cluster.now < deadline:
            leader = cluster.current_leader()
            if leader is not None:
                with suppress(RaftError, TimeoutError, ServerDownError):
                    leader.raft.barrier(_ASK_FOR).result(_ASK_FOR)
                    return
            cluster.run(0.01)
        self._broken("I14", f"{when}, the others took no command for {patience:g} s\n{cluster.describe()}")
        cluster.run(0)
