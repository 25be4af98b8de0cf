"""Servers whose state machine is on disk: startup, checkpoints, transfers, restores and disk failures."""

import errno
import io
import logging
import os
import pickle
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from pyraft import (
    Config,
    ConfigError,
    Configuration,
    CorruptStoreError,
    FSMFailedError,
    FSMSnapshot,
    Raft,
    RaftError,
    RaftShutdownError,
    Server,
    SnapshotFailedError,
    SnapshotMeta,
    Suffrage,
)
from pyraft.configuration import encode_configuration
from pyraft.core.apply.disk_fsm import DiskFsm
from pyraft.core.apply.stoppable import stoppable
from pyraft.core.state.checkpoint import load_checkpoint
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import (
    WAIT_TIMEOUT,
    Cluster,
    Member,
    Recorder,
    assert_no_thread_leak,
    config,
    eventually,
)
from tests.support.disk_recorder import (
    ADDRESS,
    CHECKPOINTS,
    DiskRecorder,
    leading,
    open_single,
    run,
    state_after_restart,
    wait_until_compacted,
    write,
)


class Endless(FSMSnapshot):
    """A snapshot that is written until the sink raises."""

    def __init__(self) -> None:
        self.started, self.released = threading.Event(), threading.Event()

    def persist(self, sink):
        self.started.set()
        for _ in range(int(1.5 * WAIT_TIMEOUT / 0.05)):
            sink.write(bytes(2**20))
            time.sleep(0.05)

    def release(self):
        self.released.set()


class SlowRestore(DiskRecorder):
    """A state machine whose restore reads its source until that raises."""

    def __init__(self) -> None:
        super().__init__()
        self.is_restoring = threading.Event()

    def restore(self, source):
        self.is_restoring.set()
        eventually(lambda: source.read(1) is None, "the source raises")


def disk_full() -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def snapshots_in(path: Path) -> list[str]:
    return os.listdir(path / "snapshots")


def replace_state(path: Path, source: Path) -> None:
    shutil.rmtree(path / "state")
    shutil.copytree(source, path / "state")


def assert_rejected(path: Path, cause: str) -> None:
    def contents() -> object:
        with closing(LMDBStore(str(path), server_id="n1")) as store:
            log = store.first_index(), store.last_index(), store.get(b"Ballot"), load_checkpoint(store)
        return log, {file: file.is_file() and file.read_bytes() for file in path.glob("state/*")}

    before, existed, fsm = contents(), (path / "state").exists(), DiskRecorder()
    with pytest.raises(CorruptStoreError, match=cause) as raised:
        open_single(path, fsm)
    assert "Nothing was changed" in str(raised.value) and "rejoins" in str(raised.value)
    assert fsm.calls == ["open", "close"]
    assert contents() == before and (path / "state").exists() == existed


def raw_backup(data: bytes) -> tuple[SnapshotMeta, io.BytesIO]:
    return SnapshotMeta("", 1, 1, Configuration(), 0, len(data)), io.BytesIO(data)


