"""A ``SqliteFSM`` keeps no state outside its database, and finds its rows after an upgrade of SQLite."""

import re
from contextlib import closing
from io import BytesIO
from textwrap import indent

import pytest

from pyraft import Log, command
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM, encode_call
from tests.support.class_shapes import DEFINITIONS, load
from tests.support.sqlite_members import Member

CLASS = """
from pyraft.store import SqliteFSM

class Repository:
    def __init__(self, owner):
        self.owner = owner

    def add(self, n):
        self.owner.db.execute("INSERT INTO sales VALUES (?)", [n])

class Shop(SqliteFSM):
    schema = "CREATE TABLE sales (n)"
    last, RATES, log = 0, {{"tea": [5]}}, logging.getLogger("shop")
    basket = None
    {line}

    def __init__(self):
        self.taken, self.ids, self.dice, self.sales = [], count(), Random(1), Repository(self)

    def configure(self, connection):
        connection.executescript({script!r})

    @command
    def step(self, n: int):
{step}

class Shop(Shop, version=2, previous=Shop):
    def migrate(self, old):
        self.db.executescript({migration!r})
"""
AUDIT = "CREATE TEMP TABLE seen (n); CREATE TEMP TRIGGER noted AFTER INSERT ON seen BEGIN SELECT 1; END"


def define(step="pass", script="", line="", migration=""):
    return load(
        DEFINITIONS + CLASS.format(step=indent(step, " " * 8), script=script, line=line, migration=migration)
    )


@pytest.mark.parametrize(
    ("parts", "names"),
    [
        ({"step": "self.last += 1"}, '"last"'),
        ({"step": "self.new = n"}, '"new"'),
        ({"step": "Shop.last = n"}, '"last"'),
        ({"step": "self.taken.append(n)"}, '"taken"'),
        ({"step": "if self.basket:\n    self.basket.append(n)"}, '"basket"'),
        ({"step": "rates = self.RATES.get('tea')\nrates[0] = n"}, '"RATES"'),
        ({"step": "rates = self.RATES['tea']\nrates += [n]"}, '"RATES"'),
        ({"step": "rates = Shop.RATES\nrates |= dict(n=n)"}, '"RATES"'),
        ({"step": "next(self.ids), self.dice.random()"}, '"dice", "ids"'),
        ({"script": AUDIT}, '"temp"'),
        ({"script": "CREATE TEMP VIEW one AS SELECT 1; COMMIT"}, '"temp"'),
        (
            {"script": "ATTACH ':memory:' AS other; CREATE TABLE other.cart (n)", "step": "self.last = n"},
            '"last", "other"',
        ),
    ],
)
def test_state_outside_the_database_is_refused_until_it_is_declared(tmp_path, parts, names):
    with pytest.raises(UpdateNeededError) as refusal:
        define(**parts)().open(str(tmp_path))
    lines = re.findall(r"`__transient__ = \[(.+?)\]`", str(refusal.value))
    assert ", ".join(lines) == names

    with closing(define(**parts, line=f"__transient__ = [{names}]")()) as shop:
        shop.open(str(tmp_path))
        shop.step(1)


@pytest.mark.parametrize(
    "parts",
    [
        {"step": "self.sales.add(n)"},
        {"step": "self.log.info('sold')\nrates = dict(self.RATES)\nrates.update(n=n)"},
        {"step": "self.db.row_factory = None"},
        {"step": "rate = self.RATES['tea'][0]\nrate += n\nlast = self.last\nlast += n"},
        {"step": "rates = self.RATES\nrates = rates['tea'][0]\nrates += n"},
        {"step": "rates = self.RATES.copy()\nrates |= {'n': n}\ntea = rates['tea'][:]\ntea += [n]"},
        {"line": "T = [(1,), frozenset()]", "step": "a = self.T[0]\na += (n,)\nb = self.T[1]\nb |= {n}"},
        {"line": "T = ([],)", "step": "rows = self.T\nrows += (n,)"},
        {"script": "PRAGMA temp_store = MEMORY; ATTACH ':memory:' AS unused"},
    ],
)
def test_constants_and_helpers_need_no_declaration(tmp_path, parts):
    with closing(define(**parts)()) as shop:
        shop.open(str(tmp_path))
        shop.step(1)


@pytest.mark.parametrize("change", ["DROP TRIGGER noted", "ALTER TABLE seen RENAME TO other"])
def test_entry_that_changes_a_declared_object_stops_the_member_and_is_undone(tmp_path, change):
    step = f"self.sales.add(n)\nself.db.execute({change!r})"
    kind = define(step, AUDIT, "__transient__ = ['temp']", migration=change)
    with closing(Member(tmp_path, kind())) as member:
        for attempt in member.try_migration, lambda: member.call(kind.__base__.step, 1):
            with pytest.raises(UpdateNeededError, match=r"that configure\(\) creates in the database temp"):
                attempt()
        assert member.rows("SELECT * FROM sales") == []


class Words(SqliteFSM):
    schema = "CREATE TABLE words (text); CREATE INDEX by_key ON words (key(text)); INSERT INTO words VALUES ('Tea')"

    def __init__(self, key):
        self.key = key

    def configure(self, connection):
        connection.create_function("key", 1, self.key, deterministic=True)

    @command
    def find(self, text: str) -> list:
        return self.db.execute(
            "SELECT text FROM words INDEXED BY by_key WHERE key(text) = key(?)", [text]
        ).fetchall()


@pytest.fixture
def written_by_another_sqlite(tmp_path, monkeypatch):
    """Write a database whose index has other values than ``str.upper`` gives, and return its path."""
    with monkeypatch.context() as patch, closing(Words(str.lower)) as words:
        patch.setattr("pyraft.store.sqlite.writer._INDEXED_BY", b"SQLite 3.0.0")
        words.open(str(tmp_path / "old"))
    return tmp_path / "old" / "state-1.sqlite"


def test_indexes_are_rebuilt_once_after_an_upgrade(written_by_another_sqlite):
    directory, calls = str(written_by_another_sqlite.parent), []
    with closing(Words(str.upper)) as words:
        words.open(directory)
        assert words.find("tea") == [("Tea",)]
    with closing(Words(calls.append)) as words:
        words.open(directory)
    assert calls == []


def test_indexes_of_a_snapshot_from_another_sqlite_are_rebuilt(tmp_path, written_by_another_sqlite):
    with closing(Words(str.upper)) as words:
        words.open(str(tmp_path / "new"))
        words.restore(BytesIO(written_by_another_sqlite.read_bytes()))
        assert words.find("tea") == [("Tea",)]


def test_index_that_cannot_be_rebuilt_does_not_prevent_the_start(written_by_another_sqlite, caplog):
    with closing(Words(lambda text: 1 / 0)) as words:
        words.open(str(written_by_another_sqlite.parent))
        assert words.reader().execute("SELECT text FROM words NOT INDEXED").fetchall() == [("Tea",)]
    assert "failed to rebuild the index by_key" in caplog.text


def test_unbound_parameter_raises_the_same_error_with_a_warm_cache_and_without_sessions(tmp_path):
    step = """for _ in self.db.execute("SELECT 1 UNION SELECT 2"):
    try:
        self.sales.add(2**n)
    except Exception as error:
        return type(error).__name__"""
    kind = define(step).__base__
    with closing(kind()) as shop:
        shop.open(str(tmp_path))
        results = [
            shop.apply(Log(index, 1, data=encode_call(kind.step, n))) for index, n in [(1, 1), (2, 70)]
        ]
    assert results == [None, "OverflowError"]
