"""Tests for backing up a running cluster and restoring the backup."""

import contextlib
import gzip
import io
import os
import threading

import pytest

from pyraft import ConfigError, NotLeaderError, RaftShutdownError, ShutdownTimeoutError, SnapshotFailedError
from pyraft.snapshots import InmemSnapshotStore
from pyraft.snapshots.backup_file import can_rewind, check_backup
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, config, eventually


@pytest.fixture
def alone():
    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_snapshots=InmemSnapshotStore) as made:
        made.start().write(3)
        yield made


def test_idle_members_write_identical_backups_that_leader_can_restore(tmp_path):
    with Cluster(make_snapshots=InmemSnapshotStore) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()
        nonvoter = cluster.join("n9")
        leader.raft.add_nonvoter("n9", nonvoter.address).result(WAIT_TIMEOUT)
        last = leader.raft.barrier().result(WAIT_TIMEOUT)
        for night in range(2):
            for member in cluster.members.values():
                member.raft.wait_applied(last, WAIT_TIMEOUT)
                meta = member.raft.backup(tmp_path / member.id).result(WAIT_TIMEOUT)
                assert (meta.index, len(meta.configuration.servers)) == (last, 4), night
        assert len({(tmp_path / id).read_bytes() for id in cluster.members}) == 1
        before = list(leader.fsm.applied)
        leader.raft.apply(b"nonsense").result(WAIT_TIMEOUT)

        with pytest.raises(NotLeaderError):
            nonvoter.raft.restore(tmp_path / "n9").result(WAIT_TIMEOUT)
        leader.raft.restore(tmp_path / "n9").result(WAIT_TIMEOUT)

        for member in cluster.members.values():
            eventually(lambda m=member: m.fsm.applied == before, "all have the state of the backup")


def test_backup_and_restore_accept_open_files(alone):
    raft, file = alone.leader().raft, io.BytesIO(b"")
    future = raft.backup(file)

    assert future.result(WAIT_TIMEOUT) == future.meta
    with future.open() as state:
        assert state.read() in file.getvalue()
    file.seek(0)
    raft.apply(b"more").result(WAIT_TIMEOUT)
    raft.restore(file).result(WAIT_TIMEOUT)
    assert len(alone.leader().fsm.applied) == 3


def test_open_file_is_flushed_before_backup_completes(alone, tmp_path):
    raft = alone.leader().raft
    with (tmp_path / "backup").open("wb") as file:
        raft.backup(file).result(WAIT_TIMEOUT)
        assert check_backup(tmp_path / "backup")
    with open("/dev/full", "wb") as full:
        assert "No space left" in str(raft.backup(full).exception(WAIT_TIMEOUT))
        with contextlib.suppress(OSError):  # flushing the buffer on close fails too
            full.close()


class Pipe(io.RawIOBase):
    """A non-seekable stream, like a pipe."""

    def __init__(self, data):
        self._data = io.BytesIO(data)

    def read(self, size=-1):
        return self._data.read(min(size, 7))

    def readline(self, size=-1):
        return self._data.readline(size)


class ClaimsToSeek(Pipe):
    def seekable(self):
        return True

    def tell(self):
        return self._data.tell()


def gzip_stream(data, source=Pipe):
    return gzip.open(source(gzip.compress(data)))


def buffered_gzip_stream(data):
    return io.BufferedReader(gzip_stream(data))


@pytest.mark.quick
@pytest.mark.parametrize("source", [Pipe, io.BytesIO])
def test_compressed_database_is_recognized(alone, source):
    stream = gzip_stream(b"SQLite format 3\0" + bytes(200), source)
    assert can_rewind(stream) is (source is io.BytesIO)
    error = alone.leader().raft.restore(io.BufferedReader(stream)).exception(WAIT_TIMEOUT)
    assert "cannot import an SQLite database" in str(error)


