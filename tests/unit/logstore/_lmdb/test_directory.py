"""Tests that an open log store detects when its files are deleted, moved or replaced."""

import os
import shutil
from contextlib import closing

import pytest

from pyraft.errors import StorageError
from pyraft.log import Log
from pyraft.logstore import LMDBStore, LogCache


@pytest.fixture
def path(tmp_path):
    return tmp_path / "n1"


@pytest.fixture
def store(path):
    store = LMDBStore(path, sync=False)
    store.store_log(Log(1, 1, data=b"x"))
    store.set(b"vote", b"n1")
    yield store
    store.close()


def deleted(path):
    shutil.rmtree(path)


def moved_away(path):
    path.rename(path.with_name("old"))


def replaced_by_a_copy(path):
    copy = path.with_name("copy")
    shutil.copytree(path, copy)
    shutil.rmtree(path)
    copy.rename(path)


def without_its_journal(path):
    (path / "pyraft.journal").unlink()


def a_file_in_its_place(path):
    shutil.rmtree(path)
    path.write_text("")


CHANGES = {
    deleted: "n1 was deleted or moved while this server was running",
    moved_away: "n1 was deleted or moved while this server was running",
    a_file_in_its_place: "was deleted or moved",
    without_its_journal: "pyraft.journal was deleted or moved",
    replaced_by_a_copy: "data.mdb was replaced while this server was running",
}


@pytest.mark.parametrize(
    ("happens", "finding"), CHANGES.items(), ids=lambda value: getattr(value, "__name__", "")
)
def test_missing_directory_is_detected_and_writes_fail(path, store, happens, finding):
    store.check_files()

    happens(path)

    with pytest.raises(StorageError, match=finding):
        store.set(b"vote", b"n2")
    with pytest.raises(StorageError, match=finding):
        store.check_files()
    with pytest.raises(StorageError, match=finding):
        store.store_log(Log(2, 1, data=b"y"))


@pytest.mark.parametrize("keeps_writing", [False, True])
def test_backup_copied_over_open_files_is_detected(path, store, keeps_writing):
    """The inodes stay the same, but the content is older."""
    backup = shutil.copytree(path, path.with_name("backup"))
    store.store_log(Log(2, 1, data=b"y"))

    for name in ("pyraft.journal", "data.mdb"):
        older = (backup / name).read_bytes()
        with open(path / name, "r+b") as file:
            file.write(older)

    if keeps_writing:
        store.store_log(Log(3, 1, data=b"z"))

    with pytest.raises(StorageError, match="replaced while this server was running"):
        store.check_files()


def test_older_database_copied_over_open_one_is_detected(path, store):
    older = (path / "data.mdb").read_bytes()
    for number in range(3):
        store.set(b"vote", b"n%d" % number)

    with open(path / "data.mdb", "r+b") as file:
        file.write(older)

    with pytest.raises(StorageError, match="data.mdb was replaced"):
        store.check_files()


def test_older_database_is_detected_before_the_first_write_after_a_restart(path, store):
    older = (path / "data.mdb").read_bytes()
    for number in range(3):
        store.set(b"vote", b"n%d" % number)
    store.close()

    with closing(LMDBStore(path, sync=False)) as reopened:
        with open(path / "data.mdb", "r+b") as file:
            file.write(older)
        with pytest.raises(StorageError, match="data.mdb was replaced"):
            reopened.set(b"vote", b"other")


def test_normal_operation_is_not_reported_as_replacement(path, store):
    """Covers empty transactions, a full journal, and a lock file deleted because it looked stale."""
    (path / "pyraft.lock").unlink()
    for index in range(2, 60):
        store.store_log(Log(index, 1, data=bytes(20_000)))
        store.delete_range(1, index - 10)
        store.delete_range(1, index - 10)
        store.check_files()
    os.rename(path, path.with_name("other"))
    os.rename(path.with_name("other"), path)
    store.check_files()


def test_closed_store_ignores_deleted_directory(path, store):
    store.close()
    deleted(path)

    store.check_files()


def test_permission_error_is_not_reported_as_missing_directory(store, monkeypatch):
    def refuse(path):
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr("os.stat", refuse)

    store.check_files()


def test_log_cache_delegates_check_files(path, store):
    deleted(path)

    with pytest.raises(StorageError, match="was deleted or moved"):
        LogCache(8, store).check_files()
