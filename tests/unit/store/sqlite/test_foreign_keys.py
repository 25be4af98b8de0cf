"""A migration checks the foreign keys that it can have broken, and reads no other table."""

import os
import random
import sqlite3
from contextlib import closing, suppress

import pytest

from pyraft import command
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM
from pyraft.store.versions import NARROW_KEY_CHECKS
from tests.support.sqlite_members import Member

SEEDS = range(int(os.environ.get("SQLITE_SEEDS", "12")))
FAILED = "check of foreign keys after the migration failed"
SCHEMA = """
    CREATE TABLE Items (id INTEGER PRIMARY KEY, code TEXT, name UNIQUE, price, twice AS (price * 2) UNIQUE);
    CREATE UNIQUE INDEX by_code ON Items (code);
    CREATE INDEX by_price ON Items (price);
    CREATE TABLE sizes (a, b, label UNIQUE ON CONFLICT REPLACE, PRIMARY KEY (a, b)) WITHOUT ROWID;
    CREATE TABLE orders (item REFERENCES ITEMS, note, a, b, FOREIGN KEY (a, b) REFERENCES sizes);
    CREATE TABLE labels (code REFERENCES items (CODE), twice REFERENCES items (twice));
    CREATE TABLE details (id INTEGER PRIMARY KEY REFERENCES items, base, item AS (base + 1) REFERENCES items);
    CREATE TABLE nodes (id INTEGER PRIMARY KEY, parent REFERENCES nodes);
    CREATE TABLE notes (text);
    CREATE TABLE Übersicht (item REFERENCES items);
    INSERT INTO Übersicht VALUES (NULL);
    CREATE VIEW names AS SELECT id, name FROM items;
    CREATE TRIGGER removing INSTEAD OF DELETE ON names BEGIN DELETE FROM items WHERE id = old.id; END;
    INSERT INTO items VALUES (1, 'a', 'tea', 5), (2, 'b', 'jam', 6), (3, 'c', 'rye', 7);
    INSERT INTO sizes VALUES (1, 1, 'small'), (1, 2, 'large');
    INSERT INTO orders VALUES (1, '', 1, 1);
    INSERT INTO labels VALUES ('b', 14);
    INSERT INTO details VALUES (1, 0);
    INSERT INTO nodes VALUES (1, NULL), (2, 1);
"""
HARMLESS_FOR_ORDERS = [
    "ALTER TABLE orders ADD COLUMN paid DEFAULT 0",
    "ALTER TABLE main.items ADD color",
    "ALTER TABLE orders RENAME COLUMN note TO remark",
    "UPDATE orders SET note = 'new'",
    "UPDATE items SET price = 9 WHERE id = 1",
    "INSERT INTO items (id, code) VALUES (4, 'd')",
    "DELETE FROM orders WHERE 0",
    "CREATE INDEX by_item ON orders (item)",
    "DROP INDEX by_price",
    "CREATE TABLE tags (name PRIMARY KEY, item REFERENCES items)",
    "DROP TABLE notes",
]
BREAKING = [
    "DELETE FROM items",
    "DELETE FROM items WHERE id = 1",
    "DELETE FROM names WHERE id = 1",
    "DELETE FROM nodes WHERE id = 1",
    "DROP TABLE sizes",
    "DROP INDEX by_code",
    "INSERT INTO orders (item) VALUES (99)",
    "INSERT INTO orders (a, b) VALUES (2, 2)",
    "INSERT INTO sizes VALUES (3, 3, 'small')",
    "INSERT INTO items (id, name) VALUES (9, 'tea') ON CONFLICT (name) DO UPDATE SET id = 50",
    "REPLACE INTO items (id, name) VALUES (8, 'tea')",
    "UPDATE OR REPLACE items SET name = 'tea' WHERE id = 3",
    "UPDATE sizes SET label = 'small' WHERE b = 2",
    "UPDATE sizes SET b = b + 10",
    "UPDATE items SET id = 60 WHERE id = 1",
    "UPDATE items SET rowid = 61 WHERE id = 1",
    "UPDATE items SET _rowid_ = 62 WHERE id = 1",
    "UPDATE items SET Code = 'z' WHERE id = 2",
    "UPDATE items SET price = 70 WHERE id = 3",
    "UPDATE orders SET item = 99",
    "UPDATE Übersicht SET item = 99",
    "UPDATE details SET oid = 99",
    "UPDATE details SET base = 98",
    "UPDATE orders SET item = 99; ALTER TABLE orders RENAME item TO product",
    "UPDATE orders SET item = 99; ALTER TABLE orders RENAME TO sales",
    "DELETE FROM sizes; ALTER TABLE sizes RENAME TO formats",
    "DELETE FROM sizes; ALTER TABLE notes RENAME TO texts; ALTER TABLE sizes RENAME TO notes",
    "ALTER TABLE orders ADD other DEFAULT 99 REFERENCES items",
    "CREATE TABLE gifts (item REFERENCES items); INSERT INTO gifts VALUES (99); ALTER TABLE gifts RENAME TO presents",
    "CREATE TABLE gifts (item REFERENCES items (price))",
    "CREATE TABLE new (a, b, PRIMARY KEY (a, b)); DROP TABLE sizes; ALTER TABLE new RENAME TO sizes",
    "CREATE TRIGGER adding AFTER INSERT ON notes BEGIN REPLACE INTO items (id, name) VALUES (7, 'tea'); END; "
    "INSERT INTO notes VALUES (1)",
]


