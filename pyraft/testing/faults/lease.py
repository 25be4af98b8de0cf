"""Targeted faults for lease reads: a new leader is elected as early as possible, and the old leader receives
reads.

Each fault tries a different way to bypass the voters' lease grants: a restart, a suspended machine, a forced
campaign, or a delayed TimeoutNow request.

Saved scenarios and traces refer to a fault by its name, so the names are fixed. In them, "stand" means to
campaign, "ask" means to send reads, and a "promise" is a lease grant.
"""

from __future__ import annotations

import random
from functools import partial
from typing import TYPE_CHECKING

from ...core.state.node_state import RaftState
from ..checkers.futures import ApiCallKind
from ..harness.calls import call_api
from .election import AskNewLeader, _discard, _has_committed_as_leader, _spawn_reads, _transfer_leadership
from .membership import _campaign
from .network import links_between
from .targeted import FaultScript, TargetedFault, _others, _term, _wait_for_leader, leads

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer
    from ..sim.tasks import SimTask

_RESPONSE_TIMEOUT = 4.0  # virtual seconds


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
        script.wait(
            lambda: any([_has_committed_as_leader(server, term) for server in others]), seconds, min_wait=1e-4
        )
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
        script.wait(lambda: any([_has_committed_as_leader(server, term) for server in others]), 10.0)
        script.record("waits for another leader", self.name, old_leader.id)
        _spawn_reads(cluster, old_leader, self.name, 2)
        script.sleep(0.001)
        if old_leader.is_frozen:
            # Use the clock value saved when the server froze, because another fault may have thawed it
            # briefly.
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
        call = partial(_transfer_leadership, target=target.id)
        transfer = partial(
            call_api, cluster, old_leader, ApiCallKind.TRANSFER, call, _RESPONSE_TIMEOUT, target.id
        )
        # Register the calling task in ``askers``, so that the final check waits for it.
        cluster.askers.append(
            cluster.scheduler.spawn(f"{self.name}-hands-over", lambda: _discard(transfer()))
        )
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


def _disconnect_from_leader(script: FaultScript, leader: SimServer, *servers: SimServer) -> None:
    """Partition ``servers`` from the leader only, and wait until they have lost contact with it.

    Most of them have not started an election yet when the call returns.
    """
    cluster = script.cluster
    script.cut(links_between(cluster, servers, [leader]) + links_between(cluster, [leader], servers))
    script.sleep(cluster.config.heartbeat_timeout * 1.05)


def _spawn_campaign(cluster: SimCluster, server: SimServer, name: str) -> None:
    """Call ``campaign`` on ``server`` in a new task, which the final check waits for."""
    work = partial(call_api, cluster, server, ApiCallKind.CAMPAIGN, _campaign, _RESPONSE_TIMEOUT)
    cluster.askers.append(cluster.scheduler.spawn(name, lambda: _discard(work())))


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
