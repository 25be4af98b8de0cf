"""Newer data overtakes a snapshot while a follower receives, loads or writes it. The newer data prevails."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from pyraft.core.roles.install_snapshot import on_install_snapshot
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.snapshot import memory_snapshotter
from pyraft.messages import InstallSnapshotRequest, RpcHeader
from pyraft.runtime.limits import Limits
from pyraft.snapshots import SnapshotMeta
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm
from tests.support import nodes
from tests.support.simulated import QUICK, check_outcome, follower, put
from tests.support.simulated_restores import hold


def install_snapshot(cluster, server, value):
    """Have ``server`` miss writes that the leader then compacts, and return the index of the snapshot it gets."""
    leader = cluster.leader()
    cluster.partition([server.id])
    for _ in range(5):
        put(cluster, "k", value)
    index = leader.raft.last_index
    leader.raft.snapshot().result(5)
    cluster.run_until(lambda: leader.raft.status().snapshot_index == index, 5)
    cluster.network.reset(leader.address, server.address)  # Otherwise the entries arrive after all.
    cluster.heal()
    cluster.run_until(lambda: server.raft.status().snapshot_index == index, 5)
    return index


@pytest.mark.parametrize("fsm", [KvFsm, OnDiskKvFsm])
def test_follower_loads_only_the_newest_of_the_queued_snapshots(start, monkeypatch, fsm):
    """The older snapshot is still stored, so no failure to open it keeps the follower from loading it.

    That load may take minutes, during which the follower applies nothing, and its result is thrown away.
    """
    limits = Limits(recent_entries=1, chunk_entries=0)  # Do not send compacted entries from memory.
    cluster = start(servers=3, seed=1, fsm=fsm, config=replace(QUICK, trailing_logs=0), limits=limits)
    put(cluster, "k", "first")
    server = follower(cluster)
    hold(cluster, server, "-fsm")
    older = install_snapshot(cluster, server, "older")
    newer = install_snapshot(cluster, server, "newer")
    assert {older, newer} <= {stored.meta.index for stored in server.disk.snapshots}
    assert server.raft.applied_index < older < newer

    restore = Mock(wraps=server.fsm.restore)
    monkeypatch.setattr(server.fsm, "restore", restore)
    cluster.scheduler.unhold("-fsm")
    cluster.run_until(lambda: server.raft.applied_index >= newer, 5)

    assert restore.call_count == 1
    assert server.fsm.data["k"] == "newer"
    check_outcome(cluster)


@pytest.fixture
def cluster(start):
    limits = Limits(recent_entries=1, chunk_entries=0)
    cluster = start(servers=3, seed=1, config=replace(QUICK, trailing_logs=0), limits=limits)
    put(cluster, "k", "first")
    cluster.run(0.2)
    return cluster


def block_once(cluster, monkeypatch, owner, name):
    """Make the next call of a method wait, and return a function that lets it continue."""
    method, is_blocked = getattr(owner, name), True

    def blocked(*arguments, **options):
        monkeypatch.setattr(owner, name, method)
        cluster.scheduler.wait_until(lambda: not is_blocked)
        return method(*arguments, **options)

    def resume():
        nonlocal is_blocked
        assert getattr(owner, name) is not blocked
        is_blocked = False
        cluster.run(0.5)

    monkeypatch.setattr(owner, name, blocked)
    return resume


def test_snapshot_that_arrives_during_a_restore_is_loaded_next(cluster, monkeypatch):
    server = follower(cluster)
    resume = block_once(cluster, monkeypatch, server.fsm, "restore")
    install_snapshot(cluster, server, "older")
    newer = install_snapshot(cluster, server, "newer")

    resume()

    assert (server.raft.applied_index, server.fsm.data["k"]) == (newer, "newer")


@pytest.mark.parametrize("installed", [1, 2], ids=["kept by the store", "dropped by the store"])
def test_own_snapshot_that_is_stored_after_newer_ones_changes_nothing(cluster, monkeypatch, installed):
    server = follower(cluster)
    resume = block_once(cluster, monkeypatch, memory_snapshotter, "write_snapshot")
    own = server.raft.snapshot()
    cluster.run(0.1)
    for _ in range(installed):
        newest = install_snapshot(cluster, server, "newer")

    resume()

    assert own.result(0).index < server.raft.status().snapshot_index == newest
    settings = replace(server.raft.reloadable_config(), snapshot_threshold=1, snapshot_interval=0.1)
    server.raft.reload_config(settings)
    put(cluster, "k", "last")
    cluster.run_until(lambda: server.raft.status().snapshot_index > newest, 5)


def test_snapshot_that_the_log_overtakes_during_its_transfer_is_not_installed():
    node = nodes.server("111", term=1)
    request = InstallSnapshotRequest(
        RpcHeader("s2", "s2"),
        1,
        last_log_index=2,
        last_log_term=1,
        configuration=nodes.S1_TO_S3,
        configuration_index=1,
        size=0,
    )
    assert on_install_snapshot(node, request, None) is None
    on_append_entries(node, nodes.append_request(1, prev=(3, 1), commit=3))
    node.snapshots, node.compactor = Mock(), Mock()

    assert on_install_snapshot(node, request, SnapshotMeta("id", 2, 1, nodes.S1_TO_S3, 1, 0)).success

    assert (node.state.commit_index, node.state.log.snapshot.index) == (3, 0)
