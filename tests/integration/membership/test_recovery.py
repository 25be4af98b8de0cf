"""Tests for ``recover_cluster`` after permanent quorum loss, and for the files that list the survivors."""

import dataclasses
import json
import time
from contextlib import closing, nullcontext

import pytest

from pyraft import (
    BatchingFSM,
    Config,
    ConfigError,
    Configuration,
    ConfigurationStore,
    CorruptStoreError,
    FSMFailedError,
    FSMSnapshot,
    Raft,
    Server,
    SnapshotFailedError,
    StorageError,
    Suffrage,
    bootstrap_cluster,
    read_config_json,
    read_peers_json,
    recover_cluster,
)
from pyraft.configuration import encode_configuration
from pyraft.core.rules.election import CatchUpTarget, HardState, LogPosition
from pyraft.core.snapshot.startup import check_reaches
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state, load_hard_state
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.recovery import recover_members
from pyraft.snapshots import DiscardSnapshotStore, FileSnapshotStore, InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, config, eventually
from tests.support.state_machines import EmptySnapshot, RaisingSnapshotFSM


def recover_without_fsm(member, configuration):
    """Recover ``member`` from its stores alone, as ``pyraft recover`` does."""
    recover_members(member.id, member.store, member.store, member.snapshots, configuration)


def recover(member, configuration, fsm=None):
    """Run ``recover_cluster`` on the stopped server ``member``."""
    settings = dataclasses.replace(config(), local_id=member.id)
    transport = InmemTransport(InmemNetwork(), member.address)
    recover_cluster(
        settings, fsm or Recorder(), member.store, member.store, member.snapshots, transport, configuration
    )


def stopped_cluster(ids=("n1", "n2", "n3"), writes=0, snapshot_after=None, **settings):
    """Return a cluster that has committed some writes and then stopped all its servers."""
    cluster = Cluster(ids, settings=config(**settings), make_snapshots=InmemSnapshotStore).start()
    cluster.leader()
    if snapshot_after is not None:
        cluster.write(snapshot_after)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == snapshot_after, "applied")
            member.raft.snapshot().result(WAIT_TIMEOUT)
    cluster.write(writes)
    leader = cluster.leader().raft  # the leader's no-op entry may still be pending
    for member in cluster.members.values():
        # Several servers may be recovered together only if their logs end at the same entry.
        eventually(lambda m=member: m.raft.applied_index == leader.last_index, "applied")
    cluster.stop(*cluster.members)
    return cluster


# -- recover_cluster ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("writes", "snapshot_after"),
    [(0, None), (20, None), (20, 10), (0, 10)],
    ids=["only the bootstrap entry", "a log", "a snapshot and a log", "only a snapshot"],
)
def test_two_of_three_servers_continue_after_recovery(writes, snapshot_after):
    with stopped_cluster(writes=writes, snapshot_after=snapshot_after, trailing_logs=0) as cluster:
        left = [cluster.members["n1"], cluster.members["n2"]]
        survivors = Configuration.of_voters({member.id: member.address for member in left})
        ballots = [load_hard_state(member.store) for member in left]
        for member in left:
            before = member.snapshots.list()
            recover(member, survivors)
            assert member.snapshots.list() == before  # A snapshot would commit this server's own log.
        for member, before in zip(left, ballots, strict=True):
            assert load_hard_state(member.store).term > before.term  # so that no earlier vote counts

        cluster.start("n1", "n2")

        cluster.write(3, among=["n1", "n2"])
        cluster.check_nothing_lost("n1", "n2")
        for member in left:
            assert member.raft.get_configuration().configuration == survivors


@pytest.mark.parametrize("recover", [recover, recover_without_fsm])
@pytest.mark.parametrize("snapshot_after", [None, 3])
def test_single_recovered_server_can_add_members(recover, snapshot_after):
    with stopped_cluster(writes=5, snapshot_after=snapshot_after, trailing_logs=0) as cluster:
        one = cluster.members["n2"]
        recover(one, Configuration.of_voters({"n2": one.address}))
        cluster.start("n2")
        cluster.write(2, among=["n2"])
        new = cluster.join("n4")

        one.raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        cluster.write(1, among=["n2", "n4"])
        cluster.check_nothing_lost("n2", "n4")


@pytest.mark.parametrize("recover", [recover, recover_without_fsm])
def test_recovery_treats_uncommitted_entries_as_committed(recover):
    with Cluster(make_snapshots=InmemSnapshotStore) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()
        cluster.lose_entries()
        leader.raft.apply(b"in one log only")
        eventually(lambda: leader.store.last_index() > leader.raft.commit_index, "the entry is stored")
        cluster.stop(*cluster.members)
        cluster.network.heal()

        recover(leader, Configuration.of_voters({leader.id: leader.address}))
        cluster.start(leader.id)

        cluster.leader([leader.id]).raft.barrier().result(WAIT_TIMEOUT)
        assert leader.fsm.applied == [*cluster.acknowledged, b"in one log only"]


