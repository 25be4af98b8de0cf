"""Checks that leadership is stable and transferable, and that a quorum survives the loss of a minority."""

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

_TRIES = 4  # The scheduler may starve a thread during one attempt, but not during all of them.
# Terms by which an isolated server must get ahead, so that others cannot reach its term by chance.
_TERMS = 2
_STANDS_WITHIN = 12  # Election timeouts.
_PATIENCE = 2.0  # Virtual seconds.

_ELECTIONS = 30
"""Election timeouts allowed for electing a leader. Split votes are rare, and each costs two timeouts."""
_SLACK = 2.0  # Virtual seconds.
_ASK_FOR = 1.0
_HANDS_CHANGED_WITHIN = 3.0
_LEADERS = 4  # Leaders allowed before one is stable, because the scheduler may occasionally starve a thread.


class Offices:
    """Checks leadership on an idle cluster whose members are all running."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._broken = broken

    def check(self) -> None:
        """Check that no server campaigns, then run one scenario, which may remove a server."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("offices")
        self._check_nobody_stands()
        others = [
            one for one in cluster.checker.roster.member_servers() if cluster.checker.members.is_voter(one.id)
        ]
        if len(others) < 3 or not all(one.is_serving for one in others):
            return
        if cluster.config.pre_vote:  # Without pre-vote, an isolated server keeps increasing its term.
            self.check_hands_over(rng)
        elif rng.random() < 0.5:
            self._check_deaf(rng)
        else:
            self._check_removed_meanwhile(rng)

    def _check_nobody_stands(self) -> None:
        """Check that no server with a leader campaigns or requests pre-votes."""
        cluster = self._cluster
        for _ in range(_TRIES):
            before = self._stood()
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if self._stood() == before:
                return
        self._fail(
            "office",
            f"the cluster is idle, but a server campaigned in each of {_TRIES} consecutive intervals",
        )

    def _stood(self) -> tuple[int, int]:
        """Return the number of elections that members have lost, and the latest term with a leader.

        Non-members are excluded, because a server that never learns of its removal campaigns indefinitely.
        """
        checker = self._cluster.checker
        return sum(checker.seen(one.id).stood_in_vain for one in checker.members.servers), checker.last_term

    def check_hands_over(self, rng: Random, to_anybody: bool = False) -> None:
        """Check that a leadership transfer succeeds, to a random voter or to one that the leader chooses."""
        cluster, error = self._cluster, ""
        for _ in range(_TRIES):
            leader = cluster.leader()
            target = None if to_anybody else rng.choice(self._others(leader)).id
            asked = cluster.checker.questions.asking(leader, Kind.TRANSFER, target)
            future = leader.raft.leadership_transfer(target)
            cluster.checker.questions.asked(asked, future)
            try:
                future.result(_PATIENCE + 4 * cluster.config.election_timeout)
                return
            except (RaftError, TimeoutError) as raised:
                error = f"from {leader.id} to {target or 'any voter'}: {raised!r}"
        self._fail(
            "transfer", f"{_TRIES} leadership transfers failed on a healthy cluster; the last was {error}"
        )

    def _check_deaf(self, rng: Random) -> None:
        """Check that servers with a leader ignore a candidate that can send but not receive (§4.2.3)."""
        cluster, leader = self._cluster, self._cluster.leader()
        deaf = rng.choice(self._others(leader))
        cluster.scheduler.note("deaf", deaf.id)
        servers = cluster.servers.values()
        cluster.network.cut(self, [(one.address, deaf.address) for one in servers if one is not deaf])
        self._check_alone(leader, deaf, "cannot receive messages")
        cluster.network.mend(self)

    def _check_removed_meanwhile(self, rng: Random) -> None:
        """Check that the higher term of a server that was removed during a partition is ignored on its
        return.
        """
        cluster, leader = self._cluster, self._cluster.leader()
        server = rng.choice(self._others(leader))
        cluster.partition([server])
        if not self._stands_alone(leader, server):
            cluster.heal()
            return
        # Crash it so that no request to it stays pending and it is reachable as soon as it restarts.
        cluster.crash(server)
        cluster.heal()
        cluster.run(2 * cluster.config.heartbeat_timeout)
        try:
            leader.raft.remove_server(server.id).result(_PATIENCE + 4 * cluster.config.election_timeout)
        except (RaftError, TimeoutError):
            return  # Leadership changed.
        cluster.revive(server)
        self._check_alone(leader, server, "was removed while it was unavailable")

    def _stands_alone(self, leader: SimServer, server: SimServer) -> bool:
        """Wait until the term of ``server`` is ahead of the leader's. Return whether that happened in time."""
        cluster, config = self._cluster, self._cluster.config
        aim = leader.raft.term + _TERMS
        deadline = cluster.now + _PATIENCE + _STANDS_WITHIN * config.election_timeout
        while cluster.checker.seen(server.id).ballot.term < aim and cluster.now < deadline:
            cluster.run(config.heartbeat_timeout / 10)
        return cluster.checker.seen(server.id).ballot.term >= aim

    def _check_alone(self, leader: SimServer, server: SimServer, why: str) -> None:
        """Check that the leader does not adopt the higher term of ``server``."""
        cluster = self._cluster
        if not self._stands_alone(leader, server):
            return
        term = cluster.checker.seen(server.id).ballot.term
        cluster.run(2 * cluster.config.election_timeout)
        if leader.raft.term >= term:
            self._fail("office", f"{server.id} {why}, but {leader.id} adopted its term {term}")

    def _others(self, leader: SimServer) -> list[SimServer]:
        checker = self._cluster.checker
        servers = checker.roster.member_servers()
        return [one for one in servers if one is not leader and checker.members.is_voter(one.id)]

    def _fail(self, invariant: str, what: str) -> None:
        self._broken(invariant, what)
        self._cluster.run(0)


