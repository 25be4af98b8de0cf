"""A start during which the server cannot use its snapshots. It must refuse to run, or have lost nothing."""

from dataclasses import replace

from pyraft.testing.cluster import SimCluster, SimServer
from pyraft.testing.sim.violation import Violation


def false_start(cluster: SimCluster, server: SimServer) -> None:
    """Start ``server`` with unreadable snapshots, and with an FSM that rejects them. Leave it down and repaired."""
    cluster.crash(server)
    disk, seen = server.disk, cluster.checker.seen(server.id)
    if disk.state is not None or not disk.snapshots or cluster.checker.is_lost(server):
        return
    commit = seen.commit
    for damaged in range(len(disk.snapshots) + 1):
        _try_start(cluster, server, damaged, commit)


def _try_start(cluster: SimCluster, server: SimServer, damaged: int, commit: int) -> None:
    """Damage the ``damaged`` newest snapshots for one start. If that is none, make every restore fail instead."""
    disk, seen = server.disk, cluster.checker.seen(server.id)
    cluster.scheduler.record("false start", server.id, damaged)
    disk.snapshots[:damaged] = [replace(stored, is_damaged=True) for stored in disk.snapshots[:damaged]]
    seen.is_corrupt, server._fails_restores = True, not damaged
    cluster._start(server)
    if (raft := server.raft) is not None:
        if not damaged and seen.restores:
            raise Violation("start", f"{server.id} started with a state machine whose restore had failed")
        if raft.last_index < commit:
            raise Violation("start", f"{server.id} started without entry {commit}, which it had committed")
    cluster.crash(server)
    disk.snapshots = [replace(stored, is_damaged=False) for stored in disk.snapshots]
    seen.is_corrupt = server._fails_restores = False
    server.boot_error = None  # Otherwise the operator would replace the disk.