def parts(tmp_path=None, store=None):
    """Return the arguments of ``recover_cluster`` for a server with empty stores."""
    store = InmemStore() if store is None else store
    snapshots = InmemSnapshotStore() if tmp_path is None else FileSnapshotStore(tmp_path)
    transport = InmemTransport(InmemNetwork(), "n1.test:1")
    settings = dataclasses.replace(config(), local_id="n1")
    return [
        settings,
        Recorder(),
        store,
        store,
        snapshots,
        transport,
        Configuration.of_voters({"n1": "n1.test:1"}),
    ]


def test_recovery_rejects_empty_stores_as_probably_wrong_directory(tmp_path):
    store = LMDBStore(tmp_path / "wrong")
    try:
        with pytest.raises(
            ConfigError, match="no initial state: the stores of n1 are empty.*right directory"
        ):
            recover_cluster(*parts(tmp_path / "snapshots", store))
    finally:
        store.close()


@pytest.mark.parametrize(
    ("servers", "reason"),
    [
        ([], "need at least one voter"),
        ([Server("n1", "a:1", Suffrage.NONVOTER)], "need at least one voter"),
        ([Server("n1", "a:1"), Server("n1", "b:1")], "duplicate ID n1"),
        ([Server("n1", "a:1"), Server("n2", "a:1")], "same address a:1"),
        ([Server("", "a:1")], "empty ID"),
    ],
)
def test_recovery_rejects_invalid_configuration_and_changes_nothing(servers, reason):
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]

        with pytest.raises(ConfigError, match=reason):
            recover(member, Configuration(tuple(servers)))

        cluster.start("n1")
        cluster.check_nothing_lost()


def test_recovery_rejects_stores_of_running_server():
    with Cluster(["n1"], settings=config(0.05), make_snapshots=InmemSnapshotStore) as cluster:
        cluster.start().write(2)
        member = cluster.members["n1"]

        with pytest.raises(ConfigError, match="in use by the running server n1. Shut that server down first"):
            recover(member, Configuration.of_voters({"n1": member.address}))

        cluster.write(1)
        cluster.stop("n1")
        # Allowed once the server has stopped.
        recover(member, Configuration.of_voters({"n1": member.address}))


def test_directory_of_running_server_cannot_be_opened(tmp_path):
    with Cluster(["n1"], root=tmp_path, settings=config(0.05)) as cluster:
        cluster.start().write(1)
        lmdb = next(path.parent for path in tmp_path.rglob("*.mdb"))

        with pytest.raises(StorageError, match="already open|in use"):
            LMDBStore(lmdb)

        cluster.write(1)


def test_on_disk_directory_can_be_recovered(tmp_path):
    """Follows the documented procedure on a directory created by ``Raft.open``."""
    with Cluster(root=tmp_path) as cluster:
        cluster.start().write(5)
        for member in cluster.members.values():
            eventually(lambda m=member: len(m.fsm.applied) == 5, "applied")
        cluster.stop(*cluster.members)
        home = cluster.directory("n1")
        lmdb = next(path.parent for path in home.rglob("*.mdb"))
        store = LMDBStore(lmdb)
        args = parts(store=store)
        args[4] = FileSnapshotStore(home)
        recover_cluster(*args)
        store.close()

        cluster.start("n1")

        cluster.write(1, among=["n1"])
        cluster.check_nothing_lost("n1")


def test_stores_of_another_server_are_rejected_with_its_id(tmp_path):
    """With a mistyped ``local_id``, the server would be recovered into a cluster that does not include it."""
    members = Configuration.of_voters({"n2": "n2:1"})
    LMDBStore(tmp_path, server_id="n1").close()
    transport = InmemTransport(InmemNetwork(), "n2:1")
    with closing(LMDBStore(tmp_path)) as store:
        settings, snapshots = Config(local_id="n2"), InmemSnapshotStore()
        parts = (store, store, snapshots, transport)
        for begin in (
            lambda: recover_cluster(settings, Recorder(), *parts, members),
            lambda: bootstrap_cluster(settings, *parts, members),
            lambda: Raft(settings, Recorder(), *parts),
        ):
            with pytest.raises(ConfigError, match="belongs to the server 'n1', but local_id='n2'"):
                begin()


def test_recovery_keeps_log_if_store_discards_snapshot():
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        member.snapshots = DiscardSnapshotStore()
        last = member.store.last_index()

        with pytest.raises(StorageError, match="did not keep the snapshot, so the log was left unchanged"):
            recover(member, Configuration.of_voters({"n1": member.address}))

        assert member.store.last_index() == last


