"""The check of the pages that precedes the writing of a ``SqliteFSM``'s snapshot."""

import io
import os
import re
import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from pyraft import Log, LogType, Raft, RaftError, RaftShutdownError, StorageError
from pyraft.core.apply.persist import persist
from pyraft.store import SqliteFSM
from pyraft.store.sqlite import database
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.serve_processes import pyraft


class Names(SqliteFSM):
    """Its schema needs the application's collation and function."""

    schema = """
        CREATE TABLE t (name TEXT COLLATE backward PRIMARY KEY, n CHECK (twice(n) > n)) WITHOUT ROWID;
        CREATE INDEX doubled ON t (twice(n));
        CREATE VIRTUAL TABLE words USING fts5(text);
    """

    def configure(self, db):
        db.create_collation("backward", lambda a, b: (a < b) - (a > b))
        db.create_function("twice", 1, lambda n: 2 * n, deterministic=True)

    def execute(self, log):
        self.db.executemany("INSERT INTO t VALUES (?, ?)", [(f"name {n}", n) for n in range(1, 2000)])
        self.db.execute("INSERT INTO words VALUES ('some text')")


@pytest.fixture
def fsm(tmp_path):
    with closing(Names()) as fsm:
        fsm.open(str(tmp_path))
        fsm.apply(Log(1, 1, LogType.COMMAND, b""))
        fsm.commit({})
        yield fsm


def write(fsm, before_write=lambda size: None):
    snapshot, sink = fsm.snapshot(), io.BytesIO()
    try:
        persist(snapshot, sink, before_write)
    finally:
        snapshot.release()
    return io.BytesIO(sink.getvalue())


def test_an_intact_database_passes_without_the_code_of_its_class(fsm, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(fsm, "configure", None)
        copy = write(fsm)

    fsm.restore(copy)


@pytest.mark.parametrize("name", ["t", "doubled", "words_data"])
def test_a_corrupt_page_fails_the_snapshot_and_names_the_file(fsm, tmp_path, name):
    query = "SELECT rootpage, page_size FROM sqlite_master, pragma_page_size WHERE name = ?"
    [(page, size)] = fsm.reader().execute(query, (name,))
    fsm.close()
    [path] = tmp_path.glob("*.sqlite")
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(size), (page - 1) * size)
    fsm.open(str(tmp_path))

    with pytest.raises(StorageError, match=f"{path} is corrupt"):
        write(fsm)


def test_a_row_that_cannot_be_read_fails_the_snapshot(fsm, tmp_path):
    fsm.close()
    [path] = tmp_path.glob("*.sqlite")
    row = b"\x03\x1d\x02name 777"  # The header's size, and the types of a text of 8 bytes and of an integer.
    path.write_bytes(path.read_bytes().replace(row, b"\x7f" + row[1:]))
    fsm.open(str(tmp_path))

    with pytest.raises(StorageError, match="the table t has a malformed row"):
        write(fsm)
    fsm.restore(io.BytesIO(path.read_bytes()))  # An earlier backup with such a row can still be restored.


def test_a_read_error_fails_the_snapshot(fsm, tmp_path):
    snapshot = fsm.snapshot()
    [path] = tmp_path.glob("*.sqlite")
    error = sqlite3.OperationalError("disk I/O error")
    with (
        mock.patch.object(database, "find_corruption", side_effect=error),
        pytest.raises(StorageError) as caught,
    ):
        persist(snapshot, io.BytesIO())
    snapshot.release()

    assert f"{path} is corrupt or unreadable: disk I/O error" in str(caught.value)


def test_a_check_that_does_not_compile_is_no_sign_of_corruption(fsm, monkeypatch):
    monkeypatch.setattr(database, "_UNDEFINED", re.compile("(?!)"))  # No placeholder fits the schema's needs.

    fsm.restore(write(fsm))


def test_a_long_check_shows_progress_and_ends_at_a_shutdown(fsm, monkeypatch):
    monkeypatch.setattr(database, "_PROGRESS_STEPS", 100)
    sizes = []
    write(fsm, sizes.append)
    assert sizes[:20] == [0] * 20

    def shut_down_soon(size):
        sizes.append(size)
        if len(sizes) == 10:
            raise RaftShutdownError("stopping")

    sizes.clear()
    with pytest.raises(RaftShutdownError):
        write(fsm, shut_down_soon)
    assert set(sizes) == {0} and len(sizes) < 20


def test_a_survivor_with_such_a_row_can_still_be_recovered(tmp_path):
    def open_member():
        transport = InmemTransport(InmemNetwork(), "n1")
        return Raft.open(tmp_path, id="n1", fsm=Words(), bootstrap={"n1": "n1"}, transport=transport)

    class Words(SqliteFSM):
        schema = "CREATE TABLE t (name TEXT, n INTEGER); CREATE TABLE u (n)"

        def execute(self, log):
            self.db.execute(log.data.decode())

    with open_member() as raft:
        raft.apply(b"INSERT INTO t VALUES ('name 777', 777), ('', 0)", WAIT_TIMEOUT, forward=True).result()
    [path], row = tmp_path.glob("state/*.sqlite"), b"\x03\x1d\x02name 777"
    assert row in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(row, b"\x7f" + row[1:]))
    pyraft("recover", tmp_path, "--yes", "--no-copy")

    with open_member() as raft:
        raft.apply(b"INSERT INTO u VALUES (1)", WAIT_TIMEOUT, forward=True).result()
        with pytest.raises(RaftError, match="malformed row"):
            raft.snapshot().result(WAIT_TIMEOUT)
