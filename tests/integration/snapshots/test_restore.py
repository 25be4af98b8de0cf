"""Tests for user restores, which replace the state of the entire cluster with an external snapshot."""

import io
import threading
from dataclasses import replace

import pytest

from pyraft import (
    AbortedByRestoreError,
    ConfigError,
    ConfigurationStore,
    EnqueueTimeoutError,
    FSMSnapshot,
    LeadershipLostError,
    Log,
    NothingNewToSnapshotError,
    NotLeaderError,
    Raft,
    RaftShutdownError,
    ReadTimeoutError,
    ShutdownTimeoutError,
    SnapshotFailedError,
    StorageError,
    StoreFullError,
)
from pyraft.messages import InstallSnapshotRequest
from pyraft.snapshots import DiscardSnapshotStore, InmemSnapshotStore, SnapshotSink
from pyraft.store import Sessions, extensions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import (
    EXPIRING_TIMEOUT,
    SINGLE_SERVER_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    Recorder,
    config,
    eventually,
)


@pytest.fixture
def cluster():
    with Cluster(settings=config(2.0), make_snapshots=InmemSnapshotStore) as made:
        made.start()
        made.leader().raft.read_index().result(
            WAIT_TIMEOUT
        )  # a leader rejects restores before its first commit
        yield made


def external_snapshot(state=b"from\noutside"):
    """Return the metadata and a reader for a snapshot of another cluster."""
    with Cluster(["x1"], settings=config(0.05), make_snapshots=InmemSnapshotStore) as other:
        other.start().write(2)
        taken = other.leader().raft.snapshot()
        meta = taken.result(WAIT_TIMEOUT)
    return replace(meta, size=len(state)), io.BytesIO(state)


def test_every_server_receives_restored_state_and_continues(cluster):
    cluster.write(5)
    leader = cluster.leader()
    before = leader.raft.get_configuration().configuration

    leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    leader.raft.apply(b"next").result(WAIT_TIMEOUT)
    for member in cluster.members.values():
        eventually(lambda m=member: m.fsm.applied == [b"from", b"outside", b"next"], f"{member.id} has it")
    assert leader.raft.get_configuration().configuration == before


def test_restored_state_survives_full_cluster_restart(cluster):
    cluster.write(5)
    leader = cluster.leader()
    leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)
    for member in cluster.members.values():
        eventually(
            lambda m=member: m.raft.applied_index == leader.raft.applied_index, "all servers have applied it"
        )
    cluster.stop(*cluster.members)

    cluster.start()

    cluster.write(1)
    for member in cluster.members.values():
        eventually(lambda m=member: len(m.fsm.applied) == 3, "the state survives the restart")
        assert member.fsm.applied[:2] == [b"from", b"outside"]


def test_restore_aborts_in_flight_commands_with_unknown_outcome(cluster):
    leader = cluster.leader()
    cluster.write(1)
    cluster.lose_entries()
    lost = leader.raft.apply(b"in flight")
    eventually(lambda: leader.raft.last_index > leader.raft.commit_index, "the entry is in the log")

    restored = leader.raft.restore(*external_snapshot())

    with pytest.raises(AbortedByRestoreError):
        lost.result(WAIT_TIMEOUT)
    cluster.network.heal()
    restored.result(WAIT_TIMEOUT)
    for member in cluster.members.values():
        eventually(lambda m=member: m.fsm.applied[:2] == [b"from", b"outside"], "the state is restored")
        assert b"in flight" not in member.fsm.applied


def test_restore_stops_replication_to_removed_server():
    """The removed server would receive entries that the restore discarded, possibly marked as committed."""
    with Cluster(settings=config(WAIT_TIMEOUT), make_snapshots=InmemSnapshotStore) as cluster:
        leader = cluster.start().leader()
        gone, other = cluster.followers(leader)
        cluster.network.drop(dst=gone.address, when=lambda message: bool(getattr(message, "entries", ())))
        leader.raft.remove_server(gone.id).result(WAIT_TIMEOUT)
        assert sending_to(gone.id), "replication must continue for one election timeout after removal"

        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

        eventually(lambda: not sending_to(gone.id), "replication to it has stopped", WAIT_TIMEOUT / 4)
        eventually(lambda: other.fsm.applied == [b"from", b"outside"], "the other follower restores it")
        assert gone.fsm.applied == []


