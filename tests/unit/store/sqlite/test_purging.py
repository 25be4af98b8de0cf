"""A purge's copy of a database has no deleted data, and no command can tell it from the original.

The copy depends on the release of SQLite, so every merge also runs this file with the system's library.
"""

# ruff: noqa: S608  (the tests write all values themselves)

import hashlib
import io
import itertools
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest

from pyraft import StorageError, StoreFullError, command
from pyraft._fsm.capabilities import POSITION_KEY, capabilities_of
from pyraft.store import SqliteFSM
from pyraft.store.sqlite import purging
from pyraft.testing.conformance.common import captured_bytes
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.erasure import MARK, files_with_mark
from tests.support.sqlite_members import Member


class Statements(SqliteFSM):
    schema = """
        CREATE TABLE tickets (owner TEXT CHECK (owner != ''));
        CREATE INDEX by_owner ON tickets (owner COLLATE backward);
        CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE ON CONFLICT ROLLBACK);
        CREATE TRIGGER counts AFTER DELETE ON tickets BEGIN INSERT INTO counted (name) VALUES (NULL); END;
        CREATE TABLE settings (key PRIMARY KEY, value, size AS (length(value))) WITHOUT ROWID;
    """
    __transient__ = ("calls",)

    def __init__(self):
        self.calls = itertools.count()

    def configure(self, db):
        db.create_collation("backward", lambda a, b: (a < b) - (a > b))
        db.create_function("next_call", 0, lambda: next(self.calls))
        db.row_factory = sqlite3.Row

    @command
    def run(self, statements: list[str]) -> None:
        for statement in statements:
            self.db.execute(statement)


class Migrated(Statements, version=2, previous=Statements):
    def migrate(self, old):
        self.db.execute("UPDATE tickets SET owner = upper(owner)")


class WithTemporaryTable(Statements):
    __transient__ = ("calls", "temp")

    def configure(self, db):
        super().configure(db)
        db.execute("CREATE TEMP TABLE cache (value)")


class Purged(Member):
    """A member that commits its position, as a server does."""

    def commit(self):
        self.state.commit({POSITION_KEY: b"%d" % self.index})

    def run(self, *statements):
        result = self.call(Statements.run, [*statements])
        self.commit()
        return result

    def start_copy(self, check=lambda size: None):
        self.commit()
        return closing(capabilities_of(self.sessions).start_copy(check))

    def purge(self, between=lambda: None):
        """Take the steps of a purge, and call ``between`` wherever a server may apply commands."""
        with self.start_copy() as copy:
            for long_step, short_step in (copy.write, copy.capture), (copy.compare, copy.stage):
                between()
                long_step()
                between()
                while not copy.catch_up(itertools.count().__next__):  # Each step's time is up at once.
                    between()
                short_step()
            self.commit()

    def visible(self):
        """Return all that a command can see, and the server's metadata."""
        queries = "SELECT rowid, type, name, sql FROM sqlite_master", "SELECT * FROM _pyraft_metadata"
        return self.digest(), [[*map(tuple, self.rows(query))] for query in queries]


@pytest.fixture
def start(tmp_path):
    members = []

    def start(fsm=None):
        members.append(Purged(tmp_path / f"n{len(members) + 1}", fsm or Statements()))
        members[-1].run(
            "INSERT INTO tickets VALUES ('ann'), ('bob'), ('cy')", "DELETE FROM tickets WHERE rowid = 1"
        )
        return members[-1]

    yield start
    for member in members:
        member.close()


def databases(tmp_path):
    return sorted(path.name for path in tmp_path.glob("n1/*.sqlite"))


def test_rows_of_a_table_with_a_check_keep_their_rowids(start, tmp_path):
    (member := start()).purge()

    assert [*map(tuple, member.rows("SELECT rowid, owner FROM tickets ORDER BY 1"))] == [
        (2, "bob"),
        (3, "cy"),
    ]
    assert databases(tmp_path) == ["state-2.sqlite"]


@pytest.mark.parametrize(
    "statements",
    [
        ["DROP TRIGGER counts", "DROP TABLE counted"],
        ["CREATE VIEW owners AS SELECT owner FROM tickets", "CREATE TABLE late (a)", "DROP INDEX by_owner"],
        ["PRAGMA user_version = 7", "ALTER TABLE tickets ADD COLUMN seat DEFAULT 5"],
        ["CREATE VIRTUAL TABLE places USING rtree(id, x0, x1)", "INSERT INTO places VALUES (4, 1, 2)"],
    ],
    ids=["sqlite_sequence alone", "order of the schema", "header and default", "R-tree"],
)
def test_the_copy_looks_like_the_original_even_after_a_restart(start, statements):
    member = start()
    member.run(*statements)
    before = member.visible()

    member.purge()

    assert member.visible() == before
    member.restart()
    assert member.visible() == before


