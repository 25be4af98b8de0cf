"""Tests for an in-memory state whose snapshots, transfers, restores and replays take long."""

import io
import pickle
import threading
from contextlib import closing, suppress

import pytest

from pyraft import BatchingFSM, FSMSnapshot, RaftError, RaftShutdownError
from pyraft.core.apply.stoppable import stoppable
from pyraft.snapshots import InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, config, eventually

GRACE = 3.0


class Streamed(FSMSnapshot):
    def __init__(self, write):
        self._write = write

    def persist(self, sink):
        self._write(sink)


def started(fsm=Recorder, **settings):
    cluster = Cluster(["n1"], settings=config(**settings), fsm=fsm, make_snapshots=InmemSnapshotStore)
    cluster.start().write(10)
    return cluster


def snapshot_with(member, write):
    member.fsm.snapshot = lambda: Streamed(write)
    return member.raft.snapshot()


def repeat_until_interrupted(call, entered):
    entered.set()
    with suppress(RaftShutdownError):
        eventually(lambda: call() is None, "the shutdown interrupts the call")


@pytest.mark.parametrize("trailing", [0, 2])
def test_leader_keeps_the_log_during_a_transfer_and_compacts_it_afterward(trailing):
    with started(trailing_logs=trailing) as cluster:
        leader, new, transfers, released = cluster.leader(), cluster.join("n2"), [], threading.Event()
        create = new.snapshots.create

        def create_slowly(*arguments):
            transfers.append(arguments)
            released.wait(WAIT_TIMEOUT)
            return create(*arguments)

        new.snapshots.create = create_slowly
        sent = leader.raft.snapshot().result(WAIT_TIMEOUT).index
        leader.raft.add_nonvoter("n2", new.address).result(WAIT_TIMEOUT)
        eventually(lambda: transfers, "the transfer begins")
        cluster.write(10)
        index = leader.raft.snapshot().result(WAIT_TIMEOUT).index
        cluster.write(2)
        first_kept = leader.store.first_index()
        released.set()

        eventually(lambda: new.fsm.applied == cluster.acknowledged, "n2 catches up")
        assert len(transfers) == 1
        assert first_kept <= sent + 1
        eventually(lambda: leader.store.first_index() > index, "the leader compacts its log")


def test_shutdown_discards_a_long_snapshot_that_ignores_the_interruption():
    with started(shutdown_grace=3600) as cluster:
        member, entered = cluster.leader(), threading.Event()
        taken = snapshot_with(
            member, lambda sink: repeat_until_interrupted(lambda: sink.write(b"x"), entered)
        )
        assert entered.wait(WAIT_TIMEOUT)

        member.raft.shutdown(GRACE).result(WAIT_TIMEOUT)

        assert isinstance(taken.exception(WAIT_TIMEOUT), RaftShutdownError)
        assert not member.snapshots.list()
        cluster.start().check_nothing_lost()


def test_short_snapshot_finishes_during_shutdown():
    with started(shutdown_grace=0.005) as cluster:
        member, entered = cluster.leader(), threading.Event()

        def write(sink):
            entered.set()
            eventually(lambda: member.raft._node.context.fsm.status.stopping, "the shutdown begins")
            sink.write(b"x")

        snapshot_with(member, write)
        assert entered.wait(WAIT_TIMEOUT)
        member.raft.shutdown(3600).result(WAIT_TIMEOUT)
        assert member.snapshots.list()


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["leader", "backup", "rollback"])
def test_shutdown_ends_a_long_restore_that_ignores_the_interruption(origin):
    with started(trailing_logs=0) as cluster:
        leader, entered, backup = cluster.leader(), threading.Event(), io.BytesIO()
        leader.raft.backup(backup).result(WAIT_TIMEOUT)
        member = cluster.join("n2") if origin == "leader" else leader
        errors = [ValueError("unreadable")] if origin == "rollback" else []

        def restore(source):
            if errors:
                raise errors.pop()
            repeat_until_interrupted(lambda: source.read(1), entered)

        member.fsm.restore = restore
        if origin == "leader":
            leader.raft.add_nonvoter("n2", member.address).result(WAIT_TIMEOUT)
        else:
            leader.raft.restore(io.BytesIO(backup.getvalue()))
        assert entered.wait(WAIT_TIMEOUT)
        applied, read = member.raft.applied_index, member.raft.read(lambda fsm: fsm.applied)

        member.raft.shutdown(GRACE).result(WAIT_TIMEOUT)

        assert isinstance(read.exception(WAIT_TIMEOUT), RaftError)
        assert (member.raft.applied_index, member.raft.failure) == (applied, None)
        cluster.start().check_nothing_lost()


def test_source_of_a_restore_keeps_the_methods_of_a_file(tmp_path):
    (tmp_path / "state").write_bytes(b"a\nb\n")
    with (tmp_path / "state").open("rb") as file, stoppable(file, lambda: False) as source:
        assert (list(source), source.tell(), source.fileno()) == ([b"a\n", b"b\n"], 4, file.fileno())
        assert (source.seekable(), source.seek(1), source.readinto(bytearray(2))) == (True, 1, 2)
        assert source.peek(1) == source.read() == b"\n"


@pytest.mark.parametrize(
    "read", [list, next, pickle.load, lambda s: s.readinto(bytearray(1)), lambda s: list(io.TextIOWrapper(s))]
)
def test_each_way_of_reading_is_interrupted(read):
    with pytest.raises(RaftShutdownError):
        read(stoppable(io.BufferedReader(io.BytesIO(pickle.dumps(1))), lambda: True))


@pytest.mark.parametrize("fails", [False, True])
def test_cancel_after_close_discards_only_a_failed_snapshot(fails):
    def write(sink):
        with suppress(ValueError), closing(sink):
            sink.write(b"x")
            if fails:
                raise ValueError
        sink.cancel()

    with started() as cluster:
        member = cluster.leader()
        error = snapshot_with(member, write).exception(WAIT_TIMEOUT)
        assert (error is not None) == (not member.snapshots.list()) == fails


def test_replay_passes_batches_of_at_most_max_append_entries():
    sizes = []

    class Batching(Recorder, BatchingFSM):
        def apply_batch(self, logs):
            sizes.append(len(logs))
            return [self.apply(log) for log in logs]

    with started(Batching, max_append_entries=3) as cluster:
        cluster.stop("n1")
        cluster.start().check_nothing_lost()
    assert max(sizes) == 3


def test_persist_that_writes_nothing_is_logged_with_its_place(monkeypatch, caplog):
    monkeypatch.setattr("pyraft.core.monitors.progress._INTERVAL", 0.002)

    def wait_for_warning(sink):
        eventually(lambda: "persist has written nothing" in caplog.text, "the stall is logged")
        sink.write(b"x")

    with started() as cluster:
        snapshot_with(cluster.leader(), wait_for_warning).result(WAIT_TIMEOUT)
    assert "in wait_for_warning" in caplog.text
