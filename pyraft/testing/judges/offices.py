"""Exercises about the office while a majority is well: nobody stands without a need, and a leader can hand over."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ...errors import RaftError
from .question_watch import Kind

if TYPE_CHECKING:
    from random import Random

    from ..cluster import SimCluster, SimServer

_TRIES = 4  # a thread may be passed over for long, but not each time
_TERMS = 2  # that a server has stood in by itself: one of them nobody else reaches by chance
_STANDS_WITHIN = 12  # election timeouts
_PATIENCE = 2.0  # virtual seconds


class Offices:
    """Looks at a cluster whose members are all there, and that nobody asks for anything."""

    def __init__(self, cluster: SimCluster, broken: Callable[[str, str], None]) -> None:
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
