"""Members repair an index whose expression has changed its value, and stay equal to those that need no repair."""

import random
import sqlite3
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from pyraft import command, command_context
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM
from pyraft.store.sqlite.writer import Writer
from tests.support.sqlite_members import Member

REPAIR = "rebuilding the indexes"
DELETE = "DELETE FROM prices WHERE id = 2"
UNDONE = "INSERT OR ROLLBACK INTO prices VALUES (1, 0)"
NOT_UNIQUE_LATER = [
    "CREATE TABLE codes (code)",
    "CREATE UNIQUE INDEX a_unique ON codes (code > 0) WHERE gross(code) % 10 = 0",
    "INSERT INTO codes VALUES (1), (2)",
]


class Prices(SqliteFSM):
    """Its function ``gross`` stands for one that an upgrade of SQLite has changed for even numbers.

    A recent SQLite finds a stale entry of ``by_gross`` by itself, but not one that the partial index lacks.
    """

    schema = """
        CREATE TABLE prices (id INTEGER PRIMARY KEY, net);
        CREATE INDEX by_gross ON prices (gross(net));
        CREATE INDEX rounded ON prices (net) WHERE gross(net) % 10 = 0;
        CREATE TABLE audit (note);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20)
        INSERT INTO prices SELECT i, i FROM n;
    """

    ignored_by_hook = ()

    def __init__(self, is_upgraded=True):
        self.gross = (lambda net: net * 10) if is_upgraded else (lambda net: net * 10 + 1 - net % 2)

    def configure(self, connection):
        connection.create_function("gross", 1, self.gross, deterministic=True)

    @command
    def run(self, sql: str, catches: bool = False) -> list:
        note = f"{command_context().uuid4()} {command_context().now}"
        self.db.execute("INSERT INTO audit VALUES (?)", [note])
        try:
            return [note, self.db.execute(sql).rowcount]
        except sqlite3.Error:
            if not catches:
                raise
            return [note, None]

    def session_ended(self, session, log):
        self.db.execute("INSERT INTO audit VALUES (?)", [session])
        with suppress(*self.ignored_by_hook):
            self.db.execute("DELETE FROM prices WHERE id = 4")