class OldestFirst(FileSnapshotStore):
    def list(self):
        return super().list()[::-1]


def test_recovery_keeps_log_if_store_lists_old_snapshot_first(tmp_path):
    """The server would start from the old snapshot, which lists the lost members."""
    snapshots = OldestFirst(tmp_path)
    with Cluster(
        ["n1"], settings=config(0.05, trailing_logs=100), make_snapshots=lambda: snapshots
    ) as cluster:
        cluster.start().write(3)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        member = cluster.members["n1"]
        cluster.stop("n1")
        last = member.store.last_index()

        with pytest.raises(StorageError, match="lists snapshot .* before the new.*log was left unchanged"):
            recover(member, Configuration.of_voters({"n1": member.address}))

        assert member.store.last_index() == last


def recovered_at_an_old_snapshots_position(home, monkeypatch=None):
    """Return a cluster whose only server was recovered at the position of an existing snapshot.

    The existing snapshot lists members that are lost. If ``monkeypatch`` is given, the clock is set back
    between the two snapshots.
    """
    snapshots = FileSnapshotStore(home)
    cluster = stopped_cluster(["n1"], writes=3)
    member = cluster.members["n1"]
    last = member.store.get_log(member.store.last_index())
    lost = Configuration.of_voters({"n1": member.address, "n2": "n2.test:1", "n3": "n3.test:1"})
    recover(member, Configuration.of_voters({"n1": member.address}))  # writes a snapshot of the entire log
    before = member.snapshots.list()[0]
    with snapshots.create(
        1, last.index, last.term, lost, last.index, InmemTransport(InmemNetwork(), "n1:1")
    ) as sink:
        sink.write(member.snapshots.open(before.id)[1].read())
    member.snapshots = snapshots
    if monkeypatch is not None:
        an_hour_ago = time.time_ns() - 3600 * 10**9
        monkeypatch.setattr("pyraft.snapshots.file_store.time.time_ns", lambda: an_hour_ago)

    recover(member, Configuration.of_voters({"n1": member.address}))

    assert [(meta.term, meta.index) for meta in snapshots.list()] == 2 * [(last.term, last.index)]
    return cluster


def test_recovery_takes_effect_after_clock_is_set_back(tmp_path, monkeypatch):
    """The new snapshot has the same position as an older one whose timestamp is later."""
    with recovered_at_an_old_snapshots_position(tmp_path, monkeypatch) as cluster:
        cluster.start("n1")
        cluster.write(1)
        cluster.check_nothing_lost()


def test_recovery_and_snapshots_work_with_clock_before_1970(tmp_path, monkeypatch):
    """A machine without a clock battery can boot with any date."""
    monkeypatch.setattr("time.time_ns", lambda: -5_000_000_001)
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        member.snapshots = FileSnapshotStore(tmp_path)
        recover_without_fsm(member, Configuration.of_voters({"n1": member.address}))
        cluster.start("n1")
        cluster.write(1)
        member.raft.snapshot().result(WAIT_TIMEOUT)
        assert member.snapshots.list()
        assert member.store.get_log(member.store.last_index()).appended_at == -5_000_000_001
        cluster.check_nothing_lost()


@pytest.mark.parametrize(
    ("file", "text"),
    [("state.bin", "may list members that no longer exist"), ("meta.json", "not the newest at its index")],
)
def test_corrupt_recovery_snapshot_does_not_bring_back_lost_members(tmp_path, file, text):
    with recovered_at_an_old_snapshots_position(tmp_path) as cluster:
        corrupt(tmp_path, cluster.members["n1"].snapshots.list()[0].id, file)

        with pytest.raises(CorruptStoreError, match=text):
            cluster.start("n1")


@pytest.mark.parametrize("file", ["state.bin", "meta.json"])
def test_snapshot_with_lost_members_is_not_sent_if_the_recovery_snapshot_becomes_corrupt(
    tmp_path, file, monkeypatch
):
    # The gap after the recovery would replace both snapshots.
    monkeypatch.setattr("pyraft.core.state.node_state.NodeState.owed_gap_end", lambda state: 0)
    with recovered_at_an_old_snapshots_position(tmp_path) as cluster:
        cluster.start("n1")
        member = cluster.members["n1"]
        newer, older = member.snapshots.list()
        assert newer.index == older.index and newer.configuration != older.configuration
        member.raft._node.snapshotter.request_for_peer = lambda: None
        corrupt(tmp_path, newer.id, file)

        with pytest.raises(StorageError, match="no snapshot is available"):
            member.raft._node.snapshotter.open_newest()


