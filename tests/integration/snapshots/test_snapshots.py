"""Tests for taking snapshots, compacting the log, sending snapshots and starting from them."""

import dataclasses
import io
import itertools
import pickle
import sys
import threading
from array import array
from contextlib import closing, suppress

import pytest

from pyraft import (
    FSM,
    Configuration,
    CorruptStoreError,
    FSMFailedError,
    FSMSnapshot,
    Raft,
    RaftError,
    RaftShutdownError,
    SnapshotFailedError,
    StorageError,
    recover_cluster,
)
from pyraft.core.rules.election import HardState
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.runtime.limits import Limits
from pyraft.runtime.threads import Runtime
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore, SnapshotMeta
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder, config, eventually
from tests.support.state_machines import EmptySnapshot, RaisingSnapshotFSM

pytestmark = pytest.mark.quick

SMALL = {"snapshot_threshold": 20, "snapshot_interval": 0.02, "trailing_logs": 5}


def cluster_with(ids=("n1", "n2", "n3"), fsm=Recorder, timeout=2.0, **settings):
    """Return a cluster whose ``timeout`` is long by default, so that a busy machine causes no leader change."""
    settings["timeout"] = timeout
    return Cluster(ids, settings=config(**settings), fsm=fsm, make_snapshots=InmemSnapshotStore)


def alone(fsm=Recorder, **settings):
    return cluster_with(["n1"], fsm, timeout=0.05, **settings)


def test_snapshot_contains_state_and_metadata():
    with alone() as cluster:
        cluster.start().write(3)
        raft = cluster.leader().raft

        future = raft.snapshot()

        assert future.result(WAIT_TIMEOUT).index == raft.applied_index
        assert future.meta.configuration.find("n1") is not None
        with future.open() as reader:
            assert reader.read() == b"\n".join(cluster.acknowledged)
        assert raft.status().snapshot_index == future.meta.index


class LastSize(FSM):
    def __init__(self):
        self.size = 0

    def apply(self, log):
        self.size = len(log.data)

    def snapshot(self):
        return b"%d" % self.size

    def restore(self, source):
        self.size = int(source.read())


@pytest.mark.parametrize("snapshot_bytes", [100_000, 10**9])
def test_trailing_bytes_holds_across_restarts_on_lmdb(tmp_path, snapshot_bytes):
    """No run alone writes ``trailing_bytes``, so each must count the entries that earlier runs have retained."""
    settings = config(SINGLE_SERVER_TIMEOUT, trailing_bytes=1_000_000, snapshot_bytes=snapshot_bytes)
    for run in range(1, 8):
        parts = {"transport": InmemTransport(InmemNetwork(), "n1"), "config": settings}
        with Raft.open(tmp_path, id="n1", fsm=LastSize(), bootstrap={"n1": "n1"}, **parts) as raft:
            for _ in range(3):
                raft.apply(bytes(100_000), WAIT_TIMEOUT, forward=True).result()
            raft.snapshot().result(WAIT_TIMEOUT)
            raft.barrier().result(WAIT_TIMEOUT)  # The compaction precedes this entry.
        with closing(LMDBStore(tmp_path)) as store:
            kept = [store.get_log(index) for index in range(store.first_index(), store.last_index() + 1)]

        assert min(3 * run, 10) <= sum(len(log.data) == 100_000 for log in kept) <= 12


def test_automatic_snapshots_compact_log_and_keep_trailing_entries():
    with cluster_with(**SMALL) as cluster:
        cluster.start().write(60)

        for member in cluster.members.values():
            eventually(lambda m=member: m.raft.status().snapshot_index >= 40, f"{member.id} took a snapshot")
            eventually(lambda m=member: m.store.first_index() > 20, f"{member.id} compacted its log")
            status = member.raft.status()
            assert status.last_index - member.store.first_index() + 1 >= 5
        cluster.check_nothing_lost()


