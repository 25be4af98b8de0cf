"""Targeted faults for lease reads: a new leader is elected as early as possible, and the old leader receives reads.

A voter's *lease grant* is its promise not to elect another leader for a while. Each fault tries a different way to
bypass the grants: a restart, a suspended machine, a forced campaign, a delayed TimeoutNow request, or drifting clocks.
A fault's ``act`` runs repeatedly until the fault is healed, and ``script`` has the actions (targeted.py).

Saved scenarios and traces refer to a fault by its name, so the names are fixed. In them, "stand" means to
campaign, "ask" means to send reads, and a "promise" is a lease grant.
"""

import random
from contextlib import suppress
from functools import partial
from math import inf

from ...core.state.node_state import RaftState
from ...errors import RaftError
from ..checkers.futures import ApiCallKind
from ..harness.calls import spawn_call
from .election import AskNewLeader, _spawn_reads, _spawn_transfer
from .membership import _campaign
from .network import links_between
from .process import MAX_DRIFT
from .targeted import FaultScript, TargetedFault, _has_taken_over, _others, _term, _wait_for_leader, leads
lazy from ..cluster import SimCluster, SimServer
lazy from ..sim.tasks import SimTask


class LeaseFault(TargetedFault):
    """The base class of faults that try to make a leader serve a stale lease read."""

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.thaw(server)

    def read_after_new_leader(
        self, script: FaultScript, old_leader: SimServer, others: list[SimServer], seconds: float
    ) -> None:
        """Send reads to the old leader as soon as a new leader has committed an entry, or after ``seconds``."""
        term = _term(old_leader)
        script.record("waits for another leader", self.name, old_leader.id)
        script.wait(lambda: any([_has_taken_over(server, term) for server in others]), seconds, min_wait=1e-4)
        if leads(old_leader):
            _spawn_reads(script.cluster, old_leader, self.name, 2)
        script.sleep(0.05)


class RestartedVoters(LeaseFault):
    """The voters restart right after a message from the leader, and one of them is forced to campaign."""

    name = "restarted voters"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        others = _others(cluster, old_leader)
        script.cut_off(old_leader)
        for voter in others:
            script.crash(voter)
        script.revive(*others)
        script.wait(lambda: all([voter.is_serving for voter in others]), 0.5, min_wait=1e-4)
        _spawn_campaign(cluster, max(others, key=lambda server: server.disk.last_index), self.name)
        self.read_after_new_leader(script, old_leader, others, cluster.config.heartbeat_timeout)
        script.reconnect()
        script.sleep(rng.choice([0.1, 1.0]))


