"""Targeted faults that suspend one of a server's threads until the state that it has read is stale.

The module also has faults that time a shutdown or a partition to interrupt work in progress. ``script.hold``
suspends threads. A task is a simulated thread, which is runnable if its ``slot`` is at least 0.
"""

import random
from contextlib import suppress
from functools import partial

from ...errors import RaftError
from .replication import OldSessionReplies
from .targeted import (
    FaultHealed,
    FaultScript,
    TargetedFault,
    _last_term,
    _leader_after,
    _others,
    _term,
    _wait_for_leader,
    leads,
)
lazy from ..cluster import SimCluster, SimServer
lazy from ..sim.tasks import SimTask


class OldStreamReplies(OldSessionReplies):
    """A thread that is processing a response is suspended until the leader has opened a new pipeline."""

    name = "old stream replies"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        peer = rng.choice(_others(cluster, leader))
        held = self._catch_response_task(script, rng, leader, peer)
        if held is None:
            return
        script.record("holds", held.name)
        script.hold(lambda task: task is held)
        # Long enough for the leader to abandon the pipeline.
        script.sleep(2.2 * cluster.config.election_timeout)
        script.wait(lambda: self._has_requests_in_flight(leader, peer), 0.5)
        script.release()
        script.sleep(rng.choice([0.0, 0.1, 0.5]))

    @staticmethod
    def _has_requests_in_flight(leader: SimServer, peer: SimServer) -> bool:
        replication = leader.sessions.get(peer.id)  # the leader's replication state for the peer
        return replication is not None and replication.state == "replicate" and replication.in_flight > 0


class HeldReplicator(TargetedFault):
    """A replicator is suspended between two log reads until another leader has overwritten the log's tail."""

    name = "held replicator"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        term = _term(old_leader)
        held = self._catch_sender(script, rng, old_leader)
        if held is None:
            return
        script.record("holds", held.name)
        script.hold(lambda task: task is held)
        last_index = old_leader.disk.last_index
        script.cut_off(old_leader)
        script.wait(lambda: _leader_after(_others(cluster, old_leader), term), 6.0)
        script.reconnect()
        script.wait(lambda: _last_term(old_leader) > term and old_leader.disk.last_index > last_index, 2.0)
        script.sleep(rng.choice([0.0, 0.02]))
        script.release()
        script.sleep(rng.choice([0.05, 0.5]))

    def _catch_sender(self, script: FaultScript, rng: random.Random, leader: SimServer) -> SimTask | None:
        """Return one of the leader's replicator threads that is about to send entries, or None."""
        scheduler, group = script.cluster.scheduler, leader.group

        def find() -> SimTask | None:
            tasks = scheduler.tasks(group)
            return next((task for task in tasks if "-repl-" in task.name and task.slot >= 0), None)

        for _ in range(20):
            if not script.wait(find, 0.5, min_wait=1e-5):
                return None
            script.wait(lambda: None, rng.random() * 2e-5, min_wait=5e-6)
            sender = find()
            if (
                sender is not None
                and leads(leader)
                and (rng.random() < 0.2 or _has_entries_to_send(leader, sender))
            ):
                return sender
        return None


def _has_entries_to_send(leader: SimServer, task: SimTask) -> bool:
    """Return whether this replicator's peer is missing an entry, which the replicator will read next."""
    peer = task.name.partition("-repl-")[2]
    replication = leader.sessions.get(peer)
    return (
        replication is not None
        and replication.state == "replicate"
        and replication.next_index <= leader.disk.last_index
    )


class StopBeforeCommands(TargetedFault):
    """Commands are submitted after a shutdown was requested but before the main thread has noticed it."""

    name = "stop before commands"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, server = script.cluster, _wait_for_leader(script)
        script.sleep(rng.expovariate(1.0) * 0.3)
        raft, group = server.raft, server.group
        if raft is None or not server.is_serving or server.fsm_delay or cluster.scheduler.is_holding:
            return
        script.record("stops before commands", server.id)
        script.hold(lambda task: task.group is group and task.name.endswith("-main"))
        cluster.scheduler.spawn("fault-release", partial(self._release, script, server))
        cluster.stop(server)
        script.sleep(rng.choice([0.1, 0.5]))
        script.revive(server)
        script.sleep(rng.choice([0.1, 1.0]))

    def _release(self, script: FaultScript, server: SimServer) -> None:
        """Resume the main thread once proposals are queued, or after a timeout."""
        raft = server.raft
        with suppress(FaultHealed):
            script.sleep(0.002)
            script.wait(lambda: raft is None or len(raft._proposals) > 0, 0.5)
            script.sleep(0.001)
        script.cluster.scheduler.unhold(self)