@pytest.mark.parametrize("file", ["state.bin", "meta.json"])
def test_corrupt_recovery_can_be_repeated_from_snapshot_at_same_index(tmp_path, file):
    """The older snapshot's members do not matter, because the operator supplies the configuration."""
    with recovered_at_an_old_snapshots_position(tmp_path) as cluster:
        member = cluster.members["n1"]
        corrupt(tmp_path, member.snapshots.list()[0].id, file)

        recover(member, Configuration.of_voters({"n1": member.address}))

        cluster.start("n1")
        cluster.write(1)
        cluster.check_nothing_lost()


def test_one_of_two_snapshots_with_same_members_is_enough(tmp_path):
    """A recovery that is interrupted and repeated leaves two such snapshots."""
    with recovered_at_an_old_snapshots_position(tmp_path) as cluster:
        member = cluster.members["n1"]
        recover(member, Configuration.of_voters({"n1": member.address}))
        corrupt(tmp_path, member.snapshots.list()[0].id)

        cluster.start("n1")
        cluster.write(1)
        cluster.check_nothing_lost()


@pytest.mark.parametrize("file", ["state.bin", "meta.json"])
def test_snapshot_with_lost_members_is_never_sent(tmp_path, file):
    """A server with an empty log receives a new snapshot instead."""
    with recovered_at_an_old_snapshots_position(tmp_path) as cluster:
        member = cluster.start("n1").leader()
        old, older = member.snapshots.list()
        corrupt(tmp_path, old.id, file)
        cluster.write(1)
        sent = []
        open_snapshot = member.snapshots.open
        member.snapshots.open = lambda id: (sent.append(id), open_snapshot(id))[1]
        new = cluster.join("n4")

        member.raft.add_nonvoter("n4", new.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)

        cluster.write(1)
        cluster.check_nothing_lost("n1", "n4")
        assert older.id not in sent


def test_recovered_server_leads_in_term_no_lost_leader_can_have_used():
    """A leader unknown to the recovered server may have written different entries at the same indexes."""
    terms = []
    for id in ("n1", "n2"):
        with stopped_cluster([id], writes=2) as cluster:
            member = cluster.members[id]
            before = load_hard_state(member.store).term

            recover(member, Configuration.of_voters({id: member.address}))

            ballot = load_hard_state(member.store)
            assert ballot.term >= before + 2**16
            assert ballot.voted_for is None
            cluster.start(id)
            cluster.write(1)
            cluster.check_nothing_lost()
            terms.append(ballot.term - before)
    assert terms[0] != terms[1], "separately recovered servers must not share a term"