class TestCommits:
    def test_results_and_the_applied_index_follow_the_commit(self, tmp_path):
        fsm, inside, gate = DiskRecorder(), threading.Event(), threading.Event()
        with leading(tmp_path, fsm) as raft:
            before = raft.applied_index
            fsm.hooks["commit"] = lambda: (inside.set(), gate.wait(WAIT_TIMEOUT))
            futures = [raft.apply(b"a"), raft.apply(b"invalid"), raft.apply(b"b")]
            assert inside.wait(WAIT_TIMEOUT)
            assert not any(future.done() for future in futures) and raft.applied_index == before
            gate.set()
            assert futures[2].result(WAIT_TIMEOUT) == 2
            assert futures[0].result() == 1 and isinstance(futures[1].exception(), ValueError)

    def test_compaction_copies_nothing_and_a_restart_repeats_nothing(self, tmp_path):
        first = DiskRecorder()
        with assert_no_thread_leak(), leading(tmp_path, first, **CHECKPOINTS) as raft:
            write(raft, b"a", b"b")
            wait_until_compacted(raft)
        assert "sync" in first.calls and "snapshot" not in first.calls and not snapshots_in(tmp_path)
        assert first.calls.count("close") == 1 and first.calls[-1] == "close"
        run(tmp_path, b"c")
        second = state_after_restart(tmp_path)
        assert second.applied == [b"a", b"b", b"c"]
        assert not {"apply", "restore"} & set(second.calls)

    def test_server_that_never_started_closes_the_state(self, tmp_path):
        fsm = DiskRecorder()
        open_single(tmp_path, fsm).shutdown().result(WAIT_TIMEOUT)
        assert fsm.calls == ["open", "close"]

    def test_constructor_requires_a_state_directory(self, tmp_path):
        store, transport = InmemStore(), InmemTransport(InmemNetwork(), ADDRESS)
        arguments = Config(local_id="n1"), DiskRecorder(), store, store, InmemSnapshotStore(), transport
        with pytest.raises(ConfigError, match="pass state_directory"):
            Raft(*arguments)
        Raft(*arguments, state_directory=tmp_path / "a" / "b").shutdown().result(WAIT_TIMEOUT)
        assert (tmp_path / "a" / "b" / "data.json").exists()

    @pytest.mark.parametrize("method", ["apply", "commit", "sync"])
    def test_full_disk_stops_the_server_until_there_is_room(self, tmp_path, method):
        fsm = DiskRecorder()
        with leading(tmp_path, fsm, **CHECKPOINTS) as raft:
            write(raft, b"a")
            wait_until_compacted(raft)
            compacted = raft.status().snapshot_index
            fsm.hooks[method] = disk_full
            future = raft.apply(b"b")
            assert raft.wait_stopped(WAIT_TIMEOUT)
            assert isinstance(raft.failure, FSMFailedError) and f"FSM.{method} failed" in str(raft.failure)
            assert (future.exception(WAIT_TIMEOUT) is None) == (method == "sync")
            assert raft.status().snapshot_index == compacted
        assert fsm.calls[-1] == "close"
        assert state_after_restart(tmp_path).applied == [b"a", b"b"]

    def test_log_is_compacted_only_after_the_sync_and_the_checkpoint(self, tmp_path):
        fsm, inside, gate = DiskRecorder(), threading.Event(), threading.Event()
        with leading(tmp_path, fsm, **CHECKPOINTS) as raft:
            wait_until_compacted(raft)
            synced = raft.applied_index
            fsm.hooks["sync"] = lambda: (inside.set(), gate.wait(WAIT_TIMEOUT))
            write(raft, b"a")
            assert inside.wait(WAIT_TIMEOUT)
            write(raft, b"b")  # commands continue during a sync
            assert raft._state.checkpoint.index == synced and raft._state.log.first_index == synced + 1
            fsm.hooks["sync"] = disk_full
            gate.set()
            assert raft.wait_stopped(WAIT_TIMEOUT)
        with closing(LMDBStore(str(tmp_path), server_id="n1")) as store:
            # The first sync may have missed the commit that ran concurrently.
            assert (load_checkpoint(store).index, store.first_index()) == (synced + 1, synced + 2)

    def test_state_that_is_deleted_while_running_stops_the_compaction(self, tmp_path):
        fsm = DiskRecorder()
        with leading(tmp_path, fsm, **CHECKPOINTS) as raft:
            wait_until_compacted(raft)
            fsm.hooks["sync"] = lambda: shutil.rmtree(tmp_path / "state")
            write(raft, b"a")
            assert raft.wait_stopped(WAIT_TIMEOUT) and "OnDiskFSM.sync failed" in str(raft.failure)
            assert raft._state.log.first_index == raft.last_index

    def test_restore_that_was_left_staged_is_never_synced(self, tmp_path):
        fsm = DiskRecorder()
        disk = DiskFsm(ThreadRuntime(), fsm, str(tmp_path))
        disk.open()
        with pytest.raises(ValueError, match="not a snapshot"), disk.staging():
            fsm.restore(io.BytesIO(b"unreadable"))
        with pytest.raises(RaftShutdownError):
            disk.sync()
        disk.reopen(0)
        disk.sync()
        assert fsm.calls == ["open", "restore", "close", "open", "sync"]

    @pytest.mark.parametrize("wrap", [lambda source: source, io.BufferedReader])
    def test_source_of_a_restore_works_with_the_standard_library(self, wrap):
        source = stoppable(wrap(io.BytesIO(pickle.dumps(bytes(100_000)) + b"a\nb\nc")), lambda: False)
        assert hasattr(source, "peek") == (wrap is io.BufferedReader)
        assert pickle.load(source) == bytes(100_000)  # noqa: S301  (our own)
        assert next(source) == b"a\n"
        with io.TextIOWrapper(source) as text:
            assert list(text) == ["b\n", "c"]
        assert source.closed

    def test_corruption_that_open_reports_keeps_its_type(self, tmp_path):
        def corrupt() -> None:
            raise CorruptStoreError("a file is missing")

        with pytest.raises(CorruptStoreError, match=r"^a file is missing$"):
            open_single(tmp_path, DiskRecorder(open=corrupt))

    def test_failure_to_open_releases_the_directory(self, tmp_path):
        run(tmp_path, b"a")
        with pytest.raises(FSMFailedError, match=r"OnDiskFSM\.open failed"):
            open_single(tmp_path, DiskRecorder(open=disk_full))
        assert state_after_restart(tmp_path).applied == [b"a"]


