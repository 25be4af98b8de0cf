"""Generated SQL has the same effect on plain ``sqlite3`` and on members that batch, restart and restore differently.

Set ``SQLITE_SEEDS=500`` for a longer run.
"""

# ruff: noqa: S608  (the commands are SQL text)

import io
import json
import os
import random
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from pyraft import Log
from pyraft._fsm.capabilities import capture_digest
from pyraft.store import SqliteFSM

SEEDS = range(int(os.environ.get("SQLITE_SEEDS", "12")))
TABLES = ["t0", "t1", "t2", "t3"]
COLUMNS = "id, parent, data_version, body"  # The full-text module runs a pragma named data_version.
WORDS = ["tea", "milk", "green tea", "page_size", "größe"]
ACTIONS = ["CASCADE", "CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION"]
FORBIDDEN = ["SELECT random()", "PRAGMA foreign_keys = OFF", "PRAGMA data_version", "COMMIT", "ANALYZE"]
REJECTED = "NotSupportedError"


class Generator(random.Random):
    """A source of commands. A command is a list of statements, and catches the errors of those marked with "?"."""

    def table(self, name, like):
        parent = self.choice(TABLES[: TABLES.index(like) + 1])
        key = self.choice(["", "", "AUTOINCREMENT"])
        rule = self.choice(
            ["", "", "UNIQUE", "NOT NULL", "CHECK (data_version < 25)", "UNIQUE ON CONFLICT ROLLBACK"]
        )
        options = self.choice(["", "", "STRICT", "" if key else "WITHOUT ROWID"])
        return (
            f"CREATE TABLE {name} (id INTEGER PRIMARY KEY {key}, parent INTEGER REFERENCES {parent} ON DELETE "
            f"{self.choice(ACTIONS)} ON UPDATE {self.choice(ACTIONS)}, data_version INT {rule}, body TEXT) {options}"
        )

    def number(self, below=30):
        return self.choice(["NULL", *range(below)])

    def insert(self, table):
        conflict = self.choice(["", "", "OR IGNORE", "OR REPLACE", "OR FAIL", "OR ROLLBACK"])
        rows = ", ".join(
            f"({self.choice(['NULL', self.number(8)])}, {self.choice(['NULL', self.number(4)])}, {self.number()}, "
            f"'{self.choice(WORDS)}')"
            for _ in range(self.randint(1, 2))
        )
        return [
            f"INSERT {conflict} INTO {table} ({COLUMNS}) VALUES {rows} {self.choice(['', 'RETURNING id'])}"
        ]

    def change(self, table):
        verb = self.choice(
            [
                f"DELETE FROM {table}",
                f"UPDATE {table} SET id = id + 3",
                f"UPDATE OR FAIL {table} SET data_version = 13",
                f"UPDATE {table} SET parent = {self.number(4)}",
                f"UPDATE {table} SET body = '{self.choice(WORDS)}'",
            ]
        )
        return [f"{verb} WHERE id % 4 = {self.randrange(4)}", "SELECT changes()"]

    def trigger(self, table):
        body = self.choice(
            [
                f"SELECT RAISE({self.choice(['ABORT', 'FAIL', 'ROLLBACK'])}, 'no')",
                "SELECT RAISE(IGNORE)",
                "INSERT INTO audit VALUES (NULL, new.body)",
                "INSERT INTO notes VALUES (new.body)",
            ]
        )
        event = f"{self.choice(['BEFORE', 'AFTER'])} {self.choice(['INSERT', 'UPDATE'])} ON {table}"
        return [
            f"CREATE TRIGGER g{self.randrange(9)} {event} WHEN new.data_version % 3 = 1 BEGIN {body}; END"
        ]

    def index(self, table):
        """Add a full-text index, which gets out of step with its table: it has no trigger for updates."""
        name = f"{table}_search"
        return [
            f"CREATE VIRTUAL TABLE {name} USING fts5 (body, content={table}, content_rowid=id)",
            f"CREATE TRIGGER {name}_add AFTER INSERT ON {table} BEGIN "
            f"INSERT INTO {name} (rowid, body) VALUES (new.id, new.body); END",
            f"CREATE TRIGGER {name}_remove AFTER DELETE ON {table} BEGIN "
            f"INSERT INTO {name} ({name}, rowid, body) VALUES ('delete', old.id, old.body); END",
            *[f"INSERT INTO {name} ({name}) VALUES ('rebuild')"] * self.randrange(2),
        ]

    def rebuild(self, table):
        spelling = self.choice([table, f'main."{table.upper()}" ; -- done', f"IF EXISTS /* old */ [{table}]"])
        return [
            self.table("fresh", table),
            f"INSERT INTO fresh SELECT {COLUMNS} FROM {table} ORDER BY id",
            f"DROP TABLE {spelling}",
            f"ALTER TABLE fresh RENAME TO {table}",
        ]

    def savepoint(self, table):
        return ["SAVEPOINT s", *self.step(), self.choice(["ROLLBACK TO s", "RELEASE s", "SELECT 1"])]

    def caught(self, table):
        return [f"?{sql}" for sql in self.choice([self.insert, self.change])(table)[:1]]

    def other(self, table):
        return [
            self.choice(
                [
                    f"SELECT * FROM {table} ORDER BY id",
                    f"SELECT rowid FROM {table}_search('tea') ORDER BY 1",
                    "SELECT rowid, rank FROM notes('tea') ORDER BY 1",
                    f"INSERT INTO notes VALUES ('{self.choice(WORDS)}')",
                    "INSERT INTO notes (notes) VALUES ('optimize')",
                    "DELETE FROM notes WHERE rowid % 2",
                    f"ALTER TABLE {table} ADD quick_check INT DEFAULT 1 CHECK (quick_check > 0)",
                    f"ALTER TABLE {table} DROP quick_check",
                    f"CREATE UNIQUE INDEX i{self.randrange(9)} ON {table} (data_version, lower(body))",
                    f"INSERT INTO audit VALUES ({2**63 - 1}, 'last'){self.choice(['', ', (NULL, 1)'])}",
                    "INSERT INTO audit VALUES (NULL, 'next')",
                    f"PRAGMA user_version = {self.randrange(9)}",
                    self.choice(
                        ["SELECT typo", "SELECT abs(-9223372036854775807 - 1)", "VACUUM", "RELEASE unknown"]
                    ),
                    self.choice(FORBIDDEN),
                ]
            )
        ]

    def step(self):
        kinds = {
            self.insert: 12,
            self.change: 5,
            self.other: 8,
            self.caught: 3,
            self.savepoint: 2,
            self.rebuild: 2,
        }
        kinds |= {self.trigger: 1, self.index: 1}
        return self.choices(list(kinds), kinds.values())[0](self.choice(TABLES))

    def commands(self):
        yield [
            "CREATE TABLE audit (id INTEGER PRIMARY KEY AUTOINCREMENT, body)",
            "CREATE VIRTUAL TABLE notes USING fts5 (body)",
            *(self.table(name, name) for name in TABLES),
        ]
        for _ in range(150):
            yield [sql for _ in range(self.choice([1, 1, 2, 3])) for sql in self.step()]