def test_old_disk_returning_after_recovery_does_not_diverge():
    """The disk holds entries from a leader that is unknown to the recovered server."""
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        last = member.store.get_log(member.store.last_index())
        old = cluster._add_member("n2", joins=True)
        old.store = InmemStore()
        old.store.store_logs(member.store.get_logs(1, last.index, 1 << 20))
        for index in range(last.index + 1, last.index + 9):
            old.store.store_logs([Log(index, last.term + 1, LogType.NOOP)])
        old.store.set(HARD_STATE_KEY, encode_hard_state(HardState(last.term + 1, "n2")))
        recover(member, Configuration.of_voters({"n1": member.address}))
        cluster.start("n1")
        cluster.write(3, among=["n1"])
        cluster.start("n2")

        leader = cluster.leader(["n1"]).raft
        leader.add_nonvoter("n2", old.address, timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        cluster.write(3, among=["n1"])

        eventually(lambda: not old.runs or old.fsm.applied == member.fsm.applied, "n2 stops or converges")


def test_recovered_term_exceeds_log_term_when_hard_state_is_lost():
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        term = member.store.get_log(member.store.last_index()).term
        member.store._values.pop(HARD_STATE_KEY)

        recover(member, Configuration.of_voters({"n1": member.address}))

        assert load_hard_state(member.store).term > term
        cluster.start("n1")
        cluster.write(1)


@pytest.fixture
def with_abandoned_snapshot(tmp_path):
    """A recovered server that also has a snapshot with an earlier term and a higher index.

    That snapshot comes from a user restore that was never committed, so the cluster continued without it.
    """
    snapshots = FileSnapshotStore(tmp_path)
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        survivors = Configuration.of_voters({"n1": member.address})
        last = member.store.last_index()
        term = load_hard_state(member.store).term
        member.store.store_logs([Log(last + 1, term + 3, LogType.NOOP)])
        member.store.set(HARD_STATE_KEY, encode_hard_state(HardState(term + 3)))
        transport = InmemTransport(InmemNetwork(), "n1:1")
        with snapshots.create(1, last + 90, term + 1, survivors, 1, transport) as sink:
            sink.write(json.dumps(["from outside"]).encode())
        member.snapshots = snapshots
        recover(member, survivors)
        assert [meta.index for meta in snapshots.list()] == [last + 1, last + 90]
        yield cluster


def test_abandoned_snapshot_does_not_prevent_startup(with_abandoned_snapshot):
    with_abandoned_snapshot.start("n1")
    with_abandoned_snapshot.write(1)
    with_abandoned_snapshot.check_nothing_lost()


@pytest.mark.parametrize("file", ["state.bin", "meta.json"])
def test_abandoned_snapshot_does_not_replace_corrupt_one(with_abandoned_snapshot, tmp_path, file):
    member = with_abandoned_snapshot.members["n1"]
    corrupt(tmp_path, member.snapshots.list()[0].id, file)

    with pytest.raises(CorruptStoreError, match="is lost"):
        with_abandoned_snapshot.start("n1")
    with pytest.raises(CorruptStoreError, match="is lost"):
        recover(member, Configuration.of_voters({"n1": member.address}))


@pytest.mark.parametrize(
    ("last", "is_lost"), [((3, 19), True), ((3, 20), False), ((2, 30), True), ((4, 10), False)]
)
def test_required_log_position_is_compared_by_term_then_index(tmp_path, last, is_lost):
    snapshots = FileSnapshotStore(tmp_path)
    transport = InmemTransport(InmemNetwork(), "n1:1")
    snapshots.create(1, 20, 3, Configuration.of_voters({"n1": "n1:1"}), 1, transport).close()

    with pytest.raises(CorruptStoreError, match="the state after that is lost") if is_lost else nullcontext():
        check_reaches(snapshots, None, LogPosition(*last), InmemStore())


def test_recovered_server_with_only_corrupt_snapshot_does_not_start_as_new(tmp_path):
    snapshots = FileSnapshotStore(tmp_path)
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        member.snapshots = snapshots
        recover(member, Configuration.of_voters({"n1": member.address}))
        corrupt(tmp_path, snapshots.list()[0].id, "meta.json")

        with pytest.raises(CorruptStoreError, match="is lost"):
            cluster.start("n1")


class WrongTypeFSM(Recorder):
    def snapshot(self):
        return "text"


class HalfWrittenFSM(Recorder):
    """An FSM whose snapshot fails halfway and closes its sink as if it were a file."""

    def snapshot(self):
        class Half(FSMSnapshot):
            def persist(self, sink):
                try:
                    sink.write(b"half")
                    raise ValueError("a record that cannot be encoded")
                finally:
                    sink.close()

        return Half()


class EmptySnapshotFSM(Recorder):
    def snapshot(self):
        return EmptySnapshot()


@pytest.mark.parametrize(
    ("fsm", "text"),
    [
        (RaisingSnapshotFSM, "not today"),
        (WrongTypeFSM, "must return bytes or an FSMSnapshot, got str"),
        (EmptySnapshotFSM, "wrote nothing"),
        (HalfWrittenFSM, "cannot be encoded"),
    ],
)
def test_recovery_reports_failed_fsm_snapshot_and_changes_nothing(fsm, text):
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]

        with pytest.raises(SnapshotFailedError, match=text):
            recover(member, Configuration.of_voters({"n1": member.address}), fsm())

        assert not member.snapshots.list()
        cluster.start("n1")
        cluster.check_nothing_lost()


def test_recovery_releases_fsm_snapshot():
    EmptySnapshot.released = 0
    with stopped_cluster(["n1"], writes=1) as cluster:
        member = cluster.members["n1"]
        with pytest.raises(SnapshotFailedError):
            recover(member, Configuration.of_voters({"n1": member.address}), EmptySnapshotFSM())

    assert EmptySnapshot.released == 1


def test_recovery_passes_logged_configurations_to_configuration_store():
    class ConfigurationRecorder(Recorder, ConfigurationStore):
        def store_configuration(self, index, configuration):
            stored.append((index, configuration))

    stored = []
    with stopped_cluster(["n1"], writes=1) as cluster:
        member = cluster.members["n1"]
        survivors = Configuration.of_voters({"n1": member.address})
        recover(member, survivors, ConfigurationRecorder())

    assert stored == [(1, survivors)]


class OutOfMemory(Recorder):
    def apply(self, log):
        raise MemoryError


class RejectingFSM(Recorder):
    """An FSM that returns an error for some commands, which is allowed."""

    def apply(self, log):
        if log.data.startswith(b"command 2"):
            raise ValueError("no")
        return super().apply(log)


