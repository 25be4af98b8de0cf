"""Targeted faults that send the leader's snapshot to a follower whose log overlaps it.

``spawn_sender`` makes the leader take and send the snapshot, and ``script.hold`` suspends the leader's threads.
"""

import random

from ..harness.calls import spawn_sender
from .membership import _promote_nonvoters
from .targeted import (
    FaultScript,
    TargetedFault,
    _leader_after,
    _others,
    _term,
    _term_at,
    _uncommitted,
    _wait_for_leader,
    leads,
)
from .threads import CutWithChange
lazy from ..cluster import SimCluster, SimServer


class NeedlessSnapshot(TargetedFault):
    """The leader sends a snapshot to a follower that already has its entries, and often later ones as well."""

    name = "needless snapshot"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        leader = _wait_for_leader(script)
        peer = rng.choice(_others(script.cluster, leader))
        script.record("sends a needless snapshot", leader.id, peer.id)
        spawn_sender(script.cluster, leader, peer, rng.choice([0.0, 0.05, 0.2]))
        script.sleep(rng.choice([0.1, 0.5]))


class ContradictingSnapshot(TargetedFault):
    """A server with uncommitted entries receives a snapshot whose last index conflicts with one of them."""

    name = "contradicting snapshot"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, old_leader = script.cluster, _wait_for_leader(script)
        term, count = _term(old_leader), rng.choice([2, 5, 10])
        script.cut_off(old_leader)
        script.wait(lambda: _uncommitted(old_leader) >= count, 1.0)
        leader = script.wait(lambda: _leader_after(_others(cluster, old_leader), term), 8.0)
        if leader is None:
            return
        replicator, raft = f"-repl-{old_leader.id}", leader.raft
        script.hold(lambda task: task.group is leader.group and replicator in task.name)
        script.wait(lambda: raft is not None and _term_at(leader, raft.applied_index) > term, 1.0)
        members = cluster.checker.members
        if rng.random() < 0.4:  # make the snapshot carry a different configuration as well
            CutWithChange._change(script, leader, old_leader)
            script.wait(lambda: cluster.checker.members is not members, 0.5)
            script.sleep(0.01)
        if raft is not None and leader.is_serving:
            script.record("sends a conflicting snapshot", leader.id, old_leader.id)
            snapshot_sender = spawn_sender(script.cluster, leader, old_leader)
            script.wait(lambda: snapshot_sender.is_ready, 1.0, min_wait=1e-5)
        script.reconnect()
        script.sleep(0.05)
        script.release()
        script.sleep(rng.choice([0.1, 0.5]))
        if members is not cluster.checker.members:
            _promote_nonvoters(script)


class SnapshotInTheMiddle(TargetedFault):
    """A follower receives a snapshot that ends between its commit index and the end of its matching log."""

    name = "snapshot in the middle"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        peer, raft = rng.choice(_others(cluster, leader)), leader.raft
        for server in _others(cluster, leader, peer):
            cluster.slow_disk(server, rng.choice([0.01, 0.05]))
        response_task, replicator = f"net-{leader.address}-stream-{peer.address}", f"-repl-{peer.id}"
        # While the leader cannot read the peer's responses, its commits wait for the slow disks of the others.
        script.hold(lambda task: task.group is leader.group and task.name == response_task)
        in_time = raft is not None and script.wait(lambda: self._is_between(leader, peer), 1.0, min_wait=1e-4)
        if raft is None or not in_time:
            self.repair(cluster)
            script.release()
            return
        # Until the snapshot has been taken, the leader commits nothing and sends no entries to the peer.
        script.hold(
            lambda task: (
                task.group is leader.group and (task.name.startswith("net-") or replicator in task.name)
            )
        )
        script.record("takes a snapshot in the middle", leader.id, peer.id)
        snapshot_sender = spawn_sender(script.cluster, leader, peer)
        script.wait(lambda: snapshot_sender.is_ready, 0.5, min_wait=1e-4)
        script.hold(lambda task: task.group is leader.group and replicator in task.name)
        script.sleep(0.1)
        self.repair(cluster)
        script.release()
        script.sleep(rng.choice([0.1, 0.5]))

    @staticmethod
    def _is_between(leader: SimServer, peer: SimServer) -> bool:
        leader_raft, peer_raft = leader.raft, peer.raft
        if leader_raft is None or peer_raft is None or not leads(leader):
            return False
        applied, last = leader_raft.applied_index, peer.disk.last_index
        return peer_raft.commit_index < applied < last and _term_at(peer, last) == _term(leader)

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            cluster.slow_disk(server, 0.0)


SNAPSHOT_FAULTS: tuple[type[TargetedFault], ...] = (
    NeedlessSnapshot,
    ContradictingSnapshot,
    SnapshotInTheMiddle,
)