@pytest.mark.parametrize("module", ["fts5", "FTS4"])
def test_no_file_keeps_a_deleted_row_or_word(start, tmp_path, module):
    member = start()
    member.run(f'CREATE VIRTUAL TABLE "the words" USING {module}(word)')
    for number in range(120):
        word = hashlib.sha256(b"%d" % number).hexdigest()[:8] + (MARK if number % 3 else "kept")
        owner = word * (1 + number % 7 * 60)
        member.run(f"INSERT INTO tickets VALUES ('{owner}')", f"INSERT INTO \"the words\" VALUES ('{word}')")
    member.run(
        f"DELETE FROM tickets WHERE owner LIKE '%{MARK}'",
        f"DELETE FROM \"the words\" WHERE word LIKE '%{MARK}'",
    )
    assert files_with_mark(tmp_path)

    member.purge()

    assert not files_with_mark(tmp_path)
    assert len(databases(tmp_path)) == 1
    assert len(member.rows("SELECT 1 FROM \"the words\" WHERE word MATCH '5feceb66kept'")) == 1


def random_command(random):
    number = random.randrange(6)
    statements = [
        f"INSERT INTO tickets (owner) VALUES ('t{number}' || next_call())",
        f"DELETE FROM tickets WHERE rowid % 6 = {number}",
        "INSERT INTO tickets (owner) VALUES ('')",  # This fails the command.
        f"INSERT INTO counted (name) VALUES ('{number}')",  # A conflict rolls back the whole batch.
        f"REPLACE INTO settings VALUES ({number}, last_insert_rowid() || date('2020-01-0{number + 1}'))",
        f"INSERT INTO words VALUES ('word{number}')",
        "UPDATE settings SET value = value || 'x' RETURNING size",
    ]
    return random.choices(statements, k=random.randint(1, 3))


@pytest.mark.parametrize("seed", range(6))
def test_the_commands_that_run_during_the_copy_have_their_effect_once(start, seed):
    members, random, batches = [start(), start()], Random(seed), itertools.count()

    def run_batches():
        for _ in range(random.randrange(4)):
            commands = [random_command(random) for _ in range(random.randint(1, 4))]
            if next(batches) == 6:
                commands.append(["CREATE INDEX by_value ON settings (value)", "ALTER TABLE tickets ADD seat"])
            results = [[each.call(Statements.run, command) for command in commands] for each in members]
            assert results[0] == results[1]
            for member in members:
                member.commit()

    for member in members:
        member.run("CREATE VIRTUAL TABLE words USING fts5(word)")
    members[0].purge(between=run_batches)
    run_batches()

    assert members[0].visible() == members[1].visible()
    assert next(members[0].fsm.calls) == next(members[1].fsm.calls)


def test_each_step_shortens_the_backlog_at_any_write_rate(start):
    member = start()
    with member.start_copy() as copy:
        copy.write()
        for _ in range(5):
            member.run("INSERT INTO tickets VALUES ('late')")
        for _ in range(4):
            assert not copy.catch_up(itertools.count().__next__)
            for _ in range(3):
                member.run("INSERT INTO tickets VALUES ('later')")
        assert copy.catch_up(itertools.count().__next__)


def assert_unchanged_by_failure(member, tmp_path, text, between=lambda: None):
    with pytest.raises(StorageError, match=text):
        member.purge(between)
    assert databases(tmp_path) == ["state-1.sqlite"]
    member.run("INSERT INTO tickets VALUES ('di')")
    assert len(member.rows("SELECT * FROM tickets")) == 3
    assert member.fsm.db.on_commit is None


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE tickets SET rowid = 1 WHERE rowid = 2",
        "UPDATE sqlite_master SET rowid = 99 WHERE name = 'by_owner'",
    ],
)
def test_a_copy_that_differs_is_refused(start, tmp_path, monkeypatch, damage):
    def restore_and_damage(path, objects, restore=purging._restore_objects):
        restore(path, objects)
        with closing(sqlite3.connect(path)) as db:
            Statements().configure(db)
            db.executescript(f"PRAGMA writable_schema = ON; {damage}")

    monkeypatch.setattr(purging, "_restore_objects", restore_and_damage)

    assert_unchanged_by_failure(start(), tmp_path, "has made a copy that differs")


