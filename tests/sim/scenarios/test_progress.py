"""A server that makes no progress says so, and a leader hands over only to a member that does better."""

import re

import pytest

from pyraft import FSM, BatchingFSM, Config, FSMSnapshot, Replicated, command
from pyraft._fsm.capabilities import BackupRewriter
from pyraft.store import encode_call, encode_migration
from tests.support.simulated import roles
from tests.support.simulated_restores import restore

CONFIG = Config(commit_timeout=0.5)


class Machine(FSM):
    def __init__(self):
        self.hook = lambda data: None

    def apply(self, log):
        self.hook(log.data)

    def snapshot(self):
        self.hook(b"snapshot")
        return b""

    def restore(self, source):
        self.hook(b"restore")


class Batching(Machine, BatchingFSM):
    def apply_batch(self, logs):
        return [self.hook(log.data) for log in logs]


def block(server, command, seconds=600):
    """Make ``command`` take ``seconds``, or until the returned signal is set."""
    signal = server.raft._runtime.signal()
    server.fsm.hook = lambda data: signal.wait(seconds) and None if data == command else None
    return signal


def stalled(servers):
    return [server for server in servers if server.raft.status().is_stalled]


@pytest.mark.parametrize("machine", [Machine, Batching])
def test_a_stuck_leader_names_its_entry_and_line_and_hands_over(start, machine, caplog):
    cluster = start(3, 1, machine, CONFIG)
    leader, stuck, healthy = roles(cluster)
    signal = block(leader, b"hang")
    block(stuck, b"hang")
    future = leader.raft.apply(b"hang")
    cluster.run(13)

    assert cluster.leader() is healthy
    assert stalled([leader, stuck, healthy]) == [leader, stuck]
    [problem] = leader.raft.status().problems
    signal.set()
    future.result(1)
    assert re.search(rf"at entry {future.index}: test_progress.py:\d+ in apply.*signal.wait", problem)
    assert problem.endswith("restart this server")
    assert not leader.raft.status().problems
    assert caplog.text.count("no progress") == 2


def test_a_leader_that_is_stuck_in_a_snapshot_hands_over_once_an_entry_waits(start):
    cluster = start(3, 1, Machine, CONFIG)
    cluster.apply(b"first")
    leader = cluster.leader()
    block(leader, b"snapshot")
    leader.raft.snapshot()
    cluster.run(13)
    assert "in FSM.snapshot after entry" in leader.raft.status().problems[0]
    assert cluster.leader() is leader

    leader.raft.apply(b"second")
    cluster.run(4)
    assert cluster.leader() is not leader


@pytest.mark.parametrize("machine", [Machine, Batching])
def test_leadership_stays_if_all_members_hang_on_one_entry(start, machine):
    cluster = start(3, 1, machine, CONFIG)
    servers = list(roles(cluster))
    term = servers[0].raft.term
    for server in servers:
        block(server, b"hang")
    for data in (b"first", b"hang", b"last"):
        servers[0].raft.apply(data)
    cluster.run(15)
    assert stalled(servers) == servers
    assert servers[0].raft.term == term


def test_an_idle_or_slow_server_is_not_stalled(start, caplog):
    cluster = start(1, 1, Machine, CONFIG)
    leader = cluster.leader()
    block(leader, b"slow", 9)
    cluster.run(15)
    futures = [leader.raft.apply(b"slow") for _ in range(4)]
    futures[-1].result(40)
    assert not re.search("no progress|not been committed", caplog.text)


def test_a_leader_reports_an_entry_that_its_disk_does_not_commit(start, monkeypatch):
    cluster = start(1, 1, Machine, CONFIG)
    cluster.apply(b"first")
    raft = cluster.leader().raft
    signal, store = raft._runtime.signal(), raft._node._parts[0]
    write = store.store_logs
    monkeypatch.setattr(store, "store_logs", lambda logs: (signal.wait(60), write(logs)))
    future = raft.apply(b"second")
    cluster.run(12)
    status = raft.status()
    signal.set()
    future.result(1)

    assert status.is_stalled
    assert re.match(f"entry {future.index} has not been committed .* this server's disk", status.problems[0])
    assert not raft.status().is_stalled


def test_a_long_restore_is_not_told_to_restart(start):
    cluster = start(3, 1, Machine, CONFIG)
    cluster.apply(b"first")
    servers = list(roles(cluster))
    for server in servers:
        block(server, b"restore", 13)
    restored = restore(servers[0])
    for server in servers[:2]:  # The followers then install the leader's snapshot.
        cluster.run(12)
        [problem] = server.raft.status().problems
        assert "A restore is in progress" in problem and "restart" not in problem
        cluster.run(1)
    restored.result(5)


def test_only_a_running_migration_excuses_a_stall(start):
    def wait():
        leader.raft._runtime.signal().wait(13)

    class First(Replicated, types=[]):
        @command
        def hang(self) -> None:
            wait()

    class Second(First, version=2, previous=First):
        def migrate(self, old):
            wait()

    cluster = start(1, 1, Second, CONFIG)
    leader = cluster.leader()
    for data, advice in (
        (encode_migration(Second), "A migration is in"),
        (encode_call(Second.hang), "restart this"),
    ):
        future = leader.raft.apply(data)
        cluster.run(12)
        assert advice in leader.raft.status().problems[0]
        future.result(5)


def test_a_finished_restore_excuses_no_stall(start):
    cluster = start(3, 1, Machine, CONFIG)
    cluster.apply(b"first")
    restore(cluster.leader()).result(5)
    cluster.run(1)
    for server in cluster.servers.values():
        block(server, b"hang", 13)
    future = cluster.leader().raft.apply(b"hang")
    cluster.run(12.5)
    assert all(server.raft.status().problems[0].endswith("restart this server") for server in roles(cluster))
    future.result(5)


def test_a_restore_that_waits_for_a_stuck_command_does_not_excuse_it(start):
    cluster = start(1, 1, Machine, CONFIG)
    cluster.apply(b"first")
    leader = cluster.leader()
    block(leader, b"hang", 13)
    leader.raft.apply(b"hang")
    cluster.run(1)
    restored = restore(leader)
    cluster.run(11)
    assert leader.raft.status().problems[0].endswith("restart this server")
    restored.result(5)


def test_the_slow_write_of_a_restored_state_is_not_told_to_restart(start, caplog):
    class Slow(FSMSnapshot):
        def persist(self, sink):
            leader.raft._runtime.signal().wait(63)
            sink.write(b"state")

    class Rewriter(Machine, BackupRewriter):
        def restore_backup(self, source, index):
            return True

        def rewritten_backup(self, open_backup):
            return Slow()

    cluster = start(1, 1, Rewriter, CONFIG)
    cluster.apply(b"first")
    leader = cluster.leader()
    restore(leader).result(70)
    assert "no progress" in caplog.text and "written nothing" in caplog.text
    assert "restart" not in caplog.text
