"""The temporary views of ``configure`` block no migration, and a restart does not change what commands see of them."""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing

import pytest

from pyraft import command
from pyraft.store import SqliteFSM
from tests.support.sqlite_members import Member

pytestmark = pytest.mark.version_dependent

TABLES = """
    CREATE TABLE tasks (id INTEGER PRIMARY KEY, is_done);
    CREATE TABLE notes (text, spare);
    INSERT INTO tasks VALUES (1, 0), (2, 1);
"""
DONE = "CREATE TEMP VIEW done AS SELECT id FROM tasks WHERE is_done -- a comment"
FINISH = """CREATE TEMP TRIGGER finish INSTEAD OF INSERT ON Done
    BEGIN UPDATE tasks SET is_done = 1 WHERE id = new.id; END"""
REBUILD = """
    CREATE TABLE new_tasks (id INTEGER PRIMARY KEY, is_done NOT NULL);
    INSERT INTO new_tasks SELECT * FROM tasks;
    DROP TABLE tasks;
    ALTER TABLE new_tasks RENAME TO tasks;
"""
COPY = "INSERT INTO notes (text) SELECT * FROM done"
READ = "SELECT * FROM done"
DEFINITIONS = "SELECT name, sql FROM sqlite_temp_master ORDER BY name"
LOSE_THE_TRANSACTION = "INSERT OR ROLLBACK INTO tasks (id) VALUES (1)"


def application(temporary, migration="", tables=TABLES):
    """Return a class whose ``configure`` runs the statements ``temporary``, and that has a pending migration."""

    class First(SqliteFSM):
        schema = tables

        def configure(self, connection):
            for sql in temporary:
                connection.execute(sql)
            if connection.in_transaction:
                connection.execute("COMMIT")

        @command
        def run(self, statements: list[str]) -> list:
            return [self.db.execute(sql).fetchall() for sql in statements][-1]

    class Second(First, version=2, previous=First, compatible_with=1):
        def migrate(self, old: First) -> None:
            if callable(migration):
                migration(self.db)
            else:
                self.db.executescript(migration)

    return Second


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(kind, name="member"):
            (tmp_path / name).mkdir()
            return stack.enter_context(closing(Member(tmp_path / name, kind())))

        yield start


def run(member, *statements):
    return member.call(type(member.fsm).__base__.run, list(statements))


def rename_while_reading(db):
    db.execute("INSERT INTO notes (text) VALUES ('first'), ('second'), ('third')")
    for (name,) in db.execute("SELECT text FROM notes"):
        db.execute(f"CREATE TABLE draft ({name})")
        db.execute(f"ALTER TABLE draft RENAME {name} TO renamed")
        db.execute(f"ALTER TABLE draft RENAME TO {name}")
    db.execute("SELECT * FROM third")


LATER = 'CREATE TEMP VIEW "a later view" AS SELECT added FROM notes'
LATER_TRIGGER = "CREATE TEMP TRIGGER archive INSTEAD OF DELETE ON done BEGIN DELETE FROM later; END"
MIGRATIONS = {
    "a rebuild": ([], REBUILD),
    "a rebuild that then reads the view": ([], REBUILD + COPY),
    "a rebuild that drops the view": ([], "DROP VIEW done;" + REBUILD),
    "a rebuild that renames the old table": (
        [],
        """ALTER TABLE tasks RENAME TO old; CREATE TABLE tasks (id INTEGER PRIMARY KEY, is_done);
        INSERT INTO tasks SELECT * FROM old; DROP TABLE old""",
    ),
    "a replaced column": (
        [],
        """ALTER TABLE tasks DROP COLUMN is_done; ALTER TABLE tasks ADD COLUMN is_done;
        UPDATE tasks SET is_done = id - 1""",
    ),
    "a column that is renamed and back": (
        [LATER],
        "ALTER TABLE tasks RENAME is_done TO x; ALTER TABLE tasks RENAME x TO is_done;" + COPY,
    ),
    "a dropped trigger": ([], "DROP TRIGGER finish"),
    "a renamed table beside a later view": ([LATER], "ALTER TABLE notes RENAME TO remarks"),
    "a renamed column beside a later view": ([LATER], "ALTER TABLE notes RENAME spare TO extra"),
    "a dropped column beside a later view": ([LATER], "ALTER TABLE notes DROP COLUMN spare"),
    "a renamed table beside a later trigger": ([LATER_TRIGGER], "ALTER TABLE notes RENAME TO remarks"),
    "renamed tables under an open cursor": ([LATER], rename_while_reading),
}


