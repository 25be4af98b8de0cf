"""Clusters whose log stores have only the required methods, and need 10 ms to read an entry."""

import logging
from collections import Counter
from contextlib import contextmanager

import pytest

from pyraft import Config, StorageError
from pyraft.core.apply import persist
from pyraft.core.state import node_log
from pyraft.core.state.log_checksum import RunningChecksum
from pyraft.core.state.node_log import NodeLog
from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster
from pyraft.testing.faults import ask_for_snapshot
from pyraft.testing.faults.corner_cases import MinimalStore
from pyraft.testing.sim.runtime import SimInbox
from pyraft.testing.sim.stores import MinimalSimStore
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command
from tests.support.simulated import check_outcome, put, roles

pytestmark = pytest.mark.quick

READ_SECONDS = 0.01
MAX_READS_IN_A_TURN = 64
FEW_IN_MEMORY = Limits(recent_entries=8, chunk_entries=4, compact_entries=200)


class Reads:
    """The reads of each server's store, and the most that a main thread has made between two events."""

    def __init__(self, monkeypatch):
        self.of_entry, self.longest_turn = Counter(), 0
        in_turn = Counter()
        get_log, take = MinimalSimStore.get_log, SimInbox.take

        def counted_get_log(store, index):
            task = store._runtime.scheduler.current
            self.of_entry[store._disk.server, index] += 1
            if task.name.endswith("-main"):
                in_turn[task] += 1
                self.longest_turn = max(self.longest_turn, in_turn[task])
            return get_log(store, index)

        def counted_take(inbox, deadline=None):
            in_turn[inbox._runtime.scheduler.current] = 0
            return take(inbox, deadline)

        monkeypatch.setattr(MinimalSimStore, "get_log", counted_get_log)
        monkeypatch.setattr(SimInbox, "take", counted_take)

    def on(self, server):
        return sum(count for (id, _), count in self.of_entry.items() if id == server.id)


@pytest.fixture
def reads(monkeypatch):
    return Reads(monkeypatch)


def set_read_time(cluster, seconds):
    for server in cluster.servers.values():
        server.disk.read_time = seconds


@contextmanager
def slow_cluster(seed=1, limits=FEW_IN_MEMORY, **settings):
    fault = MinimalStore()
    fault.only = ()
    with (
        pytest.MonkeyPatch.context() as patch,
        SimCluster(3, seed, config=Config(**settings), faults=[fault], limits=limits) as cluster,
    ):
        patch.setattr(NodeLog, "limits", limits)  # A start reads the log before it has the runtime's limits.
        patch.setattr(node_log, "CACHE_INTERVAL_ENTRIES", 100)
        cluster.leader()
        yield cluster
        set_read_time(cluster, 0.0)
        check_outcome(cluster)


def write(cluster, count):
    """Commit ``count`` commands, which share a few large batches."""
    leader = cluster.leader()
    commands = [encode_command(f"key {number % 7}", ("put", str(number))) for number in range(count)]
    group = leader.group
    cluster.scheduler.spawn("writer", lambda: [leader.raft.apply(command) for command in commands], group)
    end = leader.raft.last_index + count
    cluster.run_until(lambda: leader.raft.applied_index >= end)


def wait_caught_up(cluster, server, timeout=60):
    end = cluster.leader().raft.commit_index
    cluster.run_until(lambda: server.raft.applied_index >= end, timeout)


@pytest.mark.parametrize(("seed", "terms"), [(1, 1), (2, 18)])
def test_killed_leader_with_a_conflicting_suffix_rejoins(reads, seed, terms):
    with slow_cluster(seed) as cluster:
        for _ in range(terms - 1):
            write(cluster, 20)
            cluster.restart(cluster.leader())
        write(cluster, 490)
        old = cluster.leader()
        cluster.partition(old)
        cluster.submit(old, encode_command("lost", ("put", "1")), 0.1)
        cluster.crash(old)
        cluster.heal()
        put(cluster, "kept", "1")
        set_read_time(cluster, READ_SECONDS)
        leader, term = cluster.leader(), cluster.leader().raft.term
        reads.of_entry.clear()

        cluster.restart(old)
        wait_caught_up(cluster, old)

        assert reads.on(old) < 2.2 * old.disk.last_index
        assert reads.longest_turn <= MAX_READS_IN_A_TURN
        assert (cluster.leader(), leader.raft.term) == (leader, term)


def test_start_reads_each_entry_once(reads):
    with slow_cluster(limits=Limits()) as cluster:
        write(cluster, 600)
        _, server, _ = roles(cluster)
        wait_caught_up(cluster, server)
        set_read_time(cluster, READ_SECONDS)
        reads.of_entry.clear()

        cluster.restart(server)
        wait_caught_up(cluster, server)
        ask_for_snapshot(cluster, server)
        cluster.run_until(lambda: server.disk.snapshots)

        assert server.disk.last_index <= reads.on(server) <= server.disk.last_index + 8


def take_snapshot(cluster, server):
    wait_caught_up(cluster, server)
    server.raft.snapshot().result(5)


def test_snapshot_after_a_start_does_not_wait_for_the_retained_entries(reads):
    with slow_cluster(limits=Limits()) as cluster:
        write(cluster, 600)
        _, server, _ = roles(cluster)
        take_snapshot(cluster, server)
        set_read_time(cluster, READ_SECONDS)
        cluster.restart(server)
        reads.of_entry.clear()

        put(cluster, "key", "value")
        take_snapshot(cluster, server)

        assert reads.on(server) <= 64
        assert server.disk.first_index == 1