class TestStartup:
    def test_deleted_state_is_rebuilt_from_a_complete_log(self, tmp_path, caplog):
        with leading(tmp_path, **{**CHECKPOINTS, "trailing_logs": 100}) as raft:
            write(raft, b"a", b"b")
            eventually(lambda: raft.status().snapshot_index == raft.last_index, "a checkpoint is taken")
        shutil.rmtree(tmp_path / "state")
        assert state_after_restart(tmp_path).applied == [b"a", b"b"]
        assert "is missing or empty, but it had reached entry" in caplog.text

    def test_old_copy_is_brought_up_to_date_from_the_log(self, tmp_path):
        path = tmp_path / "n1"
        run(path, b"a", compact=True)
        shutil.copytree(path / "state", tmp_path / "copy")
        with leading(path, **{**CHECKPOINTS, "trailing_logs": 100}) as raft:
            write(raft, b"b")
            eventually(lambda: raft.status().snapshot_index == raft.last_index, "a checkpoint is taken")
        replace_state(path, tmp_path / "copy")
        assert state_after_restart(path).applied == [b"a", b"b"]

    def test_deleted_state_is_restored_from_a_full_snapshot(self, tmp_path):
        with leading(tmp_path, trailing_logs=0) as raft:
            write(raft, b"a")
            raft.snapshot().result(WAIT_TIMEOUT)
            write(raft, b"b")
        shutil.rmtree(tmp_path / "state")
        fsm = state_after_restart(tmp_path)
        assert fsm.applied == [b"a", b"b"] and fsm.calls.count("apply") == 1

    def test_deleted_state_behind_a_compacted_log_is_rejected(self, tmp_path):
        run(tmp_path, b"a", compact=True)
        shutil.rmtree(tmp_path / "state")
        assert_rejected(tmp_path, "is missing or empty, but this server had reached entry")

    def test_old_copy_behind_a_compacted_log_is_rejected(self, tmp_path):
        path = tmp_path / "n1"
        run(path, b"a")
        shutil.copytree(path / "state", tmp_path / "copy")
        run(path, b"b", compact=True)
        replace_state(path, tmp_path / "copy")
        assert_rejected(path, "is too old")

    def test_state_beside_an_emptied_log_is_rejected(self, tmp_path):
        run(tmp_path / "old", b"a")
        shutil.copytree(tmp_path / "old" / "state", tmp_path / "n1" / "state")
        assert_rejected(tmp_path / "n1", "is ahead of the log: .* the log is empty")

    @pytest.mark.parametrize("compact", [False, True])
    @pytest.mark.parametrize("commands", [1, 3, 9])
    def test_state_of_another_cluster_is_rejected(self, tmp_path, commands, compact):
        run(tmp_path / "n1", *[b"a"] * 3, compact=compact)
        run(tmp_path / "other", *[b"a"] * commands)
        replace_state(tmp_path / "n1", tmp_path / "other" / "state")
        assert_rejected(tmp_path / "n1", "belongs to another cluster")

    @pytest.mark.parametrize("checkpoints", [{}, {**CHECKPOINTS, "trailing_logs": 100}])
    def test_state_of_a_diverged_copy_is_rejected(self, tmp_path, checkpoints):
        run(tmp_path / "n1", b"a")
        shutil.copytree(tmp_path / "n1", tmp_path / "fork")
        run(tmp_path / "fork", b"b")
        with leading(tmp_path / "n1", **checkpoints) as raft:
            write(raft, b"c", b"d")
            eventually(
                lambda: not checkpoints or raft.status().snapshot_index == raft.last_index, "checkpoint"
            )
        replace_state(tmp_path / "n1", tmp_path / "fork" / "state")
        assert_rejected(tmp_path / "n1", "belongs to another cluster")

    @pytest.mark.parametrize("later", [0, 1, 2])
    def test_state_ahead_of_the_stored_commit_index_has_the_members_of_its_position(self, tmp_path, later):
        with leading(tmp_path) as raft:
            raft.add_nonvoter("n2", "n2.test:1").result(WAIT_TIMEOUT)
            write(raft, b"a")
            index, term = raft.applied_index, raft.term
        servers = Server("n1", ADDRESS), Server("n2", "n2.test:1", Suffrage.NONVOTER)
        with closing(LMDBStore(str(tmp_path), server_id="n1")) as store:
            for number in range(1, later + 1):
                members = Configuration((*servers, Server("n3", f"n3.test:{number}", Suffrage.NONVOTER)))
                store.store_log(
                    Log(index + number, term, LogType.CONFIGURATION, encode_configuration(members))
                )
        with open_single(
            tmp_path, DiskRecorder(), restore_committed_logs=False, heartbeat_timeout=60, election_timeout=60
        ) as raft:
            assert raft.applied_index >= index and raft.commit_index >= index
            raft.wait_applied(index, 0)
            meta = raft.snapshot().result(WAIT_TIMEOUT)
            assert meta.index > index or (meta.configuration.servers, meta.configuration_index) == (
                servers,
                index - 1,
            )

    def test_migration_falls_back_to_an_older_snapshot(self, tmp_path):
        with leading(tmp_path, Recorder()) as raft:
            for command in b"a", b"b":
                write(raft, command)
                newest = raft.snapshot().result(WAIT_TIMEOUT)
            write(raft, b"c")
        (tmp_path / "snapshots" / newest.id / "state.bin").write_bytes(b"x" * newest.size)
        fsm = state_after_restart(tmp_path)
        assert fsm.applied == [b"a", b"b", b"c"] and fsm.calls.count("apply") == 2

    def test_directory_of_a_plain_state_machine_migrates_and_cannot_go_back(self, tmp_path):
        with leading(tmp_path, Recorder(), trailing_logs=0) as raft:
            for command in b"a", b"b":
                write(raft, command)
                raft.snapshot().result(WAIT_TIMEOUT)
            write(raft, b"c")
        assert len(snapshots_in(tmp_path)) == 2
        with leading(tmp_path):
            eventually(lambda: not snapshots_in(tmp_path), "the old snapshots are removed")
        assert state_after_restart(tmp_path).applied == [b"a", b"b", b"c"]
        with pytest.raises(ConfigError, match="Recorder is not an OnDiskFSM"):
            open_single(tmp_path, Recorder())

    def test_failed_migration_leaves_the_directory_to_the_plain_state_machine(self, tmp_path):
        with leading(tmp_path, Recorder(), trailing_logs=0) as raft:
            write(raft, b"unreadable")
            raft.snapshot().result(WAIT_TIMEOUT)
        with pytest.raises(FSMFailedError, match="not a snapshot"):
            open_single(tmp_path, DiskRecorder())
        assert not (tmp_path / "state").exists()
        with leading(tmp_path, fsm := Recorder()):
            assert fsm.applied == [b"unreadable"]