class Shop(SqliteFSM):
    schema = SCHEMA

    @command
    def run(self, sql: str) -> None:
        self.db.execute(sql)


class Migrated(Shop, version=2, previous=Shop):
    scripts = ()

    def migrate(self, old):
        for script in self.scripts:
            with suppress(sqlite3.DatabaseError):  # An earlier script may have removed what it needs.
                self.db.executescript(script)


class Unenforced(Shop):
    def configure(self, connection):
        connection.execute("PRAGMA foreign_keys = OFF")


def start(directory, version=NARROW_KEY_CHECKS, *, has_orphan=False):
    member = Member(directory, Unenforced(), version)
    if has_orphan:
        member.call(Unenforced.run, "INSERT INTO orders VALUES (404, '', NULL, NULL)")
    member.restart(Migrated())
    return closing(member)


def passes_trial(member, *scripts):
    member.fsm.scripts = scripts
    try:
        member.try_migration()
    except UpdateNeededError as error:
        assert FAILED in str(error)
        return False
    return True


def test_migration_that_breaks_a_key_fails_its_trial(tmp_path):
    with start(tmp_path) as member:
        for _ in range(2):  # The second time, its statements have been compiled before.
            assert [script for script in BREAKING if passes_trial(member, script)] == []
        assert passes_trial(member)


def test_existing_trigger_that_replaces_a_parent_is_noticed(tmp_path):
    with start(tmp_path) as member:
        member.call(Shop.run, BREAKING[-1].rpartition("; ")[0])
        assert not passes_trial(member, "INSERT INTO notes VALUES (1)")


@pytest.mark.parametrize("seed", SEEDS)
def test_narrow_check_decides_as_the_full_check_does(tmp_path, seed):
    rng = random.Random(seed)
    statements = [part for script in BREAKING[:-1] + HARMLESS_FOR_ORDERS * 4 for part in script.split("; ")]
    with start(tmp_path / "narrow") as narrow, start(tmp_path / "full", NARROW_KEY_CHECKS - 1) as full:
        for _ in range(20):
            scripts = rng.choices(statements, k=rng.randint(1, 4))
            assert passes_trial(narrow, *scripts) == passes_trial(full, *scripts), scripts


@pytest.mark.parametrize("version", [NARROW_KEY_CHECKS - 1, NARROW_KEY_CHECKS])
def test_old_orphan_blocks_an_unrelated_migration_only_while_older_members_may_run(tmp_path, version):
    with start(tmp_path, version, has_orphan=True) as member:
        passed = [script for script in HARMLESS_FOR_ORDERS if passes_trial(member, script)]
        assert passed == (HARMLESS_FOR_ORDERS if version == NARROW_KEY_CHECKS else [])


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        ("REPLACE INTO items (id, name) VALUES (8, ?)", [["tea"]]),
        ("INSERT INTO orders (item) VALUES (?)", []),
    ],
)
def test_checked_keys_do_not_depend_on_the_cache_of_statements(tmp_path, monkeypatch, sql, rows):
    def parameters(db):
        db.execute("SELECT 1").fetchall()
        yield from rows

    monkeypatch.setattr(Migrated, "migrate", lambda self, old: self.db.executemany(sql, parameters(self.db)))
    with start(tmp_path, has_orphan=not rows) as member:
        assert [passes_trial(member), passes_trial(member)] == [False, False]


def test_migration_stores_the_same_schema_at_either_version(tmp_path):
    digests = set()
    for version in NARROW_KEY_CHECKS - 1, NARROW_KEY_CHECKS:
        with start(tmp_path / str(version), version) as member:
            member.fsm.scripts = [
                *HARMLESS_FOR_ORDERS,
                "CREATE VIEW one AS SELECT 1",
                BREAKING[-1].rpartition("; ")[0],
            ]
            member.migrate()
            digests.add(tuple(member.rows("SELECT sql FROM sqlite_master")))
    assert len(digests) == 1


def test_nothing_is_checked_if_the_application_has_turned_the_keys_off(tmp_path, monkeypatch):
    monkeypatch.setattr(Migrated, "configure", Unenforced.configure, raising=False)
    with start(tmp_path) as member:
        assert passes_trial(member, "DELETE FROM items")


def test_entry_decides_as_its_trial_does(tmp_path):
    with start(tmp_path / "passes", has_orphan=True) as member:
        member.fsm.scripts = HARMLESS_FOR_ORDERS
        member.migrate()
        assert member.rows("SELECT item, remark, paid FROM orders") == [(1, "", 0), (404, "", 0)]
    with start(tmp_path / "fails") as member:
        member.fsm.scripts = ["UPDATE orders SET item = 99"]
        with pytest.raises(UpdateNeededError, match="row 1 of orders references a missing row of ITEMS"):
            member.migrate()


@pytest.mark.parametrize("script", ["ALTER TABLE orders ADD paid", "UPDATE items SET price = 9 WHERE id = 1"])
def test_work_of_a_small_migration_does_not_grow_with_the_rows(tmp_path, script):
    with start(tmp_path) as member:
        steps = []
        for _ in range(2):
            steps.append(0)
            member.fsm.db.set_progress_handler(lambda: steps.append(steps.pop() + 1), 10)
            assert passes_trial(member, script)
            member.fsm.db.set_progress_handler(None, 0)
            member.call(
                Shop.run,
                "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 5000) "
                "INSERT INTO orders SELECT 1, '', 1, 1 FROM n",
            )
        assert steps[1] < steps[0] * 1.5