def sending_to(id):
    return [thread.name for thread in threading.enumerate() if thread.name.endswith(f"repl-{id}")]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda meta, data: (replace(meta, size=meta.size + 1), data), "its metadata says"),
        (lambda meta, data: (meta, io.BytesIO(data.read()[:-1])), "its metadata says"),
        (lambda meta, data: (meta, Failing()), "failed to read the snapshot after 0 bytes"),
    ],
)
def test_short_or_failing_reader_changes_nothing(cluster, change, text):
    cluster.write(3)
    leader = cluster.leader()

    with pytest.raises(SnapshotFailedError, match=text):
        leader.raft.restore(*change(*external_snapshot())).result(WAIT_TIMEOUT)

    cluster.write(1)
    cluster.check_nothing_lost()
    assert leader.snapshots.list() == []


class Failing(io.BytesIO):
    def read(self, size=-1):
        raise OSError("the tape is gone")


def test_restore_timeout_changes_nothing(cluster):
    with pytest.raises(EnqueueTimeoutError, match="Nothing was changed"):
        cluster.leader().raft.restore(*external_snapshot(), timeout=0.0).result(WAIT_TIMEOUT)

    cluster.write(1)
    cluster.check_nothing_lost()


def test_follower_rejects_restore(cluster):
    follower = cluster.followers(cluster.leader())[0]

    with pytest.raises(NotLeaderError):
        follower.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)


def test_restore_is_rejected_while_configuration_is_uncommitted(cluster):
    leader = cluster.leader()
    cluster.write(1)
    cluster.lose_entries()
    leader.raft.add_nonvoter("n9", "n9:1")
    eventually(lambda: leader.raft.get_configuration().index > 1, "in the log")

    with pytest.raises(ConfigError, match="a membership change is not committed yet"):
        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("arguments", [(None, io.BytesIO()), ("meta", "reader")])
def test_restore_rejects_invalid_arguments(cluster, arguments):
    with pytest.raises(ConfigError, match="a SnapshotMeta and a binary reader"):
        cluster.leader().raft.restore(*arguments)


def test_restore_fails_after_shutdown():
    class PlainFSM(Recorder):
        pass

    with Cluster(["n1"], settings=config(0.05), fsm=PlainFSM, make_snapshots=InmemSnapshotStore) as made:
        raft = made.start().leader().raft
        made.stop("n1")

        with pytest.raises(Exception, match="shut down"):
            raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)


# -- misbehaving readers and disks --


def test_text_reader_is_rejected_and_leader_continues(cluster):
    meta, _ = external_snapshot()
    with pytest.raises(SnapshotFailedError, match="binary mode"):
        cluster.leader().raft.restore(meta, io.StringIO("from\noutside")).result(WAIT_TIMEOUT)

    cluster.write(1)
    cluster.check_nothing_lost()


class BlockingReader(io.BytesIO):
    """A reader that blocks until it is released."""

    def __init__(self) -> None:
        super().__init__()
        self.reading, self.unblock = threading.Event(), threading.Event()

    def read(self, size=-1):
        self.reading.set()
        self.unblock.wait(WAIT_TIMEOUT)
        return b""


@pytest.fixture
def stuck():
    reader = BlockingReader()
    yield reader
    reader.unblock.set()


def test_blocked_reader_delays_commands_only_until_restore_timeout(cluster, stuck):
    leader = cluster.leader()

    restored = leader.raft.restore(external_snapshot()[0], stuck, timeout=EXPIRING_TIMEOUT)
    stuck.reading.wait(WAIT_TIMEOUT)

    with pytest.raises(EnqueueTimeoutError, match="Nothing was changed"):
        restored.result(WAIT_TIMEOUT)
    cluster.write(3)
    stuck.unblock.set()
    cluster.write(1)
    cluster.check_nothing_lost()


