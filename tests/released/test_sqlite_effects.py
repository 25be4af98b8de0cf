"""Where the members of an earlier release agree on the effect of an entry, a member of this one has that effect too."""

import subprocess
import sys

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import PROJECT, environment
from tests.support.releases import code_of

pytestmark = pytest.mark.promise

EARLIER = "d3480bd1"  # A development version of 0.12, whose highest cluster version is 7.
PROGRAM = """
import sys
from contextlib import closing
from tempfile import mkdtemp

from pyraft import Log, command
from pyraft.store import SqliteFSM
from pyraft.store.domain.class_versions import try_migration

INSERT = "INSERT INTO items (name) VALUES (?)"


def attempt(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:
        return repr(error)


class Shop(SqliteFSM):
    schema = '''
        CREATE TABLE items (id INTEGER PRIMARY KEY, name);
        CREATE TABLE orders (item REFERENCES items);
        INSERT INTO items VALUES (1, 'tea');
    '''
    prepare = staticmethod(lambda db: None)

    def configure(self, connection):
        self.prepare(connection)

    @command
    def run(self, name: str) -> list:
        return list(CASES[name](self.db))


class NewShop(Shop, version=2, previous=Shop):
    def migrate(self, old):
        self.db.executescript(self.script)


def opened(fsm, version, directory=None):
    fsm.open(directory or mkdtemp(dir=sys.argv[1]))
    fsm.db.rules = lambda: version
    return closing(fsm)


def unbindable(db):
    for method, parameters in [(db.execute, [2**64]), (db.executemany, [[2**64]])] * 2:
        for _ in db.execute("SELECT 1 UNION SELECT 2"):
            yield attempt(method, INSERT, parameters), attempt(method, INSERT, parameters)


def dropped_after_use(db):
    db.execute("CREATE TABLE scratch (a)")
    db.executemany("INSERT INTO scratch VALUES (?)", [[1]])
    db.execute("DROP TABLE scratch")
    yield attempt(db.executemany, "INSERT INTO scratch VALUES (?)", [])
    yield attempt(db.execute, "INSERT INTO scratch VALUES (?)", [1, 2])


def misuse(db):
    cursor = db.cursor()
    cursor.close()
    yield attempt(cursor.execute, "SELECT * FROM scratch")
    yield attempt(db.execute, b"SELECT 1"), attempt(db.execute, ["SELECT 1"]), attempt(db.executemany, "SELECT 1", [])


def after_a_change(db):
    db.execute("CREATE VIEW IF NOT EXISTS names AS SELECT name || '' FROM items -- all")
    cursor = db.execute(INSERT, ["jam"])
    yield cursor.rowcount, cursor.lastrowid, db.execute("SELECT 1 + 1").description
    yield db.execute("SELECT sql FROM sqlite_master WHERE name = 'names'").fetchall()


CASES = {case.__name__: case for case in (unbindable, dropped_after_use, misuse, after_a_change)}
for version in 5, 6, 7:
    with opened(Shop(), version) as shop:
        for name in CASES:
            print(version, name, shop.run(name), shop.run(name))

# The order without an item fails a migration only if the word "replace" counts.
for script in [
    "-- replace nothing",
    "DROP TABLE IF EXISTS replacements",
    "SAVEPOINT replacing",
    "SELECT replace(name, 'a', 'b') FROM items",
    "UPDATE items SET name = replace(name, 'a', 'b')",
    "CREATE VIEW replaced AS SELECT 1",
]:
    directory, unenforced, shop = mkdtemp(dir=sys.argv[1]), Shop(), NewShop()
    unenforced.prepare = lambda db: db.execute("PRAGMA foreign_keys = OFF")
    with opened(unenforced, 7, directory):
        unenforced.db.execute("INSERT INTO orders VALUES (404)")
        unenforced.commit({})
    shop.script = f"UPDATE items SET name = ''; {script}"
    with opened(shop, 7, directory):
        print(script, attempt(try_migration, shop, 2, Log(1)))
"""


def test_entries_that_never_split_the_members_keep_their_effects(tmp_path):
    def effects(code):
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, tmp_path],
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            env=environment(PYTHONPATH=str(code), PYTHONSAFEPATH="1"),
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    assert effects(PROJECT) == effects(code_of(EARLIER))
