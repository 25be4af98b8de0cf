"""Faults of simulated disks: slow, full, lost, damaged, or lying."""

from __future__ import annotations

import random
from io import BytesIO
from typing import TYPE_CHECKING, ClassVar

from ...errors import RaftError
from ...snapshots.backup_file import check_backup
from ..sim.disk import Sync
from .base import Fault, any_server
from .process import CrashAll

if TYPE_CHECKING:
    from ...raft import Raft
    from ..cluster import SimCluster, SimServer


# ── disks ──


class SlowDisk(Fault):
    """The commits of a server take long, some longer than an election timeout."""

    name = "slow disk"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        conditions = any_server(cluster, rng).disk.conditions
        conditions.commit_time = rng.choice([0.001, 0.02, 0.3])
        conditions.stall = rng.choice([0.01, 0.1])
        conditions.stall_for = rng.choice([0.5, 2.0, 6.0])
        conditions.late_return = rng.choice([0.0, 0.001, 0.02])

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            fresh = type(server.disk.conditions)()
            server.disk.conditions.commit_time = fresh.commit_time
            server.disk.conditions.stall = 0.0
            server.disk.conditions.late_return = 0.0


class FailingDisk(Fault):
    """A server's disk is full, or answers EIO with unknown outcome; the server is restarted later."""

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


def _may_lose_a_disk(cluster: SimCluster) -> bool:
    """Whether the others can do without the disk of any one server."""
    servers, judge = list(cluster.servers.values()), cluster.judge
    return len(servers) >= 3 and all(map(judge.holds_its_past, servers)) and judge.may_lose_one()


class LostDisk(Fault):
    """A server's disk is damaged, truncated or replaced by an empty one; never more than one at a time.

    It comes back by asking the others, and does not vote before it has caught up.
    """

    name = "lost disk"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        if not _may_lose_a_disk(cluster):
            return
        server = rng.choice(list(cluster.servers.values()))
        damage = rng.choice(["bit flip", "misdirected write", "lost write", "truncation", "wipe", "wipe"])
        if damage == "wipe":
            cluster.wipe(server)
            return
        disk = server.disk
        if damage == "bit flip":
            index = disk.flip_bit()
        elif damage == "misdirected write":
            index = disk.misdirect_write()
        elif damage == "lost write":
            index = disk.lose_write()
        else:
            index, disk.is_truncated = 0, True
        cluster.scheduler.note(damage, server.id, index)
        cluster.judge.damaged(server.id)
        cluster.crash(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()


class DamagedSnapshot(Fault):
    """The newest snapshot of a server cannot be read any more; never on more than one server at a time."""

    name = "damaged snapshot"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        if not _may_lose_a_disk(cluster):
            return
        server = rng.choice(list(cluster.servers.values()))
        damaged = server.disk.damage_snapshot()
        if damaged:
            cluster.scheduler.note("damaged snapshot", server.id, damaged)
            cluster.judge.damaged(server.id)
            cluster.judge.scout.reached("snapshot damaged")
            cluster.crash(server)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()


class AskForSnapshot(Fault):
    """Somebody asks a server for a snapshot, or for a backup, at any moment."""

    name = "ask for snapshot"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        ask_for_snapshot(cluster, any_server(cluster, rng), as_backup=rng.random() < 0.3)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        pass


def ask_for_snapshot(cluster: SimCluster, server: SimServer, as_backup: bool = False) -> None:
    """Let the server's own program ask for a snapshot, if it can; does not wait."""
    raft = server.raft
    if raft is not None and server.is_up and not server.is_frozen:
        cluster.scheduler.spawn(
            f"user-{server.id}-snapshot", lambda: _ask(cluster, raft, as_backup), server.group
        )


def _ask(cluster: SimCluster, raft: Raft, as_backup: bool) -> None:
    applied = raft.applied_index
    file = BytesIO()
    try:
        meta = (raft.backup(file) if as_backup else raft.snapshot()).result(10.0)
    except (RaftError, TimeoutError):
        return  # nothing new, or the server is stopping
    cluster.judge.check_snapshot(raft, applied, meta.index)
    if as_backup:
        file.seek(0)
        assert check_backup(file).index == meta.index
        cluster.judge.scout.reached("backup written")


# ── experiments: disks that lie about what is durable; the judges must catch each ──


class _LyingDisks(CrashAll):
    """All disks call commits durable that are not, and all servers lose power now and then."""

    sync: ClassVar[Sync]

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        for server in cluster.servers.values():
            server.disk.sync = self.sync


class NoMetaSync(_LyingDisks):
    """As LMDB with ``metasync=False``: a power loss may undo the last commit.  Not in the drawn mix."""

    name = "no meta sync"
    sync = Sync.NO_META


class NoSync(_LyingDisks):
    """As LMDB with ``sync=False``: a power loss may undo the last few commits.  Not in the drawn mix."""

    name = "no sync"
    sync = Sync.NONE
