"""The snapshot thread loses no wake-up while it waits for the FSM thread."""

import io
from dataclasses import replace

import pytest

from pyraft import Configuration, SnapshotFailedError
from pyraft.snapshots import SnapshotMeta
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command
from tests.support.simulated import QUICK, put
from tests.support.simulated_restores import hold, restore


@pytest.fixture(params=[KvFsm, OnDiskKvFsm])
def cluster(request, start):
    """A sole voter whose FSM thread is held, and whose next scheduled check is an hour away."""
    config = replace(QUICK, snapshot_interval=3600, snapshot_bytes=10_000)
    cluster = start(servers=1, seed=1, fsm=request.param, config=config)
    put(cluster, "k", "1")
    hold(cluster, cluster.leader(), "-fsm")
    return cluster


def assert_snapshot_follows(cluster, raft):
    cluster.run_until(lambda: raft.status().snapshot_index == raft.last_index, 5)


@pytest.mark.parametrize(
    "operation", [restore, lambda server: server.raft.snapshot()], ids=["load", "capture"]
)
def test_a_reloaded_interval_applies_afterward(cluster, operation):
    leader = cluster.leader()
    future = operation(leader)
    cluster.run(0.5)
    leader.raft.reload_config(
        replace(leader.raft.reloadable_config(), snapshot_interval=0.2, snapshot_threshold=1)
    )
    cluster.run(0.1)
    cluster.scheduler.unhold("-fsm")
    future.result(5)

    put(cluster, "k", "2")
    assert_snapshot_follows(cluster, leader.raft)


def test_a_log_that_grew_before_a_rejected_backup_is_snapshotted(cluster):
    raft = cluster.leader().raft
    raft.apply(encode_command("k", ("put", "x" * 20_000)))
    cluster.run(0.5)
    rejected = raft.restore(SnapshotMeta("outside", 0, 1, Configuration(), 0, 1), io.BytesIO(b"{"))
    cluster.run(0.5)
    cluster.scheduler.unhold("-fsm")

    assert isinstance(rejected.exception(5), SnapshotFailedError)
    assert_snapshot_follows(cluster, raft)