def test_a_migration_ends_the_copy(start, tmp_path):
    member = start(Migrated())
    with member.start_copy() as copy:
        copy.write()
        copy.catch_up(float)
        copy.capture()
        copy.compare()
        member.migrate()
        member.commit()
        with pytest.raises(StorageError, match="a migration has run"):
            copy.catch_up(float)

    member.purge()
    assert [owner for (owner,) in member.rows("SELECT owner FROM tickets ORDER BY rowid")] == ["BOB", "CY"]


@pytest.mark.parametrize("failing_call", [1, 2], ids=["at the start", "during the copy"])
def test_a_lack_of_room_ends_the_copy(start, tmp_path, monkeypatch, failing_call):
    member, sizes = start(), []
    member.run(f"INSERT INTO settings SELECT value, zeroblob(4000) FROM json_each('{[*range(900)]}')")
    monkeypatch.setattr(purging, "_SYNC_BYTES", 4096)
    monkeypatch.setattr(purging, "_INSTRUCTIONS_PER_CHECK", 100)

    def check(size):
        sizes.extend([size] if size else [])
        if len(sizes) == failing_call:
            raise StoreFullError("no room")

    with pytest.raises(StorageError, match="no room"), member.start_copy(check) as copy:
        copy.write()

    assert 3_600_000 < sizes[0] < 5_000_000
    assert databases(tmp_path) == ["state-1.sqlite"]
    member.purge()


def test_a_failing_configure_ends_only_the_copy(start, tmp_path):
    errors = []

    class Failing(Statements):
        def configure(self, db):
            super().configure(db)
            if errors:
                raise errors.pop()

    def fail_next_connection():
        errors.append(KeyError("no extension"))

    assert_unchanged_by_failure(start(Failing()), tmp_path, "no extension", between=fail_next_connection)


@pytest.mark.parametrize("ending", ["restore", "restart"])
def test_a_restore_or_a_stop_waits_for_the_copy_and_keeps_its_own_files(start, tmp_path, ending):
    member, is_copying, may_go_on = start(), threading.Event(), threading.Event()
    snapshot, before = captured_bytes(member.sessions.snapshot()), member.digest()

    def check(size):
        if threading.current_thread() is not threading.main_thread():
            is_copying.set()
            may_go_on.wait(WAIT_TIMEOUT)

    with member.start_copy(check) as copy, ThreadPoolExecutor() as threads:
        writing = threads.submit(copy.write)
        is_copying.wait(WAIT_TIMEOUT)
        threads.submit(lambda: eventually(lambda: copy._is_closed) and may_go_on.set())
        if ending == "restart":
            member.restart()
        member.sessions.restore(io.BytesIO(snapshot))
        member.commit()
        writing.exception()
        with pytest.raises(StorageError, match="a restore or a stop"):
            copy.catch_up(float)

    assert len(databases(tmp_path)) == 1
    member.restart()
    assert member.digest() == before


def test_commands_must_wait_for_the_copy_only_if_they_can_use_another_database(start):
    with start().start_copy() as plain, start(WithTemporaryTable()).start_copy() as other:
        assert (plain.can_catch_up, other.can_catch_up) == (True, False)


def test_an_authorizer_and_query_only_in_configure_do_not_prevent_the_copy(start):
    class Guarded(Statements):
        def configure(self, db):
            super().configure(db)
            if type(db) is sqlite3.Connection:
                db.execute("PRAGMA query_only = ON")
                db.set_authorizer(lambda action, *_: int(action == sqlite3.SQLITE_ATTACH))

    start(Guarded()).purge()


def test_an_open_read_finishes_on_the_old_database_and_the_new_one_keeps_the_mode(start, tmp_path):
    member = start()
    (tmp_path / "n1/state-1.sqlite").chmod(0o640)
    cursor = (reader := member.fsm.reader()).execute("SELECT owner FROM tickets ORDER BY rowid")

    member.purge()
    member.run("DELETE FROM tickets")

    assert [owner for (owner,) in cursor] == ["bob", "cy"]
    assert reader.execute("SELECT owner FROM tickets").fetchall() == []
    assert (tmp_path / "n1/state-2.sqlite").stat().st_mode & 0o777 == 0o640