class TestBackups:
    def test_backup_leaves_no_snapshot_and_can_be_restored(self, tmp_path):
        path = tmp_path / "n1"
        with leading(path) as raft:
            write(raft, b"a")
            raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
            eventually(lambda: not snapshots_in(path), "the snapshot is removed")
            write(raft, b"b")
            raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
            write(raft, b"c")
            eventually(lambda: not snapshots_in(path), "the restored snapshot is removed")
        assert state_after_restart(path).applied == [b"a", b"c"]

    def test_requested_snapshot_outlives_later_checkpoints(self, tmp_path):
        with leading(tmp_path, **CHECKPOINTS) as raft:
            write(raft, b"a")
            future = raft.snapshot()
            future.result(WAIT_TIMEOUT)
            write(raft, b"b")
            wait_until_compacted(raft)
            with future.open() as source:
                assert source.read() == b"a"

    def test_shutdown_aborts_a_snapshot(self, tmp_path):
        fsm, snapshot = DiskRecorder(), Endless()
        fsm.snapshot = lambda: snapshot
        with leading(tmp_path, fsm) as raft:
            future = raft.backup(tmp_path / "backup")
            assert snapshot.started.wait(WAIT_TIMEOUT)
            raft.shutdown().result(WAIT_TIMEOUT)
        assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError) and not snapshots_in(tmp_path)

    def test_shutdown_aborts_the_trial(self, tmp_path):
        with leading(tmp_path, fsm := SlowRestore()) as raft:
            write(raft, b"a")
            future = raft.restore(*raw_backup(b"x"))
            assert fsm.is_restoring.wait(WAIT_TIMEOUT)
            raft.shutdown().result(WAIT_TIMEOUT)
        assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError) and fsm.calls[-1] == "close"
        assert state_after_restart(tmp_path).applied == [b"a"]

    def test_snapshot_that_was_received_but_not_installed_is_removed(self, tmp_path):
        with leading(tmp_path, snapshot_interval=0.01) as raft:
            write(raft, b"a")
            members, store = raft._state.configuration, raft._node.snapshot_store
            assert isinstance(store, FileSnapshotStore)
            sink = store.create(1, raft.applied_index, raft.term, members, 1, raft._transport)
            sink.write(b"a")
            sink.close()
            eventually(lambda: not snapshots_in(tmp_path), "the snapshot is removed")
            assert raft._state.checkpoint.index == raft.applied_index

    def test_rejected_backup_leaves_the_old_state(self, tmp_path):
        fsm = DiskRecorder()
        with leading(tmp_path, fsm) as raft:
            write(raft, b"a")
            with pytest.raises(SnapshotFailedError, match="cannot read this backup"):
                raft.restore(*raw_backup(b"unreadable")).result(WAIT_TIMEOUT)
            write(raft, b"b")
        assert "snapshot" not in fsm.calls and fsm.calls.count("open") == 2
        assert state_after_restart(tmp_path).applied == [b"a", b"b"]

    def test_shutdown_during_the_trial_leaves_the_old_state(self, tmp_path):
        inside, gate = threading.Event(), threading.Event()
        with leading(tmp_path, DiskRecorder(restore=lambda: (inside.set(), gate.wait(WAIT_TIMEOUT)))) as raft:
            write(raft, b"a")
            future = raft.restore(*raw_backup(b"x"))
            assert inside.wait(WAIT_TIMEOUT)
            raft.shutdown()
            assert isinstance(future.exception(WAIT_TIMEOUT), RaftError)
            gate.set()
        assert state_after_restart(tmp_path).applied == [b"a"]

    @pytest.mark.parametrize("method", ["commit", "sync"])
    def test_accepted_backup_survives_a_failure_while_it_is_installed(self, tmp_path, method):
        fsm = DiskRecorder()
        with leading(tmp_path, fsm) as raft:
            write(raft, b"a")
            fsm.hooks[method] = disk_full
            raft.restore(*raw_backup(b"x")).exception(WAIT_TIMEOUT)
            assert raft.wait_stopped(WAIT_TIMEOUT)
        assert len(snapshots_in(tmp_path)) == 1
        assert state_after_restart(tmp_path).applied == [b"x"]