class Pruned(Prices, version=2, previous=Prices):
    def migrate(self, old):
        self.db.execute("INSERT INTO audit VALUES (?)", [str(command_context().uuid4())])
        self.db.execute(DELETE)


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a member of the new version, which may have been created by the old one."""
    with ExitStack() as stack:

        def start(name, *, is_stale, cls=Prices, before=()):
            member = stack.enter_context(closing(Member(tmp_path / name, Prices(is_upgraded=not is_stale))))
            for sql in before:
                member.call(Prices.run, sql)
            member.restart(cls())
            return member

        yield start


def is_whole(member):
    return member.rows("PRAGMA integrity_check") == [("ok",)]


@pytest.mark.parametrize("seed", range(10))
def test_stale_and_fresh_members_agree_in_any_batches(start, caplog, seed):
    rng = random.Random(seed)
    fresh, *stale = (start(name, is_stale=name != "fresh") for name in ("fresh", "single", "whole", "mixed"))
    choices = [
        "DELETE FROM prices WHERE id = {}",
        "UPDATE prices SET net = net + 100 WHERE id = {}",
        "REPLACE INTO prices VALUES ({}, 7)",
        "INSERT INTO prices (net) VALUES ({})",
        UNDONE,
    ]
    calls = [(rng.choice(choices).format(rng.randint(2, 20)), rng.random() < 0.3) for _ in range(15)]
    for call in [*calls, ("DELETE FROM prices WHERE id > 1", False), (UNDONE, False)]:
        expected = fresh.call(Prices.run, *call)
        assert [member.call(Prices.run, *call) for member in stale] == [expected] * 3
        stale[0].commit()
        if rng.random() < 0.3:
            stale[2].commit()
    assert {member.digest() for member in stale} == {fresh.digest()}
    assert all(map(is_whole, stale))
    assert caplog.text.count(REPAIR) == 3


@pytest.mark.parametrize("step", ["migrate", "try_migration", "end_a_session"])
def test_migration_trial_and_hook_repair_the_index_too(start, caplog, step):
    fresh, stale = start("fresh", is_stale=False, cls=Pruned), start("stale", is_stale=True, cls=Pruned)
    getattr(fresh, step)()
    assert REPAIR not in caplog.text
    getattr(stale, step)()
    assert stale.digest() == fresh.digest()
    assert len(stale.rows("SELECT * FROM prices")) == (20 if step == "try_migration" else 19)
    assert is_whole(stale) is (step != "try_migration")  # Members run a trial at different log indexes.


def test_entry_that_a_partial_index_has_kept_for_a_deleted_row_is_repaired(start):
    before = [
        "CREATE INDEX odd ON prices (-net) WHERE gross(net) % 10 = 1",
        "DROP INDEX by_gross",
        "DROP INDEX rounded",
    ]
    member = start("stale", is_stale=True, before=before)
    member.call(Prices.run, DELETE)
    member.call(
        Prices.run, "INSERT INTO audit SELECT net FROM prices INDEXED BY odd WHERE gross(net) % 10 = 1"
    )
    assert is_whole(member)


def test_hook_that_catches_the_error_is_repeated_too(start, monkeypatch):
    monkeypatch.setattr(Prices, "ignored_by_hook", [sqlite3.Error])
    member = start("stale", is_stale=True)
    member.end_a_session()
    assert member.rows("SELECT count(*) FROM prices UNION ALL SELECT count(*) FROM audit") == [(19,), (1,)]


def test_repeated_command_stores_its_time(start):
    clocks = set()
    for member in start("fresh", is_stale=False), start("stale", is_stale=True):
        member.call(Prices.run, DELETE)
        member.restart()
        clocks.add(member.fsm._replicated.clock)
    assert len(clocks) == 1


def test_direct_call_in_a_unit_test_repairs_the_index(tmp_path):
    with closing(Prices(is_upgraded=False)) as old:
        old.open(str(tmp_path))
    with closing(Prices()) as new:
        new.open(str(tmp_path))
        assert new.run(DELETE)[1] == 1
        assert len(new.reader().execute("SELECT * FROM audit").fetchall()) == 1


def test_trial_that_fails_after_the_repair_does_not_stop_the_member(start, monkeypatch):
    monkeypatch.setattr(
        Pruned, "migrate", lambda self, old: self.db.execute("DELETE FROM codes WHERE code = 2")
    )
    member = start("stale", is_stale=True, cls=Pruned, before=NOT_UNIQUE_LATER)
    with pytest.raises(UpdateNeededError, match="malformed"):
        member.try_migration()
    member.call(Prices.run, DELETE)
    assert len(member.rows("SELECT * FROM prices")) == 19


def test_index_that_cannot_be_rebuilt_does_not_block_the_repair_of_others(start, caplog):
    member = start("stale", is_stale=True, before=NOT_UNIQUE_LATER)
    assert member.call(Prices.run, DELETE) and member.rows("SELECT * FROM prices WHERE id = 2") == []
    assert "failed to rebuild the index a_unique" in caplog.text
    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        member.call(Prices.run, "DELETE FROM codes WHERE rowid = 2")


@pytest.mark.parametrize("is_stale", [False, True])
def test_damaged_table_still_stops_its_member(start, is_stale, caplog):
    member = start("damaged", is_stale=is_stale, before=["CREATE TABLE other AS SELECT 1 AS a"])
    [(page,)] = member.rows("SELECT rootpage FROM sqlite_master WHERE name = 'other'")
    member.close()
    directory = Path(member.directory)
    with (directory / (directory / "CURRENT").read_text().strip()).open("r+b") as file:
        file.seek((page - 1) * 4096)
        file.write(b"\xff")
    member.open(Prices())
    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        member.call(Prices.run, DELETE if is_stale else "DELETE FROM other WHERE a = 1")
    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        member.commit()
    assert REPAIR not in caplog.text


def replace_root_page(member, table, content=None):
    """Write ``content`` to the first page of ``table`` while the member is stopped, and return what it replaces."""
    [(page,)] = member.rows(f"SELECT rootpage FROM sqlite_master WHERE name = '{table}'")  # noqa: S608
    member.close()
    directory = Path(member.directory)
    with (directory / (directory / "CURRENT").read_text().strip()).open("r+b") as file:
        file.seek((page - 1) * 4096)
        replaced = file.read(4096)
        file.seek((page - 1) * 4096)
        file.write(content or replaced)
    member.open(Prices())
    return replaced


@pytest.mark.parametrize("has_computed_indexes", [False, True])
@pytest.mark.parametrize("index", ["CREATE INDEX by_owner ON accounts (owner)", "SELECT 1"])
def test_lost_write_under_a_plain_index_stops_the_member(start, caplog, index, has_computed_indexes):
    before = [f"CREATE TABLE accounts (owner {'UNIQUE' * ('INDEX' not in index)}, cents)", index]
    before += [] if has_computed_indexes else ["DROP INDEX by_gross", "DROP INDEX rounded"]
    member = start("damaged", is_stale=False, before=before)
    old_page = replace_root_page(member, "accounts")
    member.call(Prices.run, "INSERT INTO accounts VALUES ('bob', 500)")
    replace_root_page(member, "accounts", old_page)
    for _ in range(2):  # A restart does not hide the damage either.
        with pytest.raises(sqlite3.DatabaseError, match="malformed"):
            member.call(Prices.run, "INSERT INTO audit SELECT cents FROM accounts WHERE owner = 'bob'")
        member.close()
        member.open(Prices())
    assert (REPAIR in caplog.text) is has_computed_indexes


def test_only_indexes_that_depend_on_a_function_or_a_collation_are_rebuilt(start, caplog):
    before = [
        "CREATE TABLE pragma_index_list (a, b COLLATE nocase UNIQUE, kept AS (a + 1) STORED, derived AS (a + 2))",
        "CREATE INDEX plain ON pragma_index_list (a DESC, b COLLATE binary, kept)",
        "CREATE INDEX collated ON pragma_index_list (a COLLATE rtrim)",
        "CREATE INDEX 'gener\"ated' ON pragma_index_list (a, derived)",
        "CREATE TABLE keyed (name COLLATE nocase PRIMARY KEY, a) WITHOUT ROWID",
        "CREATE INDEX with_key ON keyed (a)",
        "CREATE INDEX by_net ON prices (net)",
    ]
    start("stale", is_stale=True, before=before).call(Prices.run, DELETE)
    names = 'by_gross, collated, gener"ated, rounded, sqlite_autoindex_pragma_index_list_1, with_key'
    assert f"can become stale: {names}\n" in caplog.text


def test_index_that_cannot_be_rebuilt_keeps_its_entries(start):
    before = [*NOT_UNIQUE_LATER[:2], "INSERT INTO codes VALUES (2), (1)"]
    member = start("stale", is_stale=True, before=before)
    member.call(Prices.run, DELETE)
    assert member.rows("SELECT rowid FROM codes INDEXED BY a_unique WHERE gross(code) % 10 = 0") == [(2,)]


def test_repair_is_committed_only_with_its_entry(start):
    member = start("stale", is_stale=True)
    member.call(Prices.run, DELETE)
    member.close()
    member.open(Prices())
    assert not is_whole(member)


def test_repair_that_loses_the_transaction_stops_the_member(start, monkeypatch):
    member = start("stale", is_stale=True, before=["CREATE INDEX a_note ON audit (note COLLATE nocase)"])
    member.call(Prices.run, "INSERT INTO audit VALUES ('earlier in the batch')")
    run = Writer.run

    def fail_once(writer, sql, parameters=()):
        if sql != 'REINDEX main."a_note"':
            return run(writer, sql, parameters)
        monkeypatch.undo()
        run(writer, sql)
        run(writer, "ROLLBACK")  # As SQLite does when the disk fails.
        writer._failure = error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR
        raise error

    monkeypatch.setattr(Writer, "run", fail_once)
    with pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
        member.call(Prices.run, DELETE)