def test_shutdown_fails_restore_with_blocked_reader(stuck):
    with Cluster(["n1"], settings=config(0.05), make_snapshots=InmemSnapshotStore) as made:
        raft = made.start().leader().raft
        restored = raft.restore(external_snapshot()[0], stuck)
        stuck.reading.wait(WAIT_TIMEOUT)

        assert isinstance(raft.shutdown(0.05).exception(WAIT_TIMEOUT), ShutdownTimeoutError)

        with pytest.raises(RaftShutdownError):
            restored.result(WAIT_TIMEOUT)


def test_leadership_transfer_is_rejected_during_restore(cluster, stuck):
    leader = cluster.leader()
    restored = leader.raft.restore(external_snapshot()[0], stuck)
    stuck.reading.wait(WAIT_TIMEOUT)

    with pytest.raises(ConfigError, match="user restore is in progress"):
        leader.raft.leadership_transfer().result(WAIT_TIMEOUT)

    stuck.unblock.set()
    assert isinstance(restored.exception(WAIT_TIMEOUT), SnapshotFailedError)
    leader.raft.leadership_transfer().result(WAIT_TIMEOUT)


@pytest.mark.parametrize("index", [-1, 2**64 - 1, 1.5])
def test_restore_rejects_out_of_range_index(cluster, index):
    meta, data = external_snapshot()

    with pytest.raises(ConfigError, match="index must be an integer between 0 and"):
        cluster.leader().raft.restore(replace(meta, index=index), data)


class FailingSnapshots(InmemSnapshotStore):
    """A snapshot store that raises ``error`` in the method named by ``fails_at``."""

    fails_at = ""
    flushed_on = ""
    error: Exception = OSError("the disk is on fire")

    def on_flush(self):
        """Do nothing. Tests replace this hook, which runs while a user snapshot is flushed."""

    def create(self, *args):
        if self.fails_at == "create":
            raise self.error
        return FailingSink(self, super().create(*args))


class FailingSink(SnapshotSink):
    def __init__(self, store, sink):
        self._store, self._sink = store, sink

    @property
    def id(self):
        return self._sink.id

    def write(self, data):
        if self._store.fails_at == "write":
            raise self._store.error
        return self._sink.write(data)

    def flush(self):
        self._store.flushed_on = threading.current_thread().name
        self._store.on_flush()

    def close(self):
        if self._store.fails_at == "close":
            self._sink.close()  # the snapshot may be on disk despite the error
            raise self._store.error
        self._sink.close()

    def cancel(self):
        if self._store.fails_at == "write":
            raise self._store.error
        self._sink.cancel()


@pytest.fixture
def alone():
    with Cluster(["n1"], settings=config(0.05), make_snapshots=FailingSnapshots) as made:
        made.start()
        made.leader()
        yield made


@pytest.mark.parametrize("where", ["create", "write"])
def test_snapshot_store_write_failure_changes_nothing(alone, where):
    alone.write(2)
    leader = alone.leader()
    leader.snapshots.fails_at = where

    with pytest.raises(StorageError, match="on fire"):
        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    alone.write(1)
    alone.check_nothing_lost()


def test_leader_stops_if_snapshot_may_or_may_not_be_on_disk(alone):
    """Otherwise the leader would append entries at the snapshot's index and confuse the two on restart."""
    alone.write(2)
    leader = alone.leader()
    leader.snapshots.fails_at = "close"

    with pytest.raises(StorageError, match="may be on disk"):
        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    assert leader.raft.wait_stopped(WAIT_TIMEOUT)
    assert isinstance(leader.raft.failure, StorageError)


def test_restore_on_full_disk_changes_nothing(alone):
    alone.write(2)
    leader = alone.leader()
    leader.snapshots.fails_at, leader.snapshots.error = "close", StoreFullError("no room")

    with pytest.raises(StoreFullError):
        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    alone.write(1)
    alone.check_nothing_lost()


def test_failed_log_deletion_fails_restore_and_stops_leader(alone):
    alone.write(2)
    leader = alone.leader()

    def fails(first, last):
        raise OSError("the disk is on fire")

    leader.store.delete_range = fails

    with pytest.raises(LeadershipLostError, match="on its disk"):
        leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)
    assert leader.raft.wait_stopped(WAIT_TIMEOUT)