@pytest.mark.parametrize("trailing", [0, 1, 5])
def test_server_restarts_from_snapshot_and_later_entries(trailing):
    with alone(trailing_logs=trailing) as cluster:
        cluster.start().write(10)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        cluster.write(3)
        cluster.stop("n1")

        raft = cluster.start().members["n1"].raft

        assert raft.status().snapshot_index == 12
        cluster.check_nothing_lost()


def test_restart_applies_committed_entries_without_leader():
    with cluster_with() as cluster:
        cluster.start().write(30)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == 30, "all writes are applied")
        cluster.stop(*cluster.members)

        one = cluster.members["n1"]
        cluster.start("n1")

        eventually(lambda: len(one.fsm.applied) >= 29, "n1 applies the entries known to be committed")
        assert one.raft.leader_id is None


def test_follower_behind_compacted_log_receives_snapshot():
    with cluster_with(**SMALL) as cluster:
        cluster.start().write(3)
        away = cluster.followers(cluster.leader())[0].id
        cluster.stop(away)
        others = [id for id in cluster.members if id != away]
        cluster.write(60, among=others)
        # Restart the others so that the old entries are not in their caches either.
        for id in others:
            eventually(lambda id=id: cluster.members[id].store.first_index() > 20, "the log is compacted")
        cluster.stop(*others)
        cluster.start(*others)

        cluster.start(away)

        cluster.check_nothing_lost()
        assert cluster.members[away].raft.status().snapshot_index > 3


def test_new_voter_catches_up_from_snapshot():
    with cluster_with(**SMALL) as cluster:
        cluster.start().write(60)
        leader = cluster.leader()
        eventually(lambda: leader.store.first_index() > 20, "the log is compacted")
        cluster.stop(*cluster.members)
        cluster.start().settle()
        new = cluster.join("n4")

        cluster.leader().raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        cluster.check_nothing_lost()


def test_large_snapshot_is_sent_over_grpc_and_survives_restart(tmp_path):
    with Cluster(root=tmp_path, settings=config(2.0, **SMALL), over_grpc=True) as cluster:
        cluster.start()
        cluster.write(60, size=100_000)
        leader = cluster.leader()
        eventually(lambda: leader.raft.status().first_index > 20, "the log is compacted")
        new = cluster.join("n4")
        cluster.change(lambda raft: raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT))
        cluster.stop(*cluster.members)

        cluster.start()

        cluster.check_nothing_lost()


# -- failures --


class Writing(FSMSnapshot):
    def persist(self, sink):
        sink.write(b"half")
        raise OSError("the state went away")


class Closing(FSMSnapshot):
    """A snapshot that closes its sink as if it were a file."""

    def persist(self, sink):
        with closing(sink):
            sink.write(b"half")
            raise OSError("the state went away")


class Exiting(FSMSnapshot):
    def persist(self, sink):
        sys.exit("no more")


@pytest.mark.parametrize(
    ("state", "error", "text"),
    [
        (EmptySnapshot, SnapshotFailedError, "wrote nothing"),
        (Writing, SnapshotFailedError, "the state went away"),
        (Closing, SnapshotFailedError, "the state went away"),
        (Exiting, SnapshotFailedError, "no more"),
        (sys.exit, SnapshotFailedError, "SystemExit"),
        (lambda: "text", SnapshotFailedError, "must return bytes or an FSMSnapshot, got str"),
    ],
)
def test_failed_fsm_snapshot_leaves_no_snapshot_and_server_continues(state, error, text):
    class Odd(Recorder):
        def snapshot(self):
            return state()

    with alone(Odd) as cluster:
        cluster.start().write(2)
        raft = cluster.leader().raft

        with pytest.raises(error, match=text):
            raft.snapshot().result(WAIT_TIMEOUT)

        cluster.write(2)
        assert raft.status().snapshot_index == 0
        assert cluster.members["n1"].snapshots.list() == []