@pytest.fixture
def cluster(tmp_path) -> Iterator[Cluster]:
    with Cluster(root=tmp_path, settings=config(**CHECKPOINTS), fsm=DiskRecorder) as running:
        yield running.start()


def wipe_follower(cluster: Cluster) -> Member:
    """Stop and wipe a follower, and let the other members compact their logs."""
    cluster.write(3)
    cluster.check_nothing_lost()
    member = cluster.followers(cluster.leader())[0]
    cluster.stop(member.id)
    cluster.wipe(member.id)
    cluster.write(3)
    for other in cluster.followers(member):
        wait_until_compacted(other.raft)
        # A member that lagged during these writes needed a snapshot, which the test must not reuse or count.
        eventually(lambda id=other.id: not snapshots_in(cluster.directory(id)), "no snapshot is left")
        other.fsm.calls.clear()
    return member


def start_with(cluster: Cluster, member: Member, fsm: DiskRecorder) -> None:
    cluster._make_fsm = lambda: fsm
    cluster.start(member.id)
    cluster._make_fsm = DiskRecorder


@contextmanager
def held_transfers(member: Member, monkeypatch) -> Iterator[threading.Event]:
    """Block each snapshot that ``member`` receives until the block ends. The event shows that one has arrived."""
    from pyraft.core.roles import install_snapshot

    inside, gate, copy = threading.Event(), threading.Event(), install_snapshot._copy

    def held_copy(source, sink) -> int:
        inside.set()
        gate.wait(WAIT_TIMEOUT)
        return copy(source, sink)

    monkeypatch.setattr(install_snapshot, "_copy", held_copy)
    try:
        yield inside
    finally:
        gate.set()


