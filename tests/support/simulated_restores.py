"""Helpers for simulations of reads during a restore."""

import io

from pyraft.configuration import Configuration
from pyraft.snapshots import SnapshotMeta

BACKUP = b'{"k0": "backup"}'


def hold(cluster, server, thread):
    cluster.scheduler.hold(thread, lambda task: task.group is server.group and task.name.endswith(thread))


def restore(leader):
    return leader.raft.restore(
        SnapshotMeta("outside", 0, 1, Configuration(), 0, len(BACKUP)), io.BytesIO(BACKUP)
    )