@pytest.mark.parametrize("error", [OSError, StorageError, RuntimeError])
@pytest.mark.parametrize("lost", [b"middle", b"end", b""], ids=["middle", "end", "flush"])
def test_failed_write_to_a_custom_sink_fails_the_snapshot_although_persist_ignores_it(lost, error):
    class ForgetfulStore(InmemSnapshotStore):
        """A store whose sinks can still be written and closed after a failed write."""

        def create(self, *args):
            sink = super().create(*args)
            write = sink.write

            def write_or_fail(data):
                if data == lost:
                    raise error("the upload failed")
                return write(data)

            sink.write, sink.flush = write_or_fail, lambda: write_or_fail(b"")
            return sink

    class Careless(FSMSnapshot):
        def persist(self, sink):
            for part in b"start", b"middle", b"end":
                with suppress(error):
                    sink.write(part)
                    sink.flush()
            sink.close()

    class CarelessFSM(Recorder):
        def snapshot(self):
            return Careless()

    settings = config(SINGLE_SERVER_TIMEOUT, trailing_logs=0)
    with Cluster(["n1"], settings=settings, fsm=CarelessFSM, make_snapshots=ForgetfulStore) as cluster:
        cluster.start().write(2)
        leader = cluster.leader()

        with pytest.raises(RaftError, match="the upload failed"):
            leader.raft.snapshot().result(WAIT_TIMEOUT)

        assert leader.snapshots.list() == []
        assert leader.store.first_index() == 1


def test_sink_accepts_any_buffer_type():
    numbers = array("i", range(1000))

    class Numbers(FSMSnapshot):
        def persist(self, sink):
            assert sink.write(memoryview(numbers)) == 4000
            assert sink.write(pickle.PickleBuffer(b"123")) == 3
            sink.close()

    class Counted(Recorder):
        def snapshot(self):
            return Numbers()

    with alone(Counted) as cluster:
        cluster.start().write(1)

        taken = cluster.leader().raft.snapshot()

        assert taken.result(WAIT_TIMEOUT).size == 4003
        assert taken.open().read() == numbers.tobytes() + b"123"


def test_server_continues_when_fsm_snapshot_raises():
    with alone(RaisingSnapshotFSM, snapshot_threshold=1, snapshot_interval=0.01) as cluster:
        cluster.start().write(20)

        with pytest.raises(SnapshotFailedError, match="not today"):
            cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)

        cluster.write(1)


class UnrestorableFSM(Recorder):
    """An FSM that cannot restore its own snapshots."""

    def restore(self, source):
        raise ValueError("what is this?")


def test_server_does_not_start_if_fsm_restore_fails():
    with alone() as cluster:
        cluster.start().write(2)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        cluster.stop("n1")
        cluster._make_fsm = UnrestorableFSM

        with pytest.raises(FSMFailedError, match=r"what is this\?.*no data was lost\. Fix the FSM"):
            cluster.start()


class OutdatedFSM(Recorder):
    """An FSM that cannot restore a snapshot containing the second command."""

    def restore(self, source):
        state = source.read()
        if b"two" in state:
            raise KeyError("colour")
        super().restore(io.BytesIO(state))


@pytest.mark.parametrize("trailing", [0, 100])
def test_snapshot_rejected_by_fsm_is_skipped_only_if_log_covers_it(tmp_path, trailing):
    settings = config(SINGLE_SERVER_TIMEOUT, trailing_logs=trailing)
    with open_alone(tmp_path, config=settings) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        for command in (b"one", b"two"):
            raft.apply(command).result(WAIT_TIMEOUT)
            raft.snapshot().result(WAIT_TIMEOUT)

    if not trailing:
        with pytest.raises(FSMFailedError, match=r"colour.*no data was lost\. Fix the FSM"):
            open_alone(tmp_path, config=settings, fsm=OutdatedFSM())
        return
    fsm = OutdatedFSM()
    with open_alone(tmp_path, config=settings, fsm=fsm) as raft:
        raft.read_index().result(WAIT_TIMEOUT)
        assert fsm.applied == [b"one", b"two"]