def test_recovery_ignores_command_errors_and_aborts_on_fatal_errors():
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]
        survivors = Configuration.of_voters({"n1": member.address})

        with pytest.raises(FSMFailedError, match="FSM.apply failed at entry"):
            recover(member, survivors, OutOfMemory())
        assert member.store.last_index() > 0

        recover(member, survivors, RejectingFSM())
        assert len(member.snapshots.list()) == 1


class Batches(BatchingFSM, Recorder):
    """A batching FSM that returns the given result for every command, or calls it with the batch."""

    def __init__(self, answer):
        super().__init__()
        self.answer = answer

    def apply(self, log):
        return self.apply_batch([log])[0]

    def apply_batch(self, logs):
        if callable(self.answer):
            return self.answer(logs)
        return [self.answer for _ in logs]


def locked(logs):
    raise RuntimeError("database is locked")


@pytest.mark.parametrize("answer", [locked, lambda logs: [], MemoryError()])
def test_fatal_batch_aborts_recovery_and_changes_nothing(answer):
    with stopped_cluster(["n1"], writes=3) as cluster:
        member = cluster.members["n1"]

        with pytest.raises(FSMFailedError, match="FSM.apply_batch failed at entry"):
            recover(member, Configuration.of_voters({"n1": member.address}), Batches(answer))

        assert member.store.last_index() > 3
        assert member.snapshots.list() == []


def test_keyboard_interrupt_during_log_replay_propagates():
    class Interrupted(Recorder):
        def apply(self, log):
            raise KeyboardInterrupt

    with stopped_cluster(["n1"], writes=1) as cluster, pytest.raises(KeyboardInterrupt):
        recover(cluster.members["n1"], Configuration.of_voters({"n1": "n1.test:1"}), Interrupted())


def corrupt(directory, id, file="state.bin"):
    """Flip one bit in a file of the snapshot ``id``."""
    path = directory / "snapshots" / id / file
    data = bytearray(path.read_bytes())
    data[0] ^= 1
    path.write_bytes(bytes(data))


def test_recovery_falls_back_to_previous_snapshot_if_newest_is_corrupt(tmp_path):
    snapshots = FileSnapshotStore(tmp_path, retain=2)
    with Cluster(
        ["n1"], settings=config(0.05, trailing_logs=100), make_snapshots=lambda: snapshots
    ) as cluster:
        cluster.start()
        for _ in range(2):
            cluster.write(3)
            cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        member = cluster.members["n1"]
        cluster.stop("n1")
        corrupt(tmp_path, snapshots.list()[0].id)
        survivors = Configuration.of_voters({"n1": member.address})

        recover(member, survivors)

        cluster.start("n1")
        cluster.check_nothing_lost()


@pytest.mark.parametrize("file", ["state.bin", "meta.json"])
def test_recovery_fails_if_log_does_not_cover_corrupt_snapshot(tmp_path, file):
    snapshots = FileSnapshotStore(tmp_path, retain=2)
    with Cluster(["n1"], settings=config(0.05, trailing_logs=0), make_snapshots=lambda: snapshots) as cluster:
        cluster.start()
        for _ in range(2):
            cluster.write(3)
            cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        member = cluster.members["n1"]
        eventually(lambda: member.store.last_index() == 0, "the log is compacted")
        cluster.stop("n1")
        if file == "meta.json":  # the store then does not list the snapshot at all
            next(tmp_path.rglob(f"{snapshots.list()[0].id}/meta.json")).write_text("{")
        else:
            corrupt(tmp_path, snapshots.list()[0].id)

        with pytest.raises(CorruptStoreError, match="is lost"):
            recover(member, Configuration.of_voters({"n1": member.address}))
        with pytest.raises(CorruptStoreError, match="is lost"):
            cluster.start("n1")


def test_recovery_fails_if_no_snapshot_is_readable(tmp_path):
    snapshots = FileSnapshotStore(tmp_path, retain=2)
    with Cluster(["n1"], settings=config(0.05, trailing_logs=0), make_snapshots=lambda: snapshots) as cluster:
        cluster.start().write(3)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        member = cluster.members["n1"]
        cluster.stop("n1")
        corrupt(tmp_path, snapshots.list()[0].id)

        with pytest.raises(CorruptStoreError, match="none of the snapshots can be restored"):
            recover(member, Configuration.of_voters({"n1": member.address}))


def test_uncompacted_log_needs_no_snapshot(tmp_path):
    """Otherwise one flipped bit would force wiping the only server of a cluster whose log is complete."""
    snapshots = FileSnapshotStore(tmp_path)
    with Cluster(["n1"], settings=config(0.05), make_snapshots=lambda: snapshots) as cluster:
        cluster.start().write(3)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        member = cluster.members["n1"]
        cluster.stop("n1")
        corrupt(tmp_path, snapshots.list()[0].id)

        cluster.start("n1")
        cluster.write(2)
        cluster.check_nothing_lost()
        cluster.stop("n1")
        recover(member, Configuration.of_voters({"n1": member.address}))
        cluster.start("n1")
        cluster.check_nothing_lost()