def test_restored_state_is_not_readable_until_quorum_has_it(cluster):
    leader = cluster.leader()
    cluster.write(1)
    cluster.network.drop(when=lambda message: isinstance(message, InstallSnapshotRequest))
    restored = leader.raft.restore(*external_snapshot())
    eventually(lambda: leader.fsm.applied == [b"from", b"outside"], "the leader has restored it")

    with pytest.raises(ReadTimeoutError):
        leader.raft.read_index(0.2).result(WAIT_TIMEOUT)

    cluster.network.heal()
    restored.result(WAIT_TIMEOUT)
    assert leader.raft.read_index(WAIT_TIMEOUT).result(WAIT_TIMEOUT) > 0


# -- single-server clusters, where no other server has a copy of the log --


def open_alone(directory, fsm):
    """Open an on-disk single-server cluster that keeps no log entries behind its newest snapshot."""
    return Raft.open(
        str(directory),
        id="n1",
        fsm=fsm,
        bootstrap={"n1": "n1.test:1"},
        transport=InmemTransport(InmemNetwork(), "n1.test:1"),
        config=config(SINGLE_SERVER_TIMEOUT, trailing_logs=0),
    )


def test_shutdown_during_fsm_restore_keeps_old_state(tmp_path):
    """The new snapshot is not on disk yet, so the server restarts with its old state."""
    reading, go_on = threading.Event(), threading.Event()

    class Slow(Recorder):
        def restore(self, source):
            reading.set()
            go_on.wait(WAIT_TIMEOUT)
            super().restore(source)

    with open_alone(tmp_path, Slow()) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.apply(b"old").result(WAIT_TIMEOUT)
        restored = raft.restore(*external_snapshot())
        assert reading.wait(WAIT_TIMEOUT)
        late = raft.apply(b"late")

        stopped = raft.shutdown()

        assert isinstance(restored.exception(WAIT_TIMEOUT), RaftShutdownError)
        assert isinstance(late.exception(WAIT_TIMEOUT), RaftShutdownError)
        go_on.set()
        stopped.result(WAIT_TIMEOUT)

    fsm = Recorder()
    with open_alone(tmp_path, fsm) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.apply(b"new").result(WAIT_TIMEOUT)
        assert fsm.applied == [b"old", b"new"]


@pytest.mark.quick
@pytest.mark.parametrize("slow_call", [1, 2, 0], ids=["before the load", "after the load", "after the end"])
def test_shutdown_during_a_restore_releases_each_capture_once(tmp_path, slow_call):
    captures, capturing, go_on = [], threading.Event(), threading.Event()

    class Capture(FSMSnapshot):
        releases = 0

        def persist(self, sink):
            sink.write(b"state")

        def release(self):
            self.releases += 1

    class Slow(Recorder):
        def snapshot(self):
            if len(captures) == slow_call > 0:
                capturing.set()
                go_on.wait(WAIT_TIMEOUT)
            captures.append(Capture())
            return captures[-1]

    with open_alone(tmp_path, Sessions(Slow())) as raft:
        # The restore closes this session, so it also captures the state that it has loaded.
        raft.apply_log(Log(extensions=extensions.open_session(60)), forward=True).result(WAIT_TIMEOUT)
        raft.backup(backup := io.BytesIO()).result(WAIT_TIMEOUT)
        restored = raft.restore(io.BytesIO(backup.getvalue()))
        assert capturing.wait(WAIT_TIMEOUT) if slow_call else not restored.exception(WAIT_TIMEOUT)
        stopped = raft.shutdown()
        assert isinstance(restored.exception(WAIT_TIMEOUT), RaftShutdownError) is bool(slow_call)
        go_on.set()
        stopped.result(WAIT_TIMEOUT)

    assert len(captures) > slow_call and {capture.releases for capture in captures} == {1}


@pytest.mark.quick
def test_rollback_repeats_the_configuration(tmp_path):
    class Router(Recorder, ConfigurationStore):
        members = None

        def store_configuration(self, index, configuration):
            self.members = index, configuration

        def restore(self, source):
            self.members = None
            if source.read() == b"unreadable":
                raise ValueError("not a backup of this class")

    with open_alone(tmp_path, Router()) as raft:
        before = raft.read(lambda fsm: fsm.members, WAIT_TIMEOUT).result()
        error = raft.restore(*external_snapshot(b"unreadable")).exception(WAIT_TIMEOUT)

        assert isinstance(error, SnapshotFailedError)
        assert before and raft.read(lambda fsm: fsm.members, WAIT_TIMEOUT).result() == before