def run_statement(db, sql):
    try:
        return db.execute(sql.removeprefix("?")).fetchall()
    except sqlite3.IntegrityError as error:
        if not sql.startswith("?") or not db.in_transaction:
            raise
        return str(error)


def failure(error):
    if "AUTOINCREMENT" in str(error) or "disk is full" in str(error):
        return "out of IDs", ""
    return type(error).__name__, str(error)


def dump(db):
    schema = db.execute(
        "SELECT name, sql FROM sqlite_master WHERE name != '_pyraft_metadata' ORDER BY 1"
    ).fetchall()
    stored = [name for name, _ in schema if name in (*TABLES, "fresh", "audit", "notes", "sqlite_sequence")]
    rows = {name: db.execute(f"SELECT * FROM {name} ORDER BY 1").fetchall() for name in stored}
    return {"schema": schema, "version": db.execute("PRAGMA user_version").fetchall(), **rows}


def run_plain(db, command):
    """Run a command in its own transaction. A drop that changes other tables counts as rejected."""
    results = []
    db.execute("BEGIN")
    try:
        for sql in command:
            if sql in FORBIDDEN:
                return REJECTED, ""
            before = dump(db) if sql.startswith("DROP") else None
            results.append(run_statement(db, sql))
            if sql.startswith("CREATE VIRTUAL"):  # Otherwise, SQLite fails after rolling back the new table.
                db.execute("SAVEPOINT announce").execute("RELEASE announce")
            if before and any(
                rows != before[name] for name, rows in dump(db).items() if name in (*TABLES, "fresh")
            ):
                return REJECTED, ""
        db.execute("COMMIT")
        return "ok", results
    except sqlite3.Error as error:
        return failure(error)
    finally:
        db.rollback()


class Member(SqliteFSM):
    def __init__(self, directory, commit_rate):
        self.directory, self.commit_rate = str(directory), commit_rate
        self.uncommitted = []
        self.open(self.directory)

    def execute(self, log):
        return [run_statement(self.db, sql) for sql in json.loads(log.data)]

    def run(self, command):
        try:
            outcome = "ok", self.apply(Log(data=json.dumps(command).encode()))
        except sqlite3.Error as error:
            if self.is_fatal(error):
                raise
            outcome = failure(error)
        self.uncommitted.append((command, outcome))
        return outcome

    def end_batch(self):
        self.commit({b"index": b"1"})
        self.uncommitted = []

    def disturb(self, rng, peer):
        if rng.random() < self.commit_rate:
            self.end_batch()
        if rng.random() < 0.04:
            lost, self.uncommitted = self.uncommitted, []
            self.close()
            self.open(self.directory)
            assert [(command, self.run(command)) for command, _ in lost] == lost
        if rng.random() < 0.015:
            self.end_batch()
            peer.end_batch()
            assert capture_digest(self)() == capture_digest(peer)()
            snapshot, sink = peer.snapshot(), io.BytesIO()
            snapshot.persist(sink)
            snapshot.release()
            self.restore(io.BytesIO(sink.getvalue()))
            self.end_batch()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_members_agree_with_plain_sqlite(tmp_path, seed):
    rng, seen = Generator(seed), Counter()
    with (
        closing(sqlite3.connect(":memory:", isolation_level=None)) as plain,
        closing(Member(tmp_path / "a", 0.7)) as a,
        closing(Member(tmp_path / "b", 0.1)) as b,
    ):
        plain.execute("PRAGMA foreign_keys = ON")
        for command in rng.commands():
            expected, outcome = run_plain(plain, command), a.run(command)
            assert b.run(command) == outcome, command
            assert outcome == expected or (outcome[0] == REJECTED and expected[0] != "ok"), command
            seen[outcome[0]] += 1
            a.disturb(rng, b)
            b.disturb(rng, a)
            if not a.uncommitted:
                assert dump(a.reader()) == dump(plain), command
        for member in a, b:
            member.end_batch()
            assert dump(member.reader()) == dump(plain)
        assert capture_digest(a)() == capture_digest(b)()
    assert seen["ok"] > 20
    assert seen["IntegrityError"]