def test_trailing_bytes_holds_for_a_follower_that_restarts_within_one_term():
    """Such a start reads few of the retained entries, because no new term has left a checksum among them."""
    limit, value = 400_000, "x" * 70_000
    with slow_cluster(limits=Limits(), trailing_bytes=limit) as cluster:
        write(cluster, 130)  # There is a checksum at each power of two.
        _, server, _ = roles(cluster)
        for _ in range(5):
            cluster.restart(server)
            for _ in range(3):
                put(cluster, "key", value)
            take_snapshot(cluster, server)
        put(cluster, "key", "the compaction precedes this command")
        wait_caught_up(cluster, server)

        kept = range(server.disk.first_index, server.disk.last_index + 1)
        assert limit <= sum(len(server.disk.entry(index).data) for index in kept) < 1.5 * limit


def test_compaction_reads_a_few_entries_in_each_step(reads):
    with slow_cluster(trailing_logs=50) as cluster:
        write(cluster, 700)
        put(cluster, "key", "evicts the large batch from memory")
        leader = cluster.leader()
        set_read_time(cluster, READ_SECONDS)

        ask_for_snapshot(cluster, leader)
        cluster.run_until(lambda: leader.disk.first_index > 600)

        assert 0 < reads.longest_turn <= 16


def test_stop_does_not_wait_for_the_replay(reads):
    with slow_cluster() as cluster:
        write(cluster, 600)
        _, server, _ = roles(cluster)
        wait_caught_up(cluster, server)
        set_read_time(cluster, READ_SECONDS)
        cluster.restart(server)
        replay_starts_at = reads.on(server)
        cluster.run_until(lambda: reads.on(server) > replay_starts_at + 50)
        before = reads.on(server)

        cluster.stop(server)

        assert reads.on(server) - before <= 40


def test_reading_for_a_follower_does_not_count_against_its_timeout(reads, caplog):
    with slow_cluster() as cluster:
        leader, server, _ = roles(cluster)
        cluster.crash(server)
        write(cluster, 600)
        put(cluster, "key", "evicts the large batch from memory")
        set_read_time(cluster, READ_SECONDS)
        cluster.restart(server)
        cluster.run_until(lambda: server.disk.last_index > 10)

        with caplog.at_level(logging.WARNING, "pyraft"):
            caplog.clear()
            wait_caught_up(cluster, server)

        assert caplog.messages == []
        assert 500 < reads.on(leader) < 1.2 * leader.disk.last_index


def test_one_read_that_outlasts_the_timeout_is_not_blamed_on_the_follower(caplog, monkeypatch):
    def stalling_read(log, first, last, max_bytes):
        if first > 10 and not stalls and cluster.scheduler.current.name.endswith(f"repl-{server.id}"):
            stalls.append(first)
            cluster.scheduler.delay(5.0)
        return read(log, first, last, max_bytes)

    read, stalls = NodeLog._read_store, []
    with slow_cluster(max_inflight_appends=1) as cluster:
        _, server, _ = roles(cluster)
        cluster.crash(server)
        write(cluster, 100)
        put(cluster, "key", "evicts the large batch from memory")
        set_read_time(cluster, READ_SECONDS)
        monkeypatch.setattr(NodeLog, "_read_store", stalling_read)
        cluster.restart(server)
        cluster.run_until(lambda: stalls)

        with caplog.at_level(logging.WARNING, "pyraft"):
            caplog.clear()
            wait_caught_up(cluster, server)

        assert caplog.messages == []


def test_failed_read_at_any_point_of_a_start_stops_it_or_changes_nothing(monkeypatch):
    # The estimate runs on the snapshot thread, where a failed read only makes a compaction keep more.
    monkeypatch.setattr("pyraft.core.snapshot.schedule.estimate_bytes", lambda *_: 0)
    with slow_cluster(limits=Limits()) as cluster:
        write(cluster, 10)
        _, server, _ = roles(cluster)
        wait_caught_up(cluster, server)
        ask_for_snapshot(cluster, server)
        cluster.run_until(lambda: server.disk.snapshots)
        write(cluster, 10)
        wait_caught_up(cluster, server)
        cluster_id, failed = server.raft._state.cluster_id, 0

        while True:
            server.disk.reads_until_failure = failed
            cluster.revive(server)
            if server.disk.counts["failed_reads"] == failed:
                break
            assert type(server.boot_error) is StorageError
            failed += 1

        server.disk.reads_until_failure = None
        assert failed >= server.disk.last_index
        assert server.raft._state.cluster_id == cluster_id != b""


@pytest.mark.parametrize("fsm", [KvFsm, OnDiskKvFsm])
def test_failed_read_for_a_snapshot_releases_the_state_and_keeps_the_server(fsm, monkeypatch):
    fault, failures, released = MinimalStore(), [], []
    fault.only = ()
    encode_prefix = RunningChecksum.encode_prefix

    def fail(checksum, position):
        task = cluster.scheduler.current
        if task.name.endswith("-snap") and len(failures) < 3:
            failures.append(position)
            raise StorageError("the connection was lost")
        return encode_prefix(checksum, position)

    config = Config(snapshot_threshold=5, snapshot_interval=0.5)
    with SimCluster(1, 1, fsm=fsm, config=config, faults=[fault]) as cluster:
        server = cluster.leader()
        monkeypatch.setattr(RunningChecksum, "encode_prefix", fail)
        monkeypatch.setattr(persist, "release_state", released.append)
        write(cluster, 10)
        cluster.run_until(lambda: len(failures) == 3)
        assert len(released) == (3 if fsm is KvFsm else 0)  # A checkpoint captures no state.

        cluster.run_until(lambda: server.raft._state.log.snapshot.index > 10)
        assert server.is_serving