def test_restore_into_discarding_snapshot_store_is_rejected():
    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_snapshots=DiscardSnapshotStore
    ) as alone:
        alone.start().write(2)

        with pytest.raises(StorageError, match=r"did not retain the snapshot\. Nothing was changed"):
            alone.leader().raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

        alone.write(1)
        alone.check_nothing_lost()


# -- slow restores and lost leadership --


def test_restored_snapshot_is_flushed_on_snapshot_thread(alone):
    """Flushing on the main thread would delay heartbeats, and the cluster would elect another leader."""
    alone.write(1)
    leader = alone.leader()

    leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    assert leader.snapshots.flushed_on.endswith("-snap")


@pytest.mark.quick
def test_abandoned_blocked_reader_does_not_hang_later_calls(alone, stuck):
    alone.write(1)
    raft = alone.leader().raft
    early = raft.restore(external_snapshot()[0], stuck, timeout=EXPIRING_TIMEOUT)
    assert stuck.reading.wait(WAIT_TIMEOUT)
    queued = [raft.restore(*external_snapshot()), raft.snapshot()]
    assert isinstance(early.exception(WAIT_TIMEOUT), EnqueueTimeoutError)

    for future in (*queued, raft.restore(*external_snapshot()), raft.snapshot()):
        with pytest.raises(EnqueueTimeoutError, match="restore call is still blocked"):
            future.result(WAIT_TIMEOUT)

    stuck.unblock.set()
    eventually(
        lambda: raft.restore(*external_snapshot()).exception(WAIT_TIMEOUT) is None, "restore works again"
    )


class Endless(io.RawIOBase):
    """A reader that returns data forever."""

    def read(self, size=-1):
        return b"x"


def test_endless_reader_is_abandoned_after_timeout_or_shutdown(alone):
    raft = alone.leader().raft
    meta = replace(external_snapshot()[0], size=10**12)

    assert isinstance(
        raft.restore(meta, Endless(), timeout=0.05).exception(WAIT_TIMEOUT), EnqueueTimeoutError
    )

    eventually(
        lambda: raft.restore(*external_snapshot()).exception(WAIT_TIMEOUT) is None, "restore works again"
    )
    restored = raft.restore(meta, Endless())
    eventually(lambda: raft._node.snapshotter.is_in_user_code, "the snapshot is being written")
    raft.shutdown().result(WAIT_TIMEOUT)
    assert isinstance(restored.exception(WAIT_TIMEOUT), RaftShutdownError)


def test_reader_longer_than_its_metadata_is_not_read_to_the_end(alone):
    with pytest.raises(SnapshotFailedError, match="has more than 12 bytes but its metadata says 12"):
        alone.leader().raft.restore(replace(external_snapshot()[0], size=12), Endless()).result(WAIT_TIMEOUT)


def test_reader_raising_system_exit_fails_only_the_restore(alone):
    class Exiting(io.BytesIO):
        def read(self, size=-1):
            raise SystemExit

    with pytest.raises(SnapshotFailedError, match="SystemExit"):
        alone.leader().raft.restore(external_snapshot()[0], Exiting()).result(WAIT_TIMEOUT)
    alone.write(1)


def test_snapshot_requested_during_restore_completes(alone):
    alone.write(1)
    leader, futures = alone.leader(), []
    leader.snapshots.on_flush = lambda: futures.append(leader.raft.snapshot())

    leader.raft.restore(*external_snapshot()).result(WAIT_TIMEOUT)

    error = futures[0].exception(WAIT_TIMEOUT)
    assert error is None or isinstance(error, NothingNewToSnapshotError)


def test_restore_fails_if_leader_is_partitioned_while_reading(cluster, stuck):
    leader = cluster.leader()
    restored = leader.raft.restore(external_snapshot()[0], stuck)
    assert stuck.reading.wait(WAIT_TIMEOUT)

    cluster.network.partition([leader.address])

    with pytest.raises(NotLeaderError):
        restored.result(WAIT_TIMEOUT)