def test_follower_stops_if_fsm_cannot_restore_received_snapshot():
    with cluster_with(**SMALL) as cluster:
        cluster.start().write(60)
        leader = cluster.leader()
        eventually(lambda: leader.store.first_index() > 20, "the log is compacted")
        cluster.stop(*cluster.members)
        cluster.start().settle()
        cluster._make_fsm = UnrestorableFSM
        new = cluster.join("n4")

        cluster.leader().raft.add_nonvoter("n4", new.address).result(WAIT_TIMEOUT)

        assert new.raft.wait_stopped(WAIT_TIMEOUT)
        assert isinstance(new.raft.failure, FSMFailedError)
        assert "what is this?" in str(new.raft.failure)


class CorruptibleStore(InmemSnapshotStore):
    """A snapshot store whose snapshots can be made unreadable."""

    damaged = False

    def open(self, id):
        if self.damaged:
            raise CorruptStoreError(f"the snapshot {id} is damaged")
        return super().open(id)


def test_leader_replaces_corrupt_snapshot_for_follower_that_needs_it():
    with Cluster(settings=config(2.0, trailing_logs=2), make_snapshots=CorruptibleStore) as cluster:
        cluster.start().write(10)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == 10, "applied")
            member.raft.snapshot().result(WAIT_TIMEOUT)
        cluster.stop(*cluster.members)
        cluster.start()
        leader = cluster.leader()
        leader.snapshots.damaged = True
        original = leader.snapshots.create

        def create(*args):
            leader.snapshots.damaged = False  # the new snapshot is intact
            return original(*args)

        leader.snapshots.create = create
        cluster.write(3)
        new = cluster.join("n4")

        leader.raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        cluster.check_nothing_lost()


@pytest.fixture
def tiny_log_cache(monkeypatch):
    """Shrink the log cache to one entry, as if much more had been written."""
    monkeypatch.setattr(Runtime, "limits", Limits(recent_entries=1, chunk_entries=1))


def test_leader_replaces_corrupt_snapshot_without_new_entries(tiny_log_cache):
    with Cluster(settings=config(2.0, trailing_logs=0), make_snapshots=CorruptibleStore) as cluster:
        cluster.start().write(10)
        leader = cluster.leader()
        damaged = leader.raft.snapshot().result(WAIT_TIMEOUT).id
        eventually(lambda: leader.store.last_index() == 0, "the log is compacted")
        original = leader.snapshots.open

        def open(id):
            leader.snapshots.damaged = id == damaged
            return original(id)

        leader.snapshots.open = open
        new = cluster.join("n4")

        leader.raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        cluster.check_nothing_lost()


def corrupt(directory, id, file="state.bin"):
    """Corrupt one file of the snapshot ``id``."""
    (directory / "snapshots" / id / file).write_bytes(b"damaged")


def test_older_snapshot_is_not_sent_if_log_is_compacted_past_it(tmp_path, tiny_log_cache):
    numbers = itertools.count()
    with Cluster(
        settings=config(2.0, trailing_logs=2),
        make_snapshots=lambda: FileSnapshotStore(tmp_path / str(next(numbers)), retain=2),
    ) as cluster:
        cluster.start().write(10)
        leader = cluster.leader()
        behind, other = cluster.followers(leader)
        leader.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: behind.raft.last_index == leader.raft.last_index, "the follower has caught up")
        cluster.stop(behind.id)
        cluster.write(20, among=[leader.id, other.id])
        newest = leader.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: leader.store.first_index() > 20, "the log is compacted")
        [directory] = [path.parents[1] for path in tmp_path.glob(f"*/snapshots/{newest.id}")]
        corrupt(directory, newest.id)

        cluster.start(behind.id)

        cluster.check_nothing_lost()