class StopWithBacklog(TargetedFault):
    """The leader is shut down while callers are waiting for commands that are committed but not yet applied."""

    name = "stop with backlog"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, server = script.cluster, _wait_for_leader(script)
        raft = server.raft
        if raft is None or server.fsm_delay:
            return
        server.fsm_delay = rng.choice([0.005, 0.02, 0.1])
        backlog = rng.choice([1, 2, 5])
        script.wait(lambda: raft.commit_index >= raft.applied_index + backlog, 1.0)
        script.sleep(rng.random() * 0.02)
        if server.is_serving and not server.is_frozen and not cluster.scheduler.is_holding:
            script.record("stops with a backlog", server.id, raft.commit_index - raft.applied_index)
            cluster.stop(server)
        server.fsm_delay = 0.0
        script.sleep(rng.choice([0.1, 0.5]))
        script.revive(server)
        script.sleep(rng.choice([0.1, 1.0]))

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.fsm_delay = 0.0


class CutWithChange(TargetedFault):
    """The leader is partitioned with a membership change that only a minority has stored.

    The change usually follows shortly after another one, and a later leader discards it.
    """

    name = "cut with a change"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        raft, term = leader.raft, _term(leader)
        others = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        if raft is None or len(others) < 2:
            return
        allies = others[: (len(others) - 1) // 2]  # These stay with the leader, and form a minority with it.
        # Do not demote a voter on the other side of the partition: that side could then not elect a leader,
        # and this leader could commit without it.
        first = allies[0] if allies else others[-1]
        if rng.random() < 0.7 and (allies or not cluster.checker.members.is_voter(first.id)):
            self._change(script, leader, first)
            script.wait(lambda: raft.commit_index == raft.last_index, 0.3)
        script.sleep(rng.choice([0.0, 0.0, 0.2]))
        script.cut_off(leader, *allies)
        self._change(script, leader, others[-2])
        if rng.random() < 0.5:
            self._change(script, leader, first)  # queued behind the previous change, which never commits
        new_leader = script.wait(lambda: _leader_after(others[len(allies) :], term), 8.0)
        if new_leader is not None and rng.random() < 0.4:
            self._change(script, new_leader, leader)  # before the new leader has committed an entry
        script.sleep(rng.choice([0.02, 0.3]))
        if rng.random() < 0.4:  # A restart makes these servers reload the configuration from disk.
            for server in (leader, *allies):
                script.crash(server)
            script.revive(leader, *allies)
        script.reconnect()
        script.wait(lambda: _last_term(leader) > term, 2.0)
        if rng.random() < 0.5:
            script.let_win(leader, cluster.servers.values())
            script.sleep(1.0)
            script.reconnect()
        script.sleep(rng.choice([0.1, 0.5]))

    @staticmethod
    def _change(script: FaultScript, leader: SimServer, other: SimServer) -> None:
        """Ask the leader to demote ``other`` if it is a voter, and to promote it otherwise."""
        raft = leader.raft
        if raft is None or not leader.is_serving:
            return

        def request_change() -> None:
            with suppress(RaftError, TimeoutError):
                if raft.get_configuration().result(1.0).is_voter(other.id):
                    raft.demote_voter(other.id, timeout=2.0, force=True).result(3.0)
                else:
                    raft.add_voter(other.id, other.address, timeout=2.0).result(3.0)

        script.record("requests a membership change", leader.id, other.id)
        cluster = script.cluster
        cluster.askers.append(
            cluster.scheduler.spawn(f"user-{leader.id}-changes", request_change, leader.group)
        )
        script.sleep(0.02)


THREAD_FAULTS: tuple[type[TargetedFault], ...] = (
    OldStreamReplies,
    HeldReplicator,
    StopBeforeCommands,
    StopWithBacklog,
    CutWithChange,
)