class Survival:
    """Checks that the remaining quorum keeps working after the loss of a minority."""

    def __init__(self, cluster: BaseCluster, broken: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._broken = broken
        self._offices = Offices(cluster, broken)

    def check_without_hearing(self) -> None:
        """Check for progress while one server, in any role, can send but not receive."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("deaf")
        others = self._healthy()
        are_enough = (
            len(cluster.checker.members.voters) > 2 and others == cluster.checker.roster.member_servers()
        )
        if not are_enough or rng.random() < 0.5:
            return
        leader = cluster.leader()
        deaf = leader if rng.random() < 0.5 else rng.choice(others)
        if not self._may_lose(deaf):  # A membership change may still be uncommitted after its leader failed.
            return
        cluster.scheduler.note("deaf", deaf.id)
        cluster.network.cut(self, [(one.address, deaf.address) for one in others if one is not deaf])
        cluster.run(rng.choice([0.0, 1.0, 4.0]) * cluster.config.election_timeout)
        self._check_goes_on(f"while {deaf.id} could send but not receive")
        cluster.network.mend(self)

    def check_without_the_dead(self) -> None:
        """Permanently crash successive leaders, as many as the cluster can tolerate, and check for progress."""
        cluster, rng = self._cluster, self._cluster.scheduler.random("dead")
        if rng.random() < 0.5:
            return
        for _ in range((len(cluster.checker.members.voters) - 1) // 2):
            leader = cluster.leader()
            if rng.random() < 0.5:
                self._change_members(leader, rng)
            if not self._may_lose(leader):
                return
            cluster.crash(leader, power_loss=True)
            cluster.checker.scout.reached("leader lost for good")
            when = f"after {leader.id} failed permanently"
            self._check_goes_on(when)
            self._check_keeps_leader(when)
            self._let_log_be_cut()
            if rng.random() < 0.5:
                self._offices.check_hands_over(rng, to_anybody=True)
            elif not self._check_removal(leader.id):
                return

    def _let_log_be_cut(self) -> None:
        """Take a snapshot. ``TimingChecker`` verifies that the failed servers do not prevent compaction."""
        with suppress(RaftError, TimeoutError, ServerDownError):  # Leadership may have changed.
            self._cluster.leader().raft.snapshot().result(_ASK_FOR)
        self._cluster.run(_SLACK)

    def _check_removal(self, lost: str) -> bool:
        """Remove the failed server from the configuration, as an operator would. Return whether that
        succeeded.
        """
        cluster = self._cluster
        deadline = cluster.now + _SLACK + _ELECTIONS * cluster.config.election_timeout
        error: BaseException | None = None
        while cluster.now < deadline:
            if cluster.checker.members.find(lost) is None:
                return True
            try:
                cluster.leader().raft.remove_server(lost, timeout=_HANDS_CHANGED_WITHIN).result(
                    _HANDS_CHANGED_WITHIN
                )
            except (RaftError, TimeoutError, ServerDownError) as raised:
                error = raised
            cluster.run(0.01)
        self._broken(
            "I14", f"{lost} failed permanently, and the remaining servers cannot remove it: {error!r}"
        )
        cluster.run(0)
        return False

    def _change_members(self, leader: SimServer, rng: Random) -> None:
        """Start demoting another voter, and return shortly after the change is in the leader's log."""
        cluster, raft = self._cluster, leader.raft
        others = [voter for voter in cluster.checker.members.voters if voter.id != leader.id]
        if len(others) < 4 or not all(cluster.servers[voter.id].is_serving for voter in others):
            return  # The remaining servers would not be a quorum of the new configuration.
        before = raft._state.configurations.latest_index
        with suppress(RaftError):
            raft.demote_voter(rng.choice(others).id, timeout=_HANDS_CHANGED_WITHIN)
        deadline = cluster.now + _HANDS_CHANGED_WITHIN
        while raft._state.configurations.latest_index == before and cluster.now < deadline:
            cluster.run(0.0002)
        cluster.run(rng.choice([0.0, 0.001, 0.01]))

    def _may_lose(self, server: SimServer) -> bool:
        """Return whether a quorum remains without ``server`` in every configuration that any server has."""
        checker = self._cluster.checker
        left = [one for one in self._healthy() if one is not server]
        # The other servers may still receive this configuration.
        in_force = server.raft._state.configurations.latest
        configurations = [checker.members, in_force, *(checker.seen(one.id).disk.members for one in left)]
        return all(
            2 * sum(configuration.is_voter(one.id) for one in left) > len(configuration.voters)
            for configuration in configurations
        )

    def _healthy(self) -> list[SimServer]:
        """Return the running members whose durable state is intact."""
        checker = self._cluster.checker
        return [one for one in checker.roster.member_servers() if one.is_serving and not checker.is_lost(one)]

    def _check_keeps_leader(self, when: str) -> None:
        """Check that the new leader stays in place, because its lease does not depend on the failed servers."""
        cluster = self._cluster
        for _ in range(_LEADERS):
            raft = cluster.leader().raft
            term = raft.term
            cluster.run(3 * cluster.config.heartbeat_timeout)
            if raft.term == term and raft.state is RaftState.LEADER:
                return
        self._broken("office", f"{when}, {_LEADERS} consecutive leaders lost leadership")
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
        self._broken(
            "I14",
            f"{when}, the remaining servers committed no command for {patience:g} s\n{cluster.describe()}",
        )
        cluster.run(0)