def test_server_does_not_fall_back_when_newest_snapshot_is_unlisted(tmp_path):
    with Cluster(
        ["n1"],
        settings=config(SINGLE_SERVER_TIMEOUT, trailing_logs=0),
        make_snapshots=lambda: FileSnapshotStore(tmp_path, retain=2),
    ) as cluster:
        cluster.start()
        for _ in range(2):
            cluster.write(3)
            newest = cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: cluster.members["n1"].store.last_index() == 0, "the log is compacted")
        cluster.stop("n1")
        corrupt(tmp_path, newest.id, "meta.json")

        with pytest.raises(
            CorruptStoreError, match="was committed, so a snapshot or part of the log is lost"
        ):
            cluster.start()


def received(snapshots, index):
    """Store a snapshot at ``index`` as if a leader had sent it, and return its ID."""
    sink = snapshots.create(1, index, 1, Configuration.of_voters({"n1": "n1.test:1"}), 1, None)
    sink.write(b"state up to %d" % index)
    sink.close()
    return sink.id


@pytest.mark.parametrize("how", ["start", "recover"])
def test_server_without_log_does_not_fall_back_from_corrupt_snapshot(tmp_path, how):
    snapshots, store = FileSnapshotStore(tmp_path, retain=2), InmemStore()
    store.set(HARD_STATE_KEY, encode_hard_state(HardState(1)))
    received(snapshots, 50)
    corrupt(tmp_path, received(snapshots, 100))
    settings = dataclasses.replace(config(), local_id="n1")
    transport = InmemTransport(InmemNetwork(), "n1.test:1")

    with pytest.raises(CorruptStoreError, match="usable snapshot and log end at entry 50"):
        if how == "start":
            Raft(settings, Recorder(), store, store, snapshots, transport)
        else:
            configuration = Configuration.of_voters({"n1": "n1.test:1"})
            recover_cluster(settings, Recorder(), store, store, snapshots, transport, configuration)


class SupersedingStore(InmemSnapshotStore):
    """A snapshot store that receives a newer snapshot from a leader while its first one is being written."""

    def create(self, version, index, *rest):
        sink = super().create(version, index, *rest)
        if not self.list():
            newer = super().create(version, index + 1, *rest)
            newer.write(b"newer")
            newer.close()
        return sink


def test_snapshots_continue_after_one_is_superseded_while_written():
    settings = config(SINGLE_SERVER_TIMEOUT, snapshot_threshold=10, snapshot_interval=0.01)
    with Cluster(["n1"], settings=settings, make_snapshots=SupersedingStore) as cluster:
        cluster.start().write(10)
        member = cluster.members["n1"]
        eventually(lambda: member.snapshots.list(), "the first snapshot is superseded")

        cluster.write(30)

        eventually(lambda: member.raft.status().snapshot_index >= 20, "another snapshot is taken")


def test_full_disk_fails_snapshot_but_not_server():
    class Full(InmemSnapshotStore):
        def create(self, *args):
            raise OSError(28, "No space left on device")

    with Cluster(["n1"], settings=config(0.05), make_snapshots=Full) as cluster:
        cluster.start().write(2)

        error = cluster.leader().raft.snapshot().exception(WAIT_TIMEOUT)

        assert "No space left on device" in str(error)
        cluster.write(1)


@pytest.mark.parametrize("error", [StorageError("too many open files"), OSError("too many open files")])
def test_snapshot_fails_if_store_cannot_list_it(error):
    class Unlisted(InmemSnapshotStore):
        fails = False

        def list(self):
            if self.fails:
                raise error
            return super().list()

    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_snapshots=Unlisted) as cluster:
        cluster.start().write(2)
        leader = cluster.leader()
        leader.snapshots.fails = True

        with pytest.raises(StorageError, match="too many open files"):
            leader.raft.snapshot().result(WAIT_TIMEOUT)

        leader.snapshots.fails = False
        assert leader.raft.snapshot().result(WAIT_TIMEOUT).index >= 3


class SlowlyWritten(Recorder):
    """An FSM whose snapshots are written only once ``go_on`` is set."""

    def __init__(self):
        super().__init__()
        self.writing, self.go_on = threading.Event(), threading.Event()

    def snapshot(self):
        fsm, state = self, super().snapshot()

        class Writing(FSMSnapshot):
            def persist(self, sink):
                fsm.writing.set()
                fsm.go_on.wait(WAIT_TIMEOUT)
                sink.write(state)

        return Writing()