def test_uncompacted_log_still_needs_recovery_snapshot_for_its_members(tmp_path):
    snapshots = FileSnapshotStore(tmp_path)
    with Cluster(["n1"], settings=config(0.05), make_snapshots=lambda: snapshots) as cluster:
        cluster.start().write(3)
        member = cluster.members["n1"]
        cluster.stop("n1")
        recover_halfway(member, Configuration.of_voters({"n1": "elsewhere:1"}))
        corrupt(tmp_path, snapshots.list()[0].id)

        with pytest.raises(CorruptStoreError, match="none of the snapshots can be restored"):
            cluster.start("n1")


def recover_halfway(member, configuration):
    """Interrupt a recovery after it writes the snapshot and before it deletes the log."""

    def crash(first, last):
        raise OSError("power cut")

    with pytest.MonkeyPatch.context() as patch, pytest.raises(StorageError):
        patch.setattr(member.store, "delete_range", crash)
        recover(member, configuration)


def test_recovery_can_be_repeated_after_crash_before_log_deletion():
    with stopped_cluster(["n1"], writes=5) as cluster:
        member = cluster.members["n1"]
        survivors = Configuration.of_voters({"n1": member.address})

        recover_halfway(member, survivors)

        recover(member, survivors)
        cluster.start("n1")
        cluster.check_nothing_lost()


def mark_catching_up(member):
    ballot = load_hard_state(member.store)
    newborn = CatchUpTarget(ballot.term, 10_000, LogPosition(ballot.term, 10_000))
    member.store.set(HARD_STATE_KEY, encode_hard_state(dataclasses.replace(ballot, catch_up=newborn)))


def test_stable_store_failure_is_storage_error_and_recovery_can_be_repeated(monkeypatch):
    with stopped_cluster(writes=5) as cluster:
        member = cluster.members["n2"]
        mark_catching_up(member)

        def fail(key, value):
            raise ValueError("my driver's own error")

        with monkeypatch.context() as patch:
            patch.setattr(member.store, "set", fail)
            with pytest.raises(StorageError, match="my driver's own error.*recover again") as raised:
                recover(member, Configuration.of_voters({"n2": member.address}))
        assert type(raised.value.__cause__) is ValueError

        recover(member, Configuration.of_voters({"n2": member.address}))
        cluster.start("n2")
        assert cluster.leader() is member


def test_survivor_that_was_catching_up_leads_after_recovery():
    with stopped_cluster(writes=5) as cluster:
        member = cluster.members["n2"]
        mark_catching_up(member)

        recover(member, Configuration.of_voters({"n2": member.address}))
        cluster.start("n2")

        assert cluster.leader() is member


def recovered(cluster, id, last):
    """Recover ``id`` from a log that ends at ``last``. No other server has the entries after index 10."""
    member = cluster.members[id]
    member.store, member.snapshots = InmemStore(), InmemSnapshotStore()
    first = Log(1, 1, LogType.CONFIGURATION, encode_configuration(Configuration.of_voters({"n9": "n9"})))
    member.store.store_logs([first, *(Log(n, 2, data=b"old %d" % n) for n in range(2, last + 1))])
    member.store.set(HARD_STATE_KEY, encode_hard_state(HardState(2)))
    recover(member, Configuration.of_voters(cluster.addresses))


def test_longest_log_wins_although_its_server_starts_last():
    with Cluster(settings=config(0.1, trailing_logs=0)) as cluster:
        for id, last in (("n1", 10), ("n2", 10), ("n3", 14)):
            recovered(cluster, id, last)
        cluster.start("n2", "n1")
        first = cluster.members["n1"]
        eventually(lambda: "lacks the vote of n3." in str(first.raft.status().problems), "n1 waits for n3")

        cluster.start("n3")

        first.raft.read_index(WAIT_TIMEOUT).result()
        assert first.fsm.applied == [b"old %d" % n for n in range(2, 15)]


# -- member files --


def written(tmp_path, content):
    path = tmp_path / "peers.json"
    path.write_text(content if isinstance(content, str) else json.dumps(content), encoding="utf-8")
    return path


def test_peers_file_lists_voters_by_address(tmp_path):
    path = written(tmp_path, ["10.0.0.1:7000", "10.0.0.2:7000"])

    assert read_peers_json(path) == Configuration.of_voters(
        {"10.0.0.1:7000": "10.0.0.1:7000", "10.0.0.2:7000": "10.0.0.2:7000"}
    )
    assert read_peers_json(str(path)) == read_peers_json(path)


