"""Tests of what a ``SqliteFSM`` reports when its ``schema`` differs from the one that created the database."""

import io
import sqlite3
from contextlib import closing, contextmanager

import pytest

from pyraft import command
from pyraft.store import SqliteFSM
from pyraft.store._sessions import dispatch

SCHEMA = """
CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, a TEXT DEFAULT 'x;y', b INT CHECK (b IN (1, 2)));
CREATE TABLE odd ("(" INT, k INT, PRIMARY KEY (k)) STRICT, WITHOUT ROWID;
CREATE INDEX i ON t (a);
CREATE VIEW v AS SELECT a FROM t;
CREATE TRIGGER g AFTER INSERT ON t BEGIN DELETE FROM odd; END;
CREATE VIRTUAL TABLE f USING fts5(body);
"""


def release(script, setup=lambda connection: None, **arguments):
    class Tables(SqliteFSM, **arguments):
        schema = script

        def configure(self, connection):
            setup(connection)

        @command
        def run(self, sql: str) -> None:
            self.db.execute(sql)

    return Tables


@contextmanager
def opened(path, kind):
    with closing(kind()) as fsm:
        fsm.open(str(path))
        yield fsm


def names(fsm):
    return " ".join(difference.name for difference in dispatch.differences(fsm))


def reported(path, kind):
    with opened(path, kind) as fsm:
        return names(fsm)


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("CREATE TABLE ", "create table if not exists main.", ""),
        ("a TEXT", '/* a, (comment; */ "A" text -- it\'s\n', ""),
        ("a TEXT", "'a' TEXT", ""),
        ("ON t (a)", "ON [t](`a`)", ""),
        ("STRICT, WITHOUT ROWID", "WITHOUT ROWID, STRICT", ""),
        ("(body);\n", "( body ) -- the end", ""),
        ("a TEXT", "c, a TEXT", "t"),
        ("a TEXT", "a BLOB", "t"),
        ("a TEXT", "a TEXT UNIQUE", "t"),
        ("x;y", "X;y", "t"),
        ("(1, 2)", "(1, 3)", "t"),
        ('"(" INT, ', "", "odd"),
        ('"(" INT, k INT', 'k INT, "(" INT', "odd"),
        ("KEY (k)", "KEY (k), FOREIGN KEY (k) REFERENCES t", "odd"),
        ("STRICT, ", "", "odd"),
        ("INDEX i", "UNIQUE INDEX i", "i"),
        ("INDEX i", "INDEX j", "i j"),
        ("SELECT a", "SELECT b", "v"),
        ("AFTER", "BEFORE", "g"),
        ("(body)", "(body, title)", "f"),
        ("(body);", "(body); CREATE TABLE copy AS SELECT * FROM t", "copy"),
        ("CREATE INDEX", "nonsense; CREATE INDEX", "schema"),
        ("(body);", "(body); SELECT '\0", "schema"),
        (SCHEMA, "", "f g i odd t v"),
    ],
)
def test_edit_is_reported_by_the_objects_that_it_changes(tmp_path, old, new, expected):
    assert old in SCHEMA
    assert reported(tmp_path, release(SCHEMA)) == ""
    assert reported(tmp_path, release(SCHEMA.replace(old, new))) == expected


@pytest.mark.parametrize(
    ("old", "new", "statement"),
    [
        ("k INT,", "k INT, c TEXT DEFAULT '',", "alter table odd add column c text default ''"),
        ('"(" INT, ', "", 'ALTER TABLE odd DROP COLUMN "("'),
        ("id INTEGER", "n INTEGER", "ALTER TABLE t RENAME id TO n"),
        ("odd", "even", "ALTER TABLE odd RENAME TO even"),
        ("CREATE INDEX i ON t (a);", "", "DROP INDEX i"),
    ],
)
def test_command_that_follows_the_edit_ends_the_report(tmp_path, old, new, statement):
    reported(tmp_path, release(SCHEMA))
    with opened(tmp_path, edited := release(SCHEMA.replace(old, new))) as fsm:
        assert names(fsm)
        fsm.run(statement)
        assert not names(fsm)
    assert not reported(tmp_path, edited)


def test_imported_database_is_compared_only_with_later_edits(tmp_path):
    with (
        closing(sqlite3.connect(":memory:")) as source,
        opened(tmp_path, release("CREATE TABLE t (a)")) as fsm,
    ):
        source.executescript("CREATE TABLE t (a INT, b); CREATE TABLE other (c)")
        fsm.restore(io.BytesIO(source.serialize()))
        fsm.commit({})
        assert not names(fsm)

    assert reported(tmp_path, release("CREATE TABLE t (a, b)")) == ""
    assert reported(tmp_path, release("CREATE TABLE t (a, c)")) == "t"


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("a PRIMARY KEY, b INTEGER", ""),
        ("b, a, PRIMARY KEY (a), UNIQUE (b)", ""),
        ("a, b, c", "t"),
        ("b", "t"),
    ],
)
def test_restated_schema_may_have_its_own_wording(tmp_path, columns, expected):
    first = release("CREATE TABLE t (a PRIMARY KEY)")

    class Second(first, version=2, previous=first):
        def migrate(self, old):
            self.db.executescript("ALTER TABLE t ADD b INT; CREATE UNIQUE INDEX once ON t (b)")

    with opened(tmp_path, Second) as fsm:
        fsm.run("SELECT 1")

    assert reported(tmp_path, release(f"CREATE TABLE t ({columns})", version=2, previous=None)) == expected


def test_configure_may_change_the_connection_and_lose_a_function(tmp_path):
    def setup(connection):
        connection.create_function("twice", 1, lambda value: 2 * value, deterministic=True)
        connection.row_factory, connection.text_factory = lambda *_: None, bytes
        assert sqlite3.Cursor(connection).execute("PRAGMA database_list").fetchone()[2], "it needs a file"

    checked = "CREATE TABLE checked (a CHECK (twice(a) < 9));"
    reported(tmp_path, release(checked + SCHEMA, setup))
    with opened(tmp_path, release(checked.replace("9", "8") + SCHEMA, setup)) as fsm:
        assert names(fsm) == "checked"
        fsm.run("DROP TABLE checked")
        fsm.run("DROP INDEX i")

    assert reported(tmp_path, release(SCHEMA)) == ""


def test_edited_script_writes_no_file(tmp_path):
    reported(tmp_path, release(SCHEMA))

    assert (
        reported(tmp_path, release(f"{SCHEMA} ATTACH '{tmp_path}/x' AS x; CREATE TABLE x.t (a)")) == "schema"
    )
    assert not (tmp_path / "x").exists()
