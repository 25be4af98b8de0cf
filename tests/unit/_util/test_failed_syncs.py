"""No file relies on a sync that follows a failed one. See docs/design/storage.md."""

import errno
import os
import resource
import shutil
import sqlite3
from contextlib import closing, contextmanager

import pytest

from pyraft import Configuration, Log, LogType, StorageError
from pyraft._util import fs
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import SqliteFSM
from pyraft.transport import InmemNetwork, InmemTransport

pytestmark = pytest.mark.usefixtures("plain_fsync")

DATABASE = "state-1.sqlite"
MERGED_BYTES = 2 << 20  # A commit of this size merges the WAL into the database.


@contextmanager
def failing_sync(path, error=OSError):
    """Expect the block to raise, because a sync of ``path`` fails."""
    real = os.fsync

    def fsync(fd):
        if os.path.samestat(os.fstat(fd), path.stat()):
            raise OSError(errno.EIO, "failed sync")
        real(fd)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(error, match="failed sync"):
        patch.setattr(os, "fsync", fsync)
        yield


@contextmanager
def disk_image(path, stored):
    """Yield what the disk holds of ``path``: ``stored``, and whatever the block both writes and syncs."""
    image, dirty, pwrite, fsync = bytearray(stored), [], os.pwrite, os.fsync

    def write(fd, data, offset):
        if os.path.samestat(os.fstat(fd), path.stat()):
            dirty.append((offset, data))
        return pwrite(fd, data, offset)

    def sync(fd):
        fsync(fd)
        if os.path.samestat(os.fstat(fd), path.stat()):
            for offset, data in dirty:
                image[offset : offset + len(data)] = data

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "pwrite", write)
        patch.setattr(os, "fsync", sync)
        yield image


class Rows(SqliteFSM):
    schema = "CREATE TABLE rows (data)"

    def execute(self, log):
        self.db.execute("INSERT INTO rows VALUES (?)", (log.data,))

    def add(self, size):
        self.apply(Log(1, 1, LogType.COMMAND, b"x" * size))
        self.commit({})


@pytest.fixture
def rows(tmp_path):
    with closing(Rows()) as fsm:
        fsm.open(str(tmp_path))
        fsm.add(10)
        yield fsm


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_wal_is_not_merged_after_its_sync_has_failed(tmp_path, rows, has_snapshot):
    before = (tmp_path / DATABASE).read_bytes()
    with failing_sync(tmp_path / f"{DATABASE}-wal"):
        rows.sync()
    for attempt in (rows.sync, lambda: rows.add(MERGED_BYTES)):
        with pytest.raises(OSError, match="failed sync"):
            attempt()
    snapshot = rows.snapshot() if has_snapshot else None
    rows.close()
    if snapshot:
        snapshot.release()
    assert (tmp_path / DATABASE).read_bytes() == before