class StandsByItself(LeaseFault):
    """A follower is forced to campaign while its own lease grant to the leader is still valid.

    Other voters have already lost contact with the leader and are free to vote for the follower. Its vote for
    itself would then complete a quorum before the old leader's lease expires.
    """

    name = "stands by itself"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        others = rng.sample(_others(cluster, old_leader), len(cluster.servers) - 1)
        _disconnect_from_leader(script, old_leader, *others[: len(others) // 2])
        if leads(old_leader):
            script.cut_off(old_leader)
            _spawn_campaign(cluster, others[-1], self.name)
            self.read_after_new_leader(script, old_leader, others, cluster.config.heartbeat_timeout)
        script.reconnect()
        script.sleep(rng.choice([0.1, 1.0]))


class SleepingLeader(LeaseFault):
    """The leader's machine is suspended until another server leads.

    The leader's clock does not advance in the meantime, and its readers are the first threads to resume.
    """

    name = "sleeping leader"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        if old_leader.is_frozen or not leads(old_leader):
            return
        term, others = _term(old_leader), _others(cluster, old_leader)
        cluster.freeze(old_leader)
        script.wait(lambda: any([_has_taken_over(server, term) for server in others]), 10.0)
        script.record("waits for another leader", self.name, old_leader.id)
        _spawn_reads(cluster, old_leader, self.name, 2)
        script.sleep(0.001)
        if old_leader.is_frozen:
            # Use the clock value saved when the server froze, because another fault may have thawed it briefly.
            old_leader.clock.sleep(old_leader.frozen_clock)
            cluster.thaw(old_leader)
        script.sleep(rng.choice([0.05, 0.5]))


class StuckLeader(LeaseFault):
    """The leader receives reads while its main thread is blocked and it can reach only a minority."""

    name = "stuck leader"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        others = rng.sample(_others(cluster, old_leader), len(cluster.servers) - 1)
        ally_count = (len(others) - 1) // 2
        script.cut_off(old_leader, *others[:ally_count])
        script.hold(lambda task: task.group is old_leader.group and task.name.endswith("-main"))
        self.read_after_new_leader(
            script, old_leader, others[ally_count:], 5 * cluster.config.election_timeout
        )
        script.release()
        script.reconnect()
        script.sleep(rng.choice([0.1, 1.0]))


class AskPromisedLeader(AskNewLeader):
    """A new leader receives reads as soon as a follower has granted ("promised") it a lease.

    At that point, the leader may not yet have applied the entries that its predecessor committed.
    """

    name = "ask promised leader"

    def wait_before_reading(self, script: FaultScript, new_leader: SimServer) -> None:
        script.wait(
            lambda: any([peer.lease_granted_until > 0 for peer in new_leader.sessions.values()]),
            0.1,
            min_wait=1e-5,
        )


class HeldReaders(AskNewLeader):
    """A new leader's readers are delayed after each clock read while the leader commits its first entry."""

    name = "held readers"

    def wait_before_reading(self, script: FaultScript, new_leader: SimServer) -> None:
        scheduler = script.cluster.scheduler
        rng = scheduler.fresh_random(self.name)

        def draw() -> float:
            return rng.choice([0.005, 0.02, 0.04]) if scheduler.current.name.startswith("user-") else 0.0

        new_leader.clock.held_after_read = draw

    def repair(self, cluster: SimCluster) -> None:
        super().repair(cluster)
        for server in cluster.servers.values():
            server.clock.held_after_read = None


class LateTransfer(LeaseFault):
    """A TimeoutNow request arrives after the transfer was abandoned, and the leader is then partitioned."""

    name = "late transfer"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        others, group = _others(cluster, old_leader), old_leader.group
        target = rng.choice(others)
        _spawn_transfer(cluster, old_leader, target.id, f"{self.name}-hands-over")
        transfer_task = script.wait(
            lambda: _find_task(cluster, old_leader, f"-transfer-{target.id}"), 1.0, min_wait=1e-5
        )
        if transfer_task is not None:
            script.hold(lambda task: task is transfer_task)
            script.sleep(cluster.config.election_timeout * rng.choice([0.0, 1.5, 2.5]))
            script.release()
            script.wait(lambda: _is_candidate(target), 0.5, min_wait=1e-5)
            if leads(old_leader) and old_leader.group is group:
                script.cut_off(old_leader)
                self.read_after_new_leader(script, old_leader, others, cluster.config.heartbeat_timeout)
        script.reconnect()
        script.sleep(rng.choice([0.1, 1.0]))


class DriftingLease(LeaseFault):
    """The leader is partitioned while clocks drift as far as leases allow and responses are slow.

    Its main thread is blocked, so only the expiry of the lease ends its lease reads. The lease is tested at
    the instant when the voters whose grants are still valid no longer form a quorum. Waiting for a new leader
    would hide every error that is shorter than an election.
    """

    name = "drifting lease"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        others, timeout = _others(cluster, leader), cluster.config.heartbeat_timeout
        drift = MAX_DRIFT * rng.choice([1.0, 1.0, 1.0, -1.0, rng.random()])
        delay = rng.choice([0.0, 0.2, 0.4, 0.6]) * cluster.config.leader_lease_timeout
        leader.clock.drift(1.0 - drift)
        for other in others:
            other.clock.drift(1.0 + drift)
            self._slowed.append((other.address, leader.address))
            cluster.network.slow(other.address, leader.address, delay)
        script.sleep(delay + rng.uniform(0.2, 0.5) * timeout)
        script.hold(lambda task: task.group is leader.group and task.name.endswith("-main"))
        # Requests stop, but the responses that are still in transit reach the leader.
        script.cut(links_between(cluster, [leader], others))
        if rng.random() < 0.2:
            for other in others:
                script.crash(other)
            script.revive(*others)
        self._test_expired_lease(script, leader)
        script.release()
        script.reconnect()
        self.repair(cluster)
        script.sleep(rng.choice([0.1, 1.0]))

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._slowed: list[tuple[str, str]] = []

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.clock.drift(1.0)
        while self._slowed:
            cluster.network.slow(*self._slowed.pop(), 0.0)

    def _test_expired_lease(self, script: FaultScript, leader: SimServer) -> None:
        cluster = script.cluster
        deadline = cluster.now + 2 * cluster.config.heartbeat_timeout
        while leads(leader) and (expiry := _quorum_bound_until(cluster, leader)) < deadline:
            if expiry <= cluster.now:
                work = partial(self._require_no_lease, cluster, leader)
                cluster.scheduler.spawn(f"user-{leader.id}-lease", work, leader.group)
                script.sleep(0.0)
                return
            script.wait(lambda: None, expiry - cluster.now, min_wait=0.0)

    @staticmethod
    def _require_no_lease(cluster: SimCluster, leader: SimServer) -> None:
        """Report a violation if the leader confirms its leadership alone. Runs in the leader's process."""
        raft = leader.raft
        if raft is None or not leads(leader):
            return
        configurations, started = raft._state.configurations, cluster.now
        with suppress(RaftError):
            future = raft.verify_leader()
            is_confirmed = future.done() and future.exception(0) is None
            # This thread may have been delayed until the leader was reconnected and obtained new grants.
            is_unbound = _quorum_bound_until(cluster, leader) <= started
            if is_confirmed and is_unbound and raft._state.configurations is configurations:
                cluster.checker.violate(
                    "I13", f"{leader.id} relies on its lease, but the grants of its quorum have expired"
                )


def _quorum_bound_until(cluster: SimCluster, leader: SimServer) -> float:
    """Return the true time until which the leader and the voters with valid lease grants form a quorum."""
    expiries = []
    for voter in cluster.checker.seen(leader.id).disk.members.voters:
        server = cluster.servers[voter.id]
        grant = None if server.raft is None else server.raft._node.context.lease_grant
        # A server that is down, or that lost its grant with its disk, cannot vote.
        is_bound = server is leader or cluster.checker.is_lost(server)
        expiries.append(inf if is_bound or grant is None else server.clock.to_true_time(grant.until))
    return sorted(expiries)[(len(expiries) - 1) // 2] if expiries else inf


def _disconnect_from_leader(script: FaultScript, leader: SimServer, *servers: SimServer) -> None:
    """Partition ``servers`` from the leader only, and wait until they have lost contact with it.

    Most of them have not started an election yet when the call returns.
    """
    cluster = script.cluster
    script.cut(links_between(cluster, servers, [leader]) + links_between(cluster, [leader], servers))
    script.sleep(cluster.config.heartbeat_timeout * 1.05)


def _spawn_campaign(cluster: SimCluster, server: SimServer, name: str) -> None:
    spawn_call(cluster, name, server, ApiCallKind.CAMPAIGN, _campaign)


def _find_task(cluster: SimCluster, server: SimServer, name: str) -> SimTask | None:
    return next((task for task in cluster.scheduler.tasks(server.group) if name in task.name), None)


def _is_candidate(server: SimServer) -> bool:
    return server.is_up and server.raft is not None and server.raft.state is RaftState.CANDIDATE


LEASE_FAULTS: tuple[type[TargetedFault], ...] = (
    RestartedVoters,
    StandsByItself,
    SleepingLeader,
    StuckLeader,
    AskPromisedLeader,
    LateTransfer,
    HeldReaders,
)