def test_snapshot_requested_during_another_includes_all_acknowledged_writes():
    with alone(SlowlyWritten) as cluster:
        cluster.start().write(1)
        leader = cluster.leader()
        first = leader.raft.snapshot()
        assert leader.fsm.writing.wait(WAIT_TIMEOUT)
        written = leader.raft.apply(b"meanwhile")
        written.result(WAIT_TIMEOUT)

        second = leader.raft.snapshot()
        leader.fsm.go_on.set()

        assert first.result(WAIT_TIMEOUT).index < written.index
        assert second.result(WAIT_TIMEOUT).index >= written.index


def test_restore_waits_for_snapshot_in_progress():
    with alone(SlowlyWritten) as cluster:
        cluster.start().write(1)
        leader = cluster.leader()
        taken = leader.raft.snapshot()
        assert leader.fsm.writing.wait(WAIT_TIMEOUT)

        meta = SnapshotMeta("backup", 0, 0, Configuration(), 0, size=6)
        restored = leader.raft.restore(meta, io.BytesIO(b"backup"))
        leader.fsm.go_on.set()

        taken.result(WAIT_TIMEOUT)
        restored.result(WAIT_TIMEOUT)
        assert leader.fsm.applied == [b"backup"]


def test_fsm_snapshot_captured_during_shutdown_is_released():
    capturing, go_on, released = threading.Event(), threading.Event(), threading.Event()

    class Held(FSMSnapshot):
        def persist(self, sink):
            sink.write(b"state")

        def release(self):
            released.set()

    class Slow(Recorder):
        def snapshot(self):
            capturing.set()
            go_on.wait(WAIT_TIMEOUT)
            return Held()

    with alone(Slow) as cluster:
        cluster.start().write(1)
        raft = cluster.leader().raft
        asked = raft.snapshot()
        assert capturing.wait(WAIT_TIMEOUT)

        stopped = raft.shutdown()
        assert isinstance(asked.exception(WAIT_TIMEOUT), RaftShutdownError)
        go_on.set()

        stopped.result(WAIT_TIMEOUT)
        assert released.is_set()


def test_failed_compaction_stops_server_and_resolves_snapshot_future():
    with alone(trailing_logs=0) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()

        def fails(first, last):
            raise OSError("the disk is on fire")

        leader.store.delete_range = fails
        future = leader.raft.snapshot()

        assert future.result(WAIT_TIMEOUT).index > 3  # the snapshot is already durable
        assert leader.raft.wait_stopped(WAIT_TIMEOUT)
        assert isinstance(leader.raft.failure, StorageError)


def test_configuration_survives_in_snapshot_after_compaction():
    with cluster_with(trailing_logs=0) as cluster:
        cluster.start()
        raft = cluster.leader().raft
        raft.add_nonvoter("n9", cluster.join("n9").address).result(WAIT_TIMEOUT)
        index = raft.get_configuration().index
        cluster.write(3)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == 3, "applied")
            member.raft.snapshot().result(WAIT_TIMEOUT)
            eventually(lambda m=member: m.store.last_index() == 0, "nothing is left in the log")
        cluster.stop(*cluster.members)

        cluster.start()

        configuration = cluster.leader().raft.get_configuration()
        assert configuration.configuration.find("n9") is not None
        assert configuration.index == index >= 3
        cluster.check_nothing_lost()


def test_opened_snapshot_is_a_stream():
    with alone() as cluster:
        cluster.start().write(1)
        future = cluster.leader().raft.snapshot()
        future.result(WAIT_TIMEOUT)

        assert isinstance(future.open(), io.IOBase)