def test_failed_merge_counts_as_a_failed_sync(tmp_path, rows):
    rows.add(MERGED_BYTES)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (MERGED_BYTES * 3 // 2, limits[1]))
    try:
        with pytest.raises(sqlite3.OperationalError):
            rows.add(MERGED_BYTES)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    with pytest.raises(sqlite3.OperationalError):
        rows.sync()
    rows.close()
    assert (tmp_path / f"{DATABASE}-wal").exists()


def test_leftover_wal_is_rewritten_and_then_merged(tmp_path, rows):
    wal = tmp_path / f"{DATABASE}-wal"
    with failing_sync(wal):
        rows.sync()
    rows.close()
    visible = wal.read_bytes()
    with failing_sync(wal):
        rows.open(str(tmp_path))
    with disk_image(wal, bytes(len(visible))) as image:
        rows.open(str(tmp_path))
    assert image == visible
    rows.close()
    assert not wal.exists()


def test_merge_is_repeated_although_a_reader_has_kept_the_wal_index(tmp_path, rows):
    rows.add(MERGED_BYTES)
    with closing(sqlite3.connect(f"file:{tmp_path / DATABASE}?mode=ro", uri=True)) as reader:
        reader.execute("PRAGMA schema_version").fetchall()
        rows.close()
        with (tmp_path / DATABASE).open("r+b") as file:  # The disk has not stored these pages.
            file.seek(MERGED_BYTES // 2)
            file.write(bytes(8192))
        rows.open(str(tmp_path))
        rows.add(10)
        assert reader.execute("PRAGMA quick_check").fetchall() == [("ok",)]


def test_vote_that_a_restart_finds_survives_a_power_failure(tmp_path):
    data = tmp_path / "data.mdb"
    with closing(LMDBStore(tmp_path)) as store:
        meta_pages = data.read_bytes()[: 2 * resource.getpagesize()]
        store.set(b"vote", b"n2")
    with disk_image(data, meta_pages + data.read_bytes()[len(meta_pages) :]) as image:
        LMDBStore(tmp_path).close()
    data.write_bytes(image)
    with closing(LMDBStore(tmp_path)) as store:
        assert store.get(b"vote") == b"n2"


def test_journal_that_a_restart_finds_survives_a_power_failure(tmp_path):
    with closing(LMDBStore(tmp_path / "running")) as store:
        store.store_logs([Log(1, 1, LogType.COMMAND, b"entry")])
        journal = shutil.copytree(tmp_path / "running", tmp_path / "killed") / "pyraft.journal"
    with disk_image(journal, bytes(journal.stat().st_size)) as image:
        LMDBStore(journal.parent).close()
    assert image == journal.read_bytes()


@pytest.mark.parametrize("create", [fs.make_directory, lambda path: fs.write_durably(path, b"")])
def test_new_name_is_removed_if_its_sync_fails(tmp_path, create):
    with failing_sync(tmp_path):
        create(tmp_path / "new")
    assert not os.listdir(tmp_path)


def test_replaced_file_is_kept_if_the_sync_of_its_name_fails(tmp_path):
    fs.write_durably(tmp_path / "file", b"old")
    with failing_sync(tmp_path):
        fs.write_durably(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"


def test_current_is_written_again_before_the_older_database_is_deleted(tmp_path, rows):
    rows.close()
    shutil.copy(tmp_path / DATABASE, tmp_path / "state-2.sqlite")
    (tmp_path / "CURRENT").write_text("state-2.sqlite\n")
    (tmp_path / "CURRENT.tmp").touch()
    with failing_sync(tmp_path / "CURRENT.tmp"):
        rows.open(str(tmp_path))
    assert (tmp_path / DATABASE).exists()
    rows.open(str(tmp_path))
    assert not (tmp_path / DATABASE).exists()


def test_snapshot_keeps_its_files_while_the_disk_may_have_its_final_name(tmp_path):
    store = FileSnapshotStore(tmp_path)
    sink = store.create(1, 5, 1, Configuration.of_voters({"a": "a"}), 1, InmemTransport(InmemNetwork(), "a"))
    with failing_sync(tmp_path / "snapshots", StorageError):
        sink.close()
    assert store.list() == []
    with failing_sync(tmp_path / "snapshots", StorageError):
        FileSnapshotStore(tmp_path)
    assert list(tmp_path.glob("snapshots/*.tmp/state.bin"))
    FileSnapshotStore(tmp_path)
    assert not list(tmp_path.glob("snapshots/*"))


def test_partial_snapshot_frees_its_space_before_the_first_sync(tmp_path):
    (partial := tmp_path / "snapshots/1-5-1.tmp").mkdir(parents=True)
    (partial / "state.bin").touch()
    with failing_sync(tmp_path / "snapshots", StorageError):
        FileSnapshotStore(tmp_path)
    assert not partial.exists()


@pytest.mark.parametrize("size", [10, MERGED_BYTES])
@pytest.mark.parametrize("has_reader", [False, True])
def test_sync_flushes_the_wal_whatever_part_of_it_was_merged(tmp_path, rows, has_reader, size):
    if has_reader:
        rows.reader().execute("BEGIN").execute("SELECT * FROM rows").fetchall()
    rows.add(size)
    rows.add(10)
    with failing_sync(tmp_path / f"{DATABASE}-wal"):
        rows.sync()