def test_config_file_specifies_suffrage(tmp_path):
    path = written(
        tmp_path,
        [
            {"id": "n1", "address": "a:1"},
            {"id": "n2", "address": "b:1", "non_voter": False},
            {"id": "n3", "address": "c:1", "non_voter": True},
        ],
    )

    assert read_config_json(path) == Configuration(
        (Server("n1", "a:1"), Server("n2", "b:1"), Server("n3", "c:1", Suffrage.NONVOTER))
    )


BAD_FOR_BOTH = [
    ("", "failed to read .* as JSON"),
    ("[", "failed to read .* as JSON"),
    ("not json", "failed to read .* as JSON"),
    ("null", "expected a list"),
    ("{}", "expected a list"),
    ('"n1"', "expected a list"),
    ("[]", "need at least one voter"),
    ("[1]", "expected a list of addresses|expected a server"),
    ("[null]", "expected a list of addresses|expected a server"),
    ("[[]]", "expected a list of addresses|expected a server"),
]


@pytest.mark.parametrize("read", [read_peers_json, read_config_json])
@pytest.mark.parametrize(("content", "reason"), BAD_FOR_BOTH)
def test_malformed_file_is_rejected_with_its_path(tmp_path, read, content, reason):
    path = written(tmp_path, content)

    with pytest.raises(ConfigError, match=reason) as refused:
        read(path)

    assert str(path) in str(refused.value)


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ([{"id": "n1", "address": "a:1"}, {"id": "n1", "address": "b:1"}], "duplicate ID n1"),
        ([{"id": "n1", "address": "a:1"}, {"id": "n2", "address": "a:1"}], "same address a:1"),
        ([{"id": "n1", "address": "a:1", "non_voter": True}], "need at least one voter"),
        ([{"id": "n1"}], 'expected a server such as {"id"'),
        ([{"address": "a:1"}], "expected a server"),
        ([{"id": "n1", "address": "a:1", "nonvoter": True}], "expected a server"),
        ([{"id": 1, "address": "a:1"}], "id must be a str, got 1 in"),
        ([{"id": "n1", "address": None}], "address must be a str, got None in"),
        ([{"id": "n1", "address": "a:1", "non_voter": "yes"}], "non_voter must be a bool, got 'yes' in"),
        ([{"id": "", "address": "a:1"}], "empty ID"),
        ([{"id": "n1", "address": ""}], "empty address"),
        (["a:1"], "expected a server"),
    ],
)
def test_invalid_config_file_is_rejected_with_reason(tmp_path, members, reason):
    path = written(tmp_path, members)

    with pytest.raises(ConfigError, match=reason) as refused:
        read_config_json(path)

    assert str(path) in str(refused.value)


@pytest.mark.parametrize(
    ("addresses", "reason"),
    [
        (["a:1", "a:1"], "duplicate ID a:1"),
        ([""], "empty ID"),
        ([{"id": "n1", "address": "a"}], "expected a list of addr"),
    ],
)
def test_invalid_peers_file_is_rejected_with_reason(tmp_path, addresses, reason):
    with pytest.raises(ConfigError, match=reason):
        read_peers_json(written(tmp_path, addresses))


@pytest.mark.parametrize("read", [read_peers_json, read_config_json])
def test_missing_or_unreadable_file_is_rejected_with_its_path(tmp_path, read):
    with pytest.raises(ConfigError, match="failed to read .*nowhere.json"):
        read(tmp_path / "nowhere.json")
    with pytest.raises(ConfigError, match="failed to read"):
        read(tmp_path)
    path = tmp_path / "binary.json"
    path.write_bytes(b"\xff\xfe\x00[")
    with pytest.raises(ConfigError, match=r"binary.json is not UTF-8 text"):
        read(path)
    path.write_bytes(b"[")
    with pytest.raises(ConfigError, match=r"failed to read .*binary.json as JSON"):
        read(path)


def test_config_file_recovers_lost_cluster(tmp_path):
    """Follows hashicorp/raft's peers.json recovery, with a new address for every server."""
    with stopped_cluster(writes=10, snapshot_after=3) as cluster:
        assert cluster.network  # in-memory network, so any name is a valid address
        for id in ("n1", "n2"):
            cluster.members[id].address = f"{id}.new:1"
        path = written(tmp_path, [{"id": id, "address": cluster.members[id].address} for id in ("n1", "n2")])
        for id in ("n1", "n2"):
            recover(cluster.members[id], read_config_json(path))

        cluster.start("n1", "n2")

        cluster.write(1, among=["n1", "n2"])
        cluster.check_nothing_lost("n1", "n2")
        assert isinstance(cluster.members["n1"].raft, Raft)
