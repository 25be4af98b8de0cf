"""A follower does not load a snapshot that a newer one has overtaken while its FSM thread was busy."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from pyraft.runtime.limits import Limits
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm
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
