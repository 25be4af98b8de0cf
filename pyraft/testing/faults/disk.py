"""Simulated disk faults: slow, full, lost and corrupt disks, and disks that do not honor fsync."""

import random
from io import BytesIO
from typing import ClassVar

from ...errors import RaftError
from ...snapshots.backup_file import check_backup
from ..checkers.state import ObservedServer
from ..cluster import SimServer
from ..sim.disk import DiskImage, Sync
from .base import Fault, any_server
from .process import CrashAll
lazy from ...raft import Raft
lazy from ..cluster import SimCluster


class SlowDisk(Fault):
    """A server's disk commits are slow, sometimes slower than an election timeout."""

    name = "slow disk"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        conditions = any_server(cluster, rng).disk.conditions
        conditions.commit_time = rng.choice([0.001, 0.02, 0.3])
        conditions.stall = rng.choice([0.01, 0.1])
        conditions.stall_for = rng.choice([0.5, 2.0, 6.0])
        conditions.late_return = rng.choice([0.0, 0.001, 0.02])

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            defaults = type(server.disk.conditions)()
            server.disk.conditions.commit_time = defaults.commit_time
            server.disk.conditions.stall = 0.0
            server.disk.conditions.late_return = 0.0


class FailingDisk(Fault):
    """A server's disk is full or fails with EIO, leaving the outcome unknown. The server is restarted later."""

    name = "failing disk"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        if rng.random() < 0.5:
            server.disk.is_full = True
        else:
            server.disk.conditions.io_error = rng.choice([0.05, 1.0])

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.disk.is_full = False
            server.disk.conditions.io_error = 0.0
        cluster.revive_all()


def _can_lose_disk(cluster: SimCluster) -> bool:
    """Return whether the cluster can survive the loss of any single server's disk."""
    servers, checker = cluster.checker.voter_sets.member_servers(), cluster.checker
    return len(servers) >= 3 and all(map(checker.has_intact_state, servers)) and checker.can_lose_disk()


class LostDisk(Fault):
    """A server's disk is corrupted, truncated or replaced with an empty one.

    At most one disk is affected at a time. The server rejoins by querying its peers and does not vote until
    it has caught up. It may later return to a disk that was replaced.
    """

    name = "lost disk"

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._earlier: dict[str, tuple[DiskImage, ObservedServer]] = {}  # Each server's replaced disk.

    def _replace(self, cluster: SimCluster, server: SimServer) -> None:
        # Return to the earlier disk only if the current one was admitted. Without a generation, pyraft cannot tell
        # two disks of a founder apart.
        if server.id in self._earlier and server.id in cluster.checker.seen(server.id).generations:
            self._earlier[server.id] = cluster._swap_disk(server, self._earlier[server.id])
        else:
            self._earlier[server.id] = cluster._set_disk_aside(server)
            cluster.wipe(server)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        if not _can_lose_disk(cluster):
            return
        server = rng.choice(cluster.checker.voter_sets.member_servers())
        corruption = rng.choice(["bit flip", "misdirected write", "lost write", "truncation", "wipe", "wipe"])
        if corruption == "wipe":
            self._replace(cluster, server)
            return
        disk = server.disk
        if corruption == "bit flip":
            index = disk.flip_bit()
        elif corruption == "misdirected write":
            index = disk.misdirect_write()
        elif corruption == "lost write":
            index = disk.lose_write()
        else:
            index, disk.is_truncated = 0, True
        cluster.scheduler.record(corruption, server.id, index)
        cluster.checker.disk_corrupted(server.id)
        cluster.crash(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()


class DamagedSnapshot(Fault):
    """A server's newest snapshot becomes unreadable. At most one server is affected at a time."""

    name = "damaged snapshot"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        if not _can_lose_disk(cluster):
            return
        server = rng.choice(cluster.checker.voter_sets.member_servers())
        corrupted = server.disk.corrupt_snapshot()
        if corrupted:
            cluster.scheduler.record("damaged snapshot", server.id, corrupted)
            cluster.checker.disk_corrupted(server.id)
            cluster.checker.coverage_observer.reached("snapshot damaged")
            cluster.crash(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()


class AskForSnapshot(Fault):
    """The application requests a snapshot or a backup from a server at a random time."""

    name = "ask for snapshot"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        ask_for_snapshot(cluster, any_server(cluster, rng), as_backup=rng.random() < 0.3)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        pass


def ask_for_snapshot(cluster: SimCluster, server: SimServer, as_backup: bool = False) -> None:
    """Request a snapshot or backup from an application thread on ``server``, without waiting for the result.

    The call does nothing if the server is down or frozen.
    """
    raft = server.raft
    if raft is not None and server.is_up and not server.is_frozen:
        cluster.scheduler.spawn(
            f"user-{server.id}-snapshot", lambda: _take_snapshot(cluster, raft, as_backup), server.group
        )


def _take_snapshot(cluster: SimCluster, raft: Raft, as_backup: bool) -> None:
    applied = raft.applied_index
    file = BytesIO()
    try:
        meta = (raft.backup(file) if as_backup else raft.snapshot()).result(10.0)
    except RaftError, TimeoutError:
        return  # nothing new to snapshot, or the server is shutting down
    cluster.checker.check_snapshot(raft, applied, meta.index)
    if as_backup:
        file.seek(0)
        assert check_backup(file).index == meta.index
        cluster.checker.coverage_observer.reached("backup written")


# Experiments: disks that falsely report writes as durable. The checkers must detect each of them.


class _LyingDisks(CrashAll):
    """All disks acknowledge commits that are not durable, and all servers periodically lose power."""

    sync: ClassVar[Sync]

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.disk.sync = self.sync


class NoMetaSync(_LyingDisks):
    """A power loss may undo the last commit, as with LMDB's ``metasync=False``.

    This fault is never part of a random mix.
    """

    name = "no meta sync"
    sync = Sync.NO_META


class NoSync(_LyingDisks):
    """A power loss may undo the last few commits, as with LMDB's ``sync=False``.

    This fault is never part of a random mix.
    """

    name = "no sync"
    sync = Sync.NONE
