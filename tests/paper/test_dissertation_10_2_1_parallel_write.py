"""Dissertation §10.2.1: the leader writes to its own disk in parallel with replication."""

from pyraft import LeadershipLostError, RaftState, StorageError
from pyraft.core.rules.commitment import leader_commit_index
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.logs import entries, indexes, node_log
from tests.support.nodes import StallingStore, scripted_cluster


def test_entry_is_replicated_but_not_committed_before_leader_has_written_it():
    store = StallingStore()
    with scripted_cluster(store=store) as s:
        s.become_leader()
        s.raft.apply(b"first").result(WAIT_TIMEOUT)
        before = s.raft.commit_index
        store.open.clear()

        future = s.raft.apply(b"second")
        assert store.stalled.wait(WAIT_TIMEOUT)
        eventually(lambda: s.s2.matched == s.s3.matched == before + 1, "both followers hold it")

        # The entry is durable on a majority, but the leader commits nothing until its own write completes.
        assert s.store.last_index() == before
        assert s.raft.commit_index == before
        assert not future.done()

        store.open.set()
        assert future.result(WAIT_TIMEOUT) == b"SECOND"


def test_leader_counts_itself_only_up_to_its_durable_index():
    # Entry 5 is staged on the leader and durable on one of two followers, which is not a quorum.
    written, matched = 4, [5, 0]

    assert leader_commit_index(3, [written, *matched], first_of_term=1) == 4


def test_staged_entry_is_readable_before_it_is_stored():
    log = node_log("11")
    store = log._store
    log.stage(entries("2", first=3))

    assert indexes(log.read(3, 3, 1000)) == [3]
    assert (log.last.index, store.last_index()) == (3, 2)


def test_leader_write_failure_after_replication_stops_server_with_unknown_outcome():
    store = StallingStore()
    with scripted_cluster(store=store) as s:
        s.become_leader()
        s.raft.apply(b"first").result(WAIT_TIMEOUT)
        store.open.clear()
        future = s.raft.apply(b"second")
        assert store.stalled.wait(WAIT_TIMEOUT)
        eventually(lambda: s.s2.matched == s.raft.commit_index + 1, "a follower holds it already")

        store.error = OSError("no space left on device")
        store.open.set()

        error = future.exception(WAIT_TIMEOUT)
        assert isinstance(error, LeadershipLostError)
        assert isinstance(error.__cause__, StorageError)
        assert s.raft.wait_stopped(WAIT_TIMEOUT)
        assert s.raft.state is RaftState.SHUTDOWN
        assert isinstance(s.raft.failure, StorageError)