@pytest.mark.slow
class TestClusters:
    def test_slow_peer_needs_one_snapshot_despite_frequent_checkpoints(self, cluster, monkeypatch):
        member = wipe_follower(cluster)
        term = cluster.leader().raft.term
        with held_transfers(member, monkeypatch) as is_receiving:
            cluster.start(member.id)
            assert is_receiving.wait(WAIT_TIMEOUT)
            for _ in range(3):
                cluster.write(3)
                leader = cluster.leader().raft
                eventually(
                    lambda raft=leader: raft._state.checkpoint.index >= raft.applied_index, "checkpoint"
                )
        cluster.check_nothing_lost()
        if cluster.leader().raft.term == term:  # a new leader knows nothing of the transfer
            assert member.fsm.calls.count("restore") == 1
            assert cluster.leader().fsm.calls.count("snapshot") == 1
        for id in cluster.members:
            eventually(lambda id=id: not snapshots_in(cluster.directory(id)), f"{id} has no snapshot left")
            wait_until_compacted(cluster.members[id].raft)
        result = cluster.leader().raft.verify_state(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        assert len(result.digests) == 3 and result.divergence is None

    def test_peer_that_dies_during_a_transfer_pins_nothing(self, cluster, monkeypatch):
        monkeypatch.setattr("pyraft.core.snapshot.retention._SILENT_TIMEOUTS", 2)
        member = wipe_follower(cluster)
        with held_transfers(member, monkeypatch) as is_receiving:
            cluster.start(member.id)
            assert is_receiving.wait(WAIT_TIMEOUT)
            cluster.cut_off(member.id)
            others = [other.id for other in cluster.followers(member)]
            cluster.write(3, among=others)
            for id in others:
                wait_until_compacted(cluster.members[id].raft)
                eventually(lambda id=id: not snapshots_in(cluster.directory(id)), "the snapshot is removed")

    def test_snapshot_is_aborted_when_its_peer_dies(self, cluster, monkeypatch):
        monkeypatch.setattr("pyraft.core.snapshot.retention._SILENT_TIMEOUTS", 2)
        member, snapshot = wipe_follower(cluster), Endless()
        for other in cluster.followers(member):
            other.fsm.snapshot = lambda: snapshot
        cluster.start(member.id)
        assert snapshot.started.wait(WAIT_TIMEOUT)
        cluster.stop(member.id)
        assert snapshot.released.wait(WAIT_TIMEOUT)
        for other in cluster.followers(member):
            assert not any("is waiting for" in text for text in other.raft.status().problems)

    def test_shutdown_aborts_the_installation_and_the_next_start_repeats_it(self, cluster):
        member, fsm = wipe_follower(cluster), SlowRestore()
        start_with(cluster, member, fsm)
        assert fsm.is_restoring.wait(WAIT_TIMEOUT)
        cluster.stop(member.id)
        assert member.raft.failure is None and fsm.calls == ["open", "close"]
        cluster.start(member.id)
        cluster.check_nothing_lost()

    def test_member_that_is_wiped_in_an_idle_cluster_is_rebuilt(self, cluster):
        cluster.check_nothing_lost()
        member = cluster.followers(cluster.leader())[0]
        cluster.stop(member.id)
        cluster.wipe(member.id)
        for other in cluster.followers(member):
            wait_until_compacted(other.raft)
        cluster.start(member.id)
        eventually(lambda: cluster.acknowledged[-1] in member.fsm.applied, "the member is rebuilt")

    def test_restarts_cause_no_divergence_report(self, cluster):
        for id in cluster.members:
            cluster.write(2)
            cluster.leader().raft.apply(b"invalid").exception(WAIT_TIMEOUT)
            cluster.stop(id)
            cluster.start(id)
            cluster.check_nothing_lost()

        def verified() -> bool:
            future = cluster.leader().raft.verify_state(WAIT_TIMEOUT)
            if future.exception(WAIT_TIMEOUT) is not None:
                return False
            assert future.result().divergence is None
            return len(future.result().digests) == 3

        eventually(verified, "all members are compared")
        assert not any(member.raft.status().divergences for member in cluster.members.values())

    def test_divergence_outlives_a_restart_and_ends_when_the_state_is_rebuilt_from_the_log(self, tmp_path):
        settings = config(**{**CHECKPOINTS, "trailing_logs": 1000})
        with Cluster(root=tmp_path, settings=settings, fsm=DiskRecorder).start() as cluster:
            cluster.check_nothing_lost()
            member = cluster.followers(cluster.leader())[0]
            member.fsm.hooks["apply"] = lambda: 1 / 0
            with suppress(ZeroDivisionError):  # the member may have become the leader
                cluster.write()
            for running in cluster.members.values():
                eventually(lambda raft=running.raft: raft.status().divergences, "the divergence is reported")
            eventually(lambda: member.raft.status().snapshot_index == member.raft.last_index, "checkpoint")
            cluster.stop(member.id)
            cluster.start(member.id)
            eventually(lambda: member.raft.status().divergences, "the divergence is reported again")

            cluster.stop(member.id)
            shutil.rmtree(cluster.directory(member.id) / "state")
            cluster.start(member.id)
            cluster.check_nothing_lost()
            for running in cluster.members.values():
                eventually(lambda raft=running.raft: not raft.status().divergences, "the report ends")

    def test_leader_whose_store_discards_snapshots_says_so(self, cluster):
        member = wipe_follower(cluster)
        for other in cluster.followers(member):
            other.raft._node.snapshot_store.list = list
        cluster.start(member.id)
        eventually(
            lambda: any("did not keep it" in text for text in cluster.leader().raft.status().problems),
            "the problem is reported",
        )

    def test_leader_without_room_for_the_snapshot_says_so_and_continues(self, cluster, monkeypatch):
        member = wipe_follower(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(ThreadRuntime, "disk_room", lambda *_: (1000, 10**9))
            cluster.start(member.id)
            eventually(
                lambda: any(
                    "no room for the snapshot" in text for text in cluster.leader().raft.status().problems
                ),
                "the problem is reported",
            )
            cluster.write(3)
            assert not member.fsm.applied
        cluster.check_nothing_lost()
        eventually(lambda: not cluster.leader().raft.status().problems, "the problem is cleared")

    @pytest.mark.parametrize("method", ["restore", "commit", "sync"])
    def test_member_that_fails_while_installing_a_snapshot_recovers(self, cluster, method, caplog):
        caplog.set_level(logging.CRITICAL)
        member = wipe_follower(cluster)
        start_with(cluster, member, DiskRecorder(**{method: disk_full}))
        assert member.raft.wait_stopped(WAIT_TIMEOUT) and isinstance(member.raft.failure, FSMFailedError)
        cluster.start(member.id)
        assert member.fsm.applied[:1] == cluster.leader().fsm.applied[:1]
        assert ("restore" in member.fsm.calls) == (method != "sync")
        cluster.check_nothing_lost()

    def test_restore_reaches_every_member_and_lost_leadership_changes_nothing(self, cluster):
        cluster.write(2)
        leader, inside, gate = cluster.leader(), threading.Event(), threading.Event()
        leader.fsm.hooks["restore"] = lambda: (inside.set(), gate.wait(WAIT_TIMEOUT))
        future = leader.raft.restore(*raw_backup(b"x"))
        eventually(lambda: inside.is_set() or future.done(), "the trial has started")
        cluster.cut_off(leader.id)
        assert isinstance(future.exception(WAIT_TIMEOUT), RaftError)
        gate.set()
        cluster.network.heal()
        cluster.check_nothing_lost()

        eventually(
            lambda: cluster.leader().raft.restore(*raw_backup(b"y")).exception(WAIT_TIMEOUT) is None,
            "restored",
        )
        cluster.acknowledged = [b"y"]
        cluster.check_nothing_lost()
        for member in cluster.members.values():
            assert member.fsm.applied[0] == b"y"
            eventually(lambda id=member.id: not snapshots_in(cluster.directory(id)), "no snapshot is left")