def open_alone(directory, **options):
    """Open a single-server cluster with ``Raft.open``."""
    address = "n1.test:1"
    return Raft.open(
        str(directory),
        id="n1",
        bootstrap={"n1": address},
        transport=InmemTransport(InmemNetwork(), address),
        **{"fsm": Recorder(), "config": config(SINGLE_SERVER_TIMEOUT, trailing_logs=1), **options},
    )


def take_snapshots(raft, count):
    """Write a command and take a snapshot ``count`` times. Return the snapshot IDs, oldest first."""
    raft.wait_for_leader(WAIT_TIMEOUT)
    taken = []
    for _ in range(count):
        raft.apply(b"x").result(WAIT_TIMEOUT)
        taken.append(raft.snapshot().result(WAIT_TIMEOUT).id)
    return taken


@pytest.mark.parametrize(("options", "kept"), [({}, 2), ({"retain": 1}, 1), ({"retain": 3}, 3)])
def test_open_retains_configured_number_of_snapshots(tmp_path, options, kept):
    with open_alone(tmp_path, **options) as raft:
        taken = take_snapshots(raft, 4)

    assert sorted(path.name for path in (tmp_path / "snapshots").iterdir()) == sorted(taken[-kept:])


def test_open_with_custom_snapshot_store_creates_no_default_store(tmp_path):
    snapshots = FileSnapshotStore(tmp_path / "elsewhere", retain=5)
    with open_alone(tmp_path / "n1", snapshot_store=snapshots) as raft:
        taken = take_snapshots(raft, 3)
    assert [meta.id for meta in snapshots.list()] == taken[::-1]
    assert not (tmp_path / "n1" / "snapshots").exists()

    with open_alone(tmp_path / "n1", snapshot_store=snapshots) as raft:  # restarts from the custom store
        assert raft.status().snapshot_index == snapshots.list()[0].index
        raft.wait_for_leader(WAIT_TIMEOUT)
        assert raft.apply(b"x").result(WAIT_TIMEOUT) == 4

    with pytest.raises(CorruptStoreError, match="the entries in between are lost"):
        open_alone(tmp_path / "n1", snapshot_store=InmemSnapshotStore())


def test_snapshot_can_be_opened_after_duplicate_replaces_it(tmp_path):
    """A leader resends after a lost response. With ``retain=1``, the first copy is gone before the FSM opens
    it.
    """
    snapshots = FileSnapshotStore(tmp_path, retain=1)
    with Cluster(["n1"], settings=config(0.05), make_snapshots=lambda: snapshots) as cluster:
        cluster.start().write(3)
        taken = cluster.leader().raft.snapshot()
        meta = taken.result(WAIT_TIMEOUT)
        with taken.open() as reader:
            state = reader.read()
        transport = InmemTransport(InmemNetwork(), "n1:1")
        with snapshots.create(1, meta.index, meta.term, meta.configuration, 1, transport) as sink:
            sink.write(state)
        assert [kept.id for kept in snapshots.list()] == [sink.id] != [meta.id]

        with taken.open() as reader:
            assert reader.read() == state
        with snapshots.create(1, meta.index + 1, meta.term, meta.configuration, 1, transport) as sink:
            sink.write(b"later")
        with pytest.raises(RaftError, match="may have been replaced by a newer one"):
            taken.open()


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (RuntimeError("the bucket does not respond"), False),
        (TimeoutError("timed out"), False),
        (FileNotFoundError(2, "No such file"), True),
        (CorruptStoreError("wrong checksum"), True),
    ],
)
def test_start_reports_lost_data_only_if_the_store_does(tmp_path, error, is_lost):
    class Failing(FileSnapshotStore):
        def open(self, id):
            raise error

    with open_alone(tmp_path / "n1", snapshot_store=FileSnapshotStore(tmp_path / "bucket")) as raft:
        take_snapshots(raft, 3)

    with pytest.raises(StorageError) as raised:
        open_alone(tmp_path / "n1", snapshot_store=Failing(tmp_path / "bucket"))
    assert isinstance(raised.value, CorruptStoreError) == is_lost
    assert str(error) in str(raised.value) or is_lost
