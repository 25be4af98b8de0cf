"""A process that copies its own SQLite files drops its locks, and another process then opens them."""

import errno
import fcntl
import os
import shutil
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from examples.sqlite_log_store import SqliteLogStore
from pyraft.store.sqlite.database import Database

READER = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=0)
print(db.execute("PRAGMA schema_version").fetchall(), flush=True)
sys.stdin.read()
db.close()
"""


@contextmanager
def reader(path):
    """Keep a connection open in another process, and yield whether it could read."""
    command = [sys.executable, "-c", READER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield bool(process.stdout.readline())


@pytest.mark.skipif(sys.platform != "linux", reason="needs locks that belong to a descriptor")
def test_reader_leaves_the_files_of_a_copied_state_alone(tmp_path):
    shm = tmp_path / "db-shm"
    with closing(Database(tmp_path / "db", lambda connection: None)) as database:
        shutil.copy(database.path, tmp_path / "copy")
        with shm.open("ab") as file:
            file.write(b"end")
        with reader(database.path) as could_read:
            assert could_read
        assert (tmp_path / "db-wal").exists()
        assert shm.read_bytes().endswith(b"end"), "a truncation can kill the writer with SIGBUS"
    assert not (tmp_path / "db-wal").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="needs locks that belong to a descriptor")
def test_child_process_does_not_release_the_locks(tmp_path, monkeypatch):
    with closing(Database(tmp_path / "db", lambda connection: None)) as database:
        with monkeypatch.context() as child:
            child.setattr(os, "getpid", lambda: 0)
            database._in_use.close()
        for file in tmp_path.iterdir():
            file.read_bytes()
        with reader(database.path) as could_read:
            assert could_read
        assert (tmp_path / "db-wal").exists()


def test_state_opens_on_a_file_system_without_such_locks(tmp_path, monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    with closing(Database(tmp_path / "db", lambda connection: None)), reader(tmp_path / "db") as could_read:
        assert could_read


def test_example_store_survives_a_move_of_its_directory(tmp_path):
    with closing(SqliteLogStore(tmp_path / "old/db")) as store:
        (tmp_path / "old").rename(tmp_path / "new")
        store.set(b"term", b"1")
    with closing(SqliteLogStore(tmp_path / "new/db")) as store:
        assert store.get(b"term") == b"1"


def test_example_store_takes_its_lock_back_or_refuses_to_write(tmp_path):
    with closing(SqliteLogStore(path := tmp_path / "db")) as store:
        path.read_bytes()
        store.set(b"term", b"1")
        with reader(path) as could_read:
            assert not could_read
        path.read_bytes()
        with reader(path), pytest.raises(OSError, match="has opened"):
            store.set(b"term", b"2")
        with pytest.raises(OSError, match="has deleted"):
            store.set(b"term", b"3")
    with closing(SqliteLogStore(path)) as store:
        assert store.get(b"term") == b"1"