@pytest.mark.parametrize(("more", "migration"), MIGRATIONS.values(), ids=MIGRATIONS)
def test_migration_succeeds_and_leaves_the_views_as_configured(start, more, migration):
    member = start(application([DONE, FINISH, *more], migration))
    configured = run(member, DEFINITIONS)
    member.try_migration()
    assert run(member, DEFINITIONS) == configured
    assert not isinstance(member.migrate(), str | Exception)
    assert run(member, DEFINITIONS) == configured
    assert run(member, "INSERT INTO done VALUES (1)", READ) == [(1,), (2,)]
    assert member.rows(READ) == [(1,), (2,)]


def test_migration_that_fails_without_the_views_too_reports_its_own_error(start):
    broken = "CREATE TABLE a (b, c); CREATE INDEX by_c ON a (c); ALTER TABLE a DROP COLUMN c"
    member = start(application([DONE, LATER], broken))
    configured = run(member, DEFINITIONS)
    with pytest.raises(Exception, match="error in index by_c"):
        member.try_migration()
    assert run(member, DEFINITIONS) == configured


def test_error_that_a_migration_catches_leaves_the_views_alone(start):
    def migration(db):
        db.set_trace_callback(statements.append)
        with pytest.raises(sqlite3.OperationalError, match="error in index by_spare"):
            db.executescript("CREATE INDEX by_spare ON notes (spare); ALTER TABLE notes DROP COLUMN spare")

    statements = []
    start(application([DONE], migration)).migrate()
    assert statements and not [sql for sql in statements if "TEMP VIEW" in sql]


def test_schema_may_alter_a_table_before_it_creates_that_of_a_view(start):
    tables = "CREATE TABLE a (b); ALTER TABLE a RENAME TO c; DROP VIEW IF EXISTS done;" + TABLES
    assert run(start(application([DONE], tables=tables)), READ) == [(2,)]


def test_view_still_fails_a_command_as_in_earlier_releases(start):
    assert "error in view a later view" in run(
        start(application([LATER])), "ALTER TABLE tasks RENAME TO jobs"
    )


@pytest.mark.parametrize("between", ["nothing", "commit", "restart", "a lost transaction", "a trial"])
@pytest.mark.parametrize(
    "change",
    [
        ["DROP VIEW done"],
        ["DROP TRIGGER finish"],
        ["DROP VIEW done", "SELECT * FROM missing"],
        ["DROP VIEW done", LOSE_THE_TRANSACTION],
        ["ALTER TABLE tasks RENAME is_done TO was_done", "ALTER TABLE tasks ADD COLUMN is_done DEFAULT 1"],
    ],
)
def test_next_command_sees_the_configured_views(start, change, between):
    member = start(application([DONE, FINISH], REBUILD if len(change) == 1 else ""))
    configured = run(member, DEFINITIONS)
    run(member, *change)
    if between == "a lost transaction":
        run(member, COPY)
        assert "UNIQUE" in run(member, LOSE_THE_TRANSACTION)
    elif between != "nothing":
        {"commit": member.commit, "restart": member.restart, "a trial": member.try_migration}[between]()
    assert run(member, DEFINITIONS) == configured
    assert run(member, "INSERT INTO done VALUES (1)", READ) == [(1,), (2,)]


def test_trigger_on_a_table_with_the_name_of_a_view_is_left_alone(start):
    temporary = [DONE, "CREATE TEMP VIEW notes AS SELECT 1"]
    member = start(application(temporary))
    temporary.append("CREATE TEMP TRIGGER noted AFTER INSERT ON main.notes BEGIN SELECT 1; END")
    member.restart()
    assert run(member, "DROP TABLE main.notes") == []
    assert run(member, READ) == [(2,)]


@pytest.mark.parametrize("temporary", [[], ["CREATE TEMP TABLE constants (a)"]])
def test_connection_without_views_does_no_further_work(start, temporary):
    member, statements = start(application(temporary, REBUILD)), []
    member.fsm.db.set_trace_callback(statements.append)
    assert run(member, "CREATE TABLE more (a)") == []
    member.commit()
    assert statements and not [sql for sql in statements if "sqlite_temp_master" in sql]
    names = [name for _, name, _ in member.fsm.db.run("PRAGMA database_list")]
    assert ("temp" in names) == bool(temporary)