@pytest.mark.quick
def test_seekable_file_is_inspected_before_the_restore_begins(alone, monkeypatch):
    raft, file = alone.leader().raft, io.BytesIO()
    raft.backup(file).result(WAIT_TIMEOUT)
    monkeypatch.setattr(InmemSnapshotStore, "create", None)

    assert isinstance(
        raft.restore(io.BytesIO(file.getvalue()[:-1])).exception(WAIT_TIMEOUT), SnapshotFailedError
    )
    assert "cannot import" in str(raft.restore(io.BytesIO(b"SQLite format 3\0")).exception(WAIT_TIMEOUT))


@pytest.mark.quick
@pytest.mark.parametrize("make", [io.BytesIO, Pipe, ClaimsToSeek, gzip_stream, buffered_gzip_stream])
def test_corrupt_backup_is_rejected_before_anything_changes(alone, make):
    leader, file = alone.leader(), io.BytesIO()
    leader.raft.backup(file).result(WAIT_TIMEOUT)
    intact = file.getvalue()
    last_index = leader.raft.last_index
    flipped = intact[:-25] + bytes([intact[-25] ^ 1]) + intact[-24:]

    for corrupt in (intact[:-1], intact[:-30], flipped, b"", b"text\n", bytes(100)):
        with pytest.raises(SnapshotFailedError):
            leader.raft.restore(make(corrupt)).result(WAIT_TIMEOUT)

    assert leader.raft.last_index == last_index
    alone.write(1)
    alone.check_nothing_lost()
    leader.raft.restore(make(intact)).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("name", ["missing", "."])
def test_invalid_backup_path_is_rejected(alone, tmp_path, name):
    raft = alone.leader().raft
    with pytest.raises(ConfigError, match="cannot open the backup"):
        raft.restore(tmp_path / name).result(WAIT_TIMEOUT)
    for invalid in (None, 5, object()):
        with pytest.raises(ConfigError):
            raft.restore(invalid)
        with pytest.raises(ConfigError, match="path or a file"):
            raft.backup(invalid)


def test_unwritable_backup_fails_and_server_continues(alone, tmp_path):
    raft = alone.leader().raft
    for target in (tmp_path, tmp_path / "missing" / "backup", io.StringIO(), io.BufferedReader(io.BytesIO())):
        with pytest.raises((SnapshotFailedError, ConfigError)):
            raft.backup(target).result(WAIT_TIMEOUT)
    alone.write(1)
    assert os.listdir(tmp_path) == []


class Hanging(io.BytesIO):
    def __init__(self):
        super().__init__()
        self.inside, self.unblock = threading.Event(), threading.Event()

    def write(self, data):
        self.inside.set()
        self.unblock.wait(WAIT_TIMEOUT)
        return super().write(data)


def test_blocked_backup_file_does_not_hang_snapshots_or_shutdown(alone):
    raft, file = alone.leader().raft, Hanging()
    future = raft.backup(file)
    assert file.inside.wait(WAIT_TIMEOUT)

    alone.write(1)
    assert raft.snapshot().result(WAIT_TIMEOUT).index == raft.applied_index
    error = raft.shutdown(0.05).exception(WAIT_TIMEOUT)

    assert isinstance(error, ShutdownTimeoutError)
    assert "Raft.backup" in str(error)
    assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError)
    file.unblock.set()


def test_on_disk_server_can_back_up_and_restore(tmp_path):
    with Cluster(["n1"], root=tmp_path, settings=config(SINGLE_SERVER_TIMEOUT)) as cluster:
        cluster.start().write(3)
        raft = cluster.leader().raft
        meta = raft.backup(str(tmp_path / "night")).result(WAIT_TIMEOUT)
        assert check_backup(tmp_path / "night").index == meta.index
        raft.restore(str(tmp_path / "night")).result(WAIT_TIMEOUT)
        cluster.stop("n1")
        cluster.start()
        eventually(lambda: len(cluster.leader().fsm.applied) == 3, "the backup's state survives the restart")
