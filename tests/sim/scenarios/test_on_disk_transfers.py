"""An SQLite state that the leader sends without writing a copy, and commands during a compaction."""

import itertools
from dataclasses import replace

import pytest

from pyraft.core.snapshot import peer_streams
from pyraft.runtime.limits import Limits
from pyraft.store.sqlite.database import View
from pyraft.testing import SimCluster
from pyraft.testing.conformance.common import captured_bytes
from pyraft.testing.faults.restore import restore
from pyraft.testing.sim.stores import SimStore
from pyraft.testing.sim_kv import OnDiskKvFsm
from tests.support.simulated_ledger import CHECKPOINTS, CONFIG, Ledger, append, either_crash, rows

LARGE = bytes(600_000)
EAGER = replace(CHECKPOINTS, snapshot_threshold=1)


def new_cluster():
    cluster = SimCluster(3, 1, fsm=Ledger, config=EAGER)
    cluster.network.snapshot_chunk_bytes = 20_000
    return cluster


def open_views(server):
    return server.fsm._SqliteFSM__files.current._views


def snapshots_written(server):
    return sum(server.raft._node.context.metrics.snapshot_seconds.counts)


def start_transfer(cluster):
    """Wipe a follower, and return the leader and that follower once the leader holds its state for it."""
    cluster.apply(LARGE)
    leader = cluster.leader()
    follower = next(server for server in cluster.servers.values() if server is not leader)
    cluster.run(1)
    cluster.wipe(follower)
    cluster.restart(follower)
    cluster.run_until(lambda: open_views(leader), 10)
    return leader, follower


def wait_for_rows(cluster, *expected):
    def agree():
        cluster.revive_all()
        leader = cluster.current_leader()
        return leader is not None and all(
            server.is_serving
            and server.raft.applied_index == leader.raft.last_index
            and not open_views(server)
            for server in cluster.servers.values()
        )

    cluster.run_until(agree, 60)
    assert [rows(server.fsm) for server in cluster.servers.values()] == [list(expected)] * 3


def test_idle_leader_sends_its_state_without_a_copy():
    with new_cluster() as cluster:
        leader, follower = start_transfer(cluster)

        wait_for_rows(cluster, LARGE)

        assert cluster.checker.seen(follower.id).got_snapshot
        assert not snapshots_written(leader)


def test_interrupted_transfer_is_repeated_while_commands_and_checkpoints_continue():
    with new_cluster() as cluster:
        leader, follower = start_transfer(cluster)
        cluster.crash(follower)
        for command in b"a", b"b":
            cluster.apply(command)
            cluster.run(0.2)
        assert open_views(leader) == 1

        wait_for_rows(cluster, LARGE, b"a", b"b")

        assert not snapshots_written(leader)
        cluster.run_until(lambda: not leader.disk.first_index, 5)


def test_state_is_released_when_its_peer_stays_down():
    with new_cluster() as cluster:
        leader, follower = start_transfer(cluster)
        cluster.crash(follower)

        cluster.run_until(lambda: not open_views(leader), 10)

        wait_for_rows(cluster, LARGE)
        assert not snapshots_written(leader)


@pytest.mark.parametrize("cause", ["backlog", "no room", "read error"])
def test_state_that_cannot_be_held_is_copied_instead(monkeypatch, cause):
    chunks, commands = View.chunks, [b"a"]

    def fail_once(view):
        monkeypatch.setattr(View, "chunks", chunks)
        yield next(chunks(view))
        raise OSError("input/output error")

    with new_cluster() as cluster:
        if cause == "read error":
            monkeypatch.setattr(View, "chunks", fail_once)
        leader, follower = start_transfer(cluster)
        if cause == "backlog":
            monkeypatch.setattr(peer_streams, "MIN_BYTES", 0)
            commands = [LARGE, LARGE]
        elif cause == "no room":
            monkeypatch.setattr(peer_streams, "has_room", lambda *_: False)
        if cause != "read error":
            cluster.crash(follower)
        for command in commands:
            cluster.apply(command)
        cluster.run(0.5)

        wait_for_rows(cluster, LARGE, *commands)

        assert snapshots_written(leader) == 1


def test_rejected_backup_during_a_transfer_releases_the_state_first():
    with new_cluster() as cluster:
        leader, follower = start_transfer(cluster)
        cluster.crash(follower)
        replaced = leader.fsm._SqliteFSM__files.current

        assert restore(cluster, leader, captured_bytes(leader.fsm.snapshot())[:5000]).error is not None

        assert not replaced._views
        wait_for_rows(cluster, LARGE)


@either_crash
def test_crash_of_the_leader_during_a_transfer_loses_nothing(power_loss):
    with new_cluster() as cluster:
        leader, _ = start_transfer(cluster)
        cluster.crash(leader, power_loss)

        wait_for_rows(cluster, LARGE)


def test_command_waits_for_one_step_of_a_long_compaction(monkeypatch):
    delete_range = SimStore.delete_range
    with SimCluster(3, 1, fsm=OnDiskKvFsm, config=CONFIG, limits=Limits(compact_entries=10)) as cluster:

        def slow_delete_range(store, first, last):
            cluster.scheduler.delay(0.02)
            delete_range(store, first, last)

        for _ in range(40):
            append(cluster, "a")
        leader = cluster.leader()
        monkeypatch.setattr(SimStore, "delete_range", slow_delete_range)
        leader.raft.snapshot()
        times = [cluster.now]
        while 0 < leader.disk.first_index < 40:
            append(cluster, "b")
            times.append(cluster.now)

        assert 0.02 < max(later - earlier for earlier, later in itertools.pairwise(times)) < 0.04
