"""A deletion does not write the pages that it frees, and a snapshot has zeros in their place."""

import io
import sqlite3
import struct
from contextlib import ExitStack, closing
from random import Random

import pytest

from pyraft import Log
from pyraft._fsm.capabilities import capture_digest
from pyraft.store import SqliteFSM
from tests.support.sessions_on_disk import persisted

SECRET = b"deleted!"
ROWS = "SELECT rowid, * FROM kept UNION ALL SELECT rowid, * FROM erased"
FIRST_TRUNK, FREE_COUNT = 32, 36  # Offsets in the header of a database.


class Documents(SqliteFSM):
    schema = "CREATE TABLE kept (body); CREATE TABLE erased (body)"

    def __init__(self, page_size, auto_vacuum):
        self.script = f"PRAGMA page_size = {page_size}; PRAGMA auto_vacuum = {auto_vacuum}"

    def configure(self, connection):
        connection.executescript(self.script)

    def execute(self, log):
        sql, _, value = log.data.partition(b";")
        self.db.execute(sql.decode(), [value] if value else [])

    def run(self, sql, value=b""):
        self.apply(Log(1, 1, data=sql.encode() + b";" + value))

    def fill(self, page_size, pages):
        """Write rows of many sizes, so that the pages of the two tables alternate."""
        random, remaining = Random(1), pages * page_size
        while remaining > 0:
            size = random.choice([page_size // 5, page_size * 3, page_size * pages // 8])
            self.run("INSERT INTO erased VALUES (?)", SECRET * (size // len(SECRET)))
            self.run("INSERT INTO kept VALUES (?)", random.randbytes(page_size * 3 // 2))
            remaining -= size
        self.commit({})


@pytest.fixture
def opened(tmp_path):
    with ExitStack() as stack:

        def open_documents(name, page_size=512, auto_vacuum="NONE"):
            fsm = stack.enter_context(closing(Documents(page_size, auto_vacuum)))
            fsm.open(str(tmp_path / name))
            return fsm

        yield open_documents


def snapshot_of(fsm):
    data = persisted(snapshot := fsm.snapshot())
    snapshot.release()
    return data


def number_at(data, offset):
    return int.from_bytes(data[offset : offset + 4])


def check_copy(peer, data, rows, digest):
    peer.restore(io.BytesIO(data))
    peer.commit({})
    assert peer.reader().execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert peer.reader().execute(ROWS).fetchall() == rows
    assert capture_digest(peer)() == digest
    peer.fill(512, 40)  # This reuses the blank pages.
    assert peer.reader().execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_deletion_writes_a_small_part_of_what_it_frees(opened, tmp_path):
    with closing(opened("leader", 4096)) as fsm:
        fsm.run("INSERT INTO erased VALUES (?)", SECRET * 100_000)
        fsm.commit({})
    fsm = opened("leader", 4096)
    fsm.run("DELETE FROM erased")
    fsm.commit({})
    assert (tmp_path / "leader" / "state-1.sqlite-wal").stat().st_size < 80_000


@pytest.mark.parametrize(
    ("page_size", "auto_vacuum", "pages"),
    [
        *((1 << bits, "NONE", 24) for bits in range(10, 17)),
        # A trunk of this size lists 120 leaves, and the database takes several chunks.
        *((512, mode, 1500) for mode in ("NONE", "INCREMENTAL", "FULL")),
        (65536, "INCREMENTAL", 24),
    ],
)
def test_snapshot_has_the_live_rows_and_no_deleted_one(opened, page_size, auto_vacuum, pages):
    fsm = opened("leader", page_size, auto_vacuum)
    fsm.fill(page_size, pages)
    fsm.run("DELETE FROM erased WHERE rowid > 0")
    fsm.commit({})
    rows, digest = fsm.reader().execute(ROWS).fetchall(), capture_digest(fsm)()
    in_wal = snapshot_of(fsm)
    fsm.close()

    for data in in_wal, snapshot_of(opened("leader")):  # Closing has moved the free list into the file.
        assert SECRET not in data
        assert number_at(data, FREE_COUNT) >= (0 if auto_vacuum == "FULL" else pages // 2)
        check_copy(opened(f"peer {data is in_wal}"), data, rows, digest)


def test_snapshot_of_an_open_transaction_has_no_deleted_row(opened):
    fsm = opened("leader")
    fsm.fill(512, 200)
    fsm.run("DELETE FROM erased")
    data = fsm.snapshot()
    fsm.commit({})
    assert SECRET not in data
    check_copy(opened("peer"), data, fsm.reader().execute(ROWS).fetchall(), capture_digest(fsm)())


@pytest.mark.parametrize("is_reopened", [False, True], ids=["list in the wal", "list in the file"])
def test_commands_that_reuse_and_free_pages_do_not_change_a_snapshot(opened, is_reopened):
    fsm = opened("leader")
    fsm.fill(512, 1500)
    fsm.run("DELETE FROM erased")
    fsm.commit({})
    if is_reopened:
        fsm.close()
        fsm = opened("leader")
    rows, digest = fsm.reader().execute(ROWS).fetchall(), capture_digest(fsm)()
    expected, snapshot, chunks = snapshot_of(fsm), fsm.snapshot(), []

    def write():
        fsm.run("DELETE FROM kept")
        fsm.fill(512, 200)

    write()
    for chunk in snapshot.stream().chunks():
        chunks.append(chunk)
        write()
    snapshot.release()

    assert len(chunks) > 2
    assert b"".join(chunks) == expected
    check_copy(opened("peer"), expected, rows, digest)


@pytest.fixture
def damage(opened, tmp_path):
    """An intact file, and a function that overwrites a number in it and returns it with its snapshot."""
    with closing(opened("leader")) as fsm:
        fsm.fill(512, 300)
        fsm.run("DELETE FROM erased")
        fsm.commit({})
    path = tmp_path / "leader" / "state-1.sqlite"
    intact = path.read_bytes()

    def overwrite(offset, number):
        struct.pack_into(">I", data := bytearray(intact), offset, number)
        path.write_bytes(data)
        with closing(opened("leader")) as fsm:
            # A stored snapshot would fail its check, but a peer receives the stream.
            streamed = b"".join((snapshot := fsm.snapshot()).stream().chunks())
            snapshot.release()
            return data, streamed

    return intact, overwrite


def test_inconsistent_list_is_reported_and_nothing_is_blanked(damage, opened, caplog):
    (intact, overwrite), peer = damage, opened("peer")
    first = number_at(intact, FIRST_TRUNK)
    trunk, pages = (first - 1) * 512, len(intact) // 512
    second = (number_at(intact, trunk) - 1) * 512
    for name, (offset, number) in {
        "cycle": (second, first),
        "trunk after the end": (trunk, pages + 1),
        "table as a trunk": (trunk, 2),
        "list ends early": (trunk, 0),
        "no list": (FIRST_TRUNK, 0),
        "wrong total": (FREE_COUNT, number_at(intact, FREE_COUNT) - 1),
        "too many leaves": (trunk + 4, 2**32 - 1),
        "leaf 0": (trunk + 8, 0),
        "header as a leaf": (trunk + 8, 1),
        "leaf after the end": (trunk + 8, pages + 1),
        "repeated leaf": (trunk + 8, number_at(intact, second + 8)),
    }.items():
        caplog.clear()
        damaged, snapshot = overwrite(offset, number)
        assert snapshot == damaged, name
        assert "the list of free pages is corrupt" in caplog.text, name
        with pytest.raises(ValueError, match="corrupt"):
            peer.restore(io.BytesIO(snapshot))


def test_copy_is_rejected_if_a_consistent_list_names_a_page_in_use(damage, opened):
    """No check of a row could tell that the last page of a long value was blanked."""
    (intact, overwrite), peer = damage, opened("peer")
    with closing(sqlite3.Connection(":memory:")) as db:
        db.deserialize(intact[:18] + b"\1\1" + intact[20:])  # These bytes turn the WAL off.
        [(body,)] = db.execute("SELECT body FROM kept WHERE rowid = 1")
        [(root,)] = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'kept'")
    first_leaf = (number_at(intact, FIRST_TRUNK) - 1) * 512 + 8
    for page in root, intact.index(body[:16]) // 512 + 1, intact.index(body[-16:]) // 512 + 1:
        with pytest.raises(ValueError, match="corrupt"):
            peer.restore(io.BytesIO(overwrite(first_leaf, page)[1]))


def test_the_only_free_page_is_blank_although_it_is_a_trunk(opened):
    fsm = opened("source")
    fsm.run("INSERT INTO erased VALUES (?)", SECRET * 80)  # This takes one overflow page.
    fsm.run("DELETE FROM erased")
    fsm.commit({})

    data = snapshot_of(fsm)

    assert number_at(data, FREE_COUNT) == 1 and SECRET not in data
