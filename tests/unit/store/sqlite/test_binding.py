"""A parameter that cannot be bound raises its own error, whatever ``sqlite3`` has in its cache of statements."""

import os
import random
import sqlite3
from contextlib import closing, suppress
from decimal import Decimal
from uuid import UUID

import pytest

from pyraft import command
from pyraft.store import SqliteFSM
from pyraft.store.versions import BINDING_ERRORS
from tests.support.sqlite_members import Member

SEEDS = range(int(os.environ.get("SQLITE_SEEDS", "12")))
BAD = {
    "large": 2**64,
    "decimal": Decimal(1),
    "uuid": UUID(int=1),
    "surrogate": "\ud800",
    "strided": memoryview(b"abcd")[::2],
}
STATEMENTS = [
    "INSERT INTO t (v) VALUES (?)",
    "UPDATE t SET v = ? WHERE id = 2",
    "SELECT id FROM t WHERE v = ?",
]
FAILING = ["INSERT INTO t VALUES (1, 0)", "INSERT OR ROLLBACK INTO t VALUES (1, 0)"]


def own_error(name):
    """Return the type of error that a new connection raises for a bad parameter."""
    with closing(sqlite3.connect(":memory:")) as db, pytest.raises(Exception) as caught:
        db.execute("SELECT ?", [BAD[name]])
    return caught.type


class Machine(SqliteFSM):
    schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, v); INSERT INTO t (v) VALUES (1), (2), (3)"

    @command
    def run(self, steps: list) -> list:
        return self.steps(steps)

    def session_ended(self, session, log):
        caught = self.steps([["select", [["catch", [["one", [STATEMENTS[1], "large"]]]]]]])
        self.db.execute(STATEMENTS[0], [str(caught)])

    def steps(self, steps):
        return [getattr(self, f"step_{kind}")(argument) for kind, argument in steps]

    def step_one(self, argument):
        return self.db.execute(argument[0], [BAD.get(argument[1], argument[1])]).fetchone()

    def step_many(self, argument):
        self.db.executemany(STATEMENTS[0], [["first"], [BAD.get(argument[1], argument[1])]])

    def step_named(self, argument):
        return self.db.execute(argument[0].replace("?", ":v"), {"v": BAD.get(argument[1], 0)}).fetchone()

    def step_fail(self, sql):
        self.db.execute(sql)

    def step_catch(self, steps):
        try:
            return self.steps(steps)
        except Exception as error:
            return type(error).__name__

    def step_handle(self, steps):
        try:
            raise OverflowError("the application's own")
        except OverflowError as error:
            error.__traceback__ = None  # As with except* on Python 3.11.
            return self.steps(steps)

    def step_call(self, steps):
        return self.run(steps)

    def step_select(self, steps):
        return [self.steps(steps) for _ in self.db.execute("SELECT id FROM t WHERE id < 4")]


def draw_steps(rng, depth=0):
    def step():
        roll = rng.random()
        if roll < 0.6 - depth * 0.2:
            return [
                rng.choice(["catch", "catch", "select", "select", "call", "handle"]),
                draw_steps(rng, depth + 1),
            ]
        if roll > 0.9:
            return ["catch", [["fail", rng.choice(FAILING)]]]
        return [
            rng.choice(["one", "one", "many", "named"]),
            [rng.choice(STATEMENTS), rng.choice([*BAD, *range(9)])],
        ]

    return [step() for _ in range(rng.randint(1, 3))]


@pytest.mark.parametrize("seed", SEEDS)
def test_members_with_cold_and_warm_caches_agree(tmp_path, seed):
    rng = random.Random(seed)
    with (
        closing(Member(tmp_path / "cold", Machine())) as cold,
        closing(Member(tmp_path / "warm", Machine())) as warm,
    ):
        for number in range(25):
            cold.restart()
            steps = draw_steps(rng)
            assert cold.call(Machine.run, steps) == warm.call(Machine.run, steps), steps
            if number % 10 == 9:
                cold.restart()
                cold.end_a_session()
                warm.end_a_session()
        assert cold.digest() == warm.digest()


def bind_twice(name, after):
    """Return steps that bind a bad parameter to a cached statement while the connection has a result code."""
    bind = ["catch", [["one", [STATEMENTS[1], name]]]]
    return [bind, ["select", [bind]]] if after == "row" else [bind, ["catch", [["fail", FAILING[0]]]], bind]


@pytest.mark.parametrize("after", ["row", "failure"])
@pytest.mark.parametrize("name", BAD)
def test_command_gets_the_error_of_its_parameter(tmp_path, name, after):
    with closing(Machine()) as fsm:
        fsm.open(str(tmp_path))
        fsm.db.rules = lambda: BINDING_ERRORS
        last = fsm.run(bind_twice(name, after))[-1]
    assert (last[0][0] if after == "row" else last) == own_error(name).__name__


@pytest.mark.parametrize(
    ("version", "error"), [(BINDING_ERRORS - 1, "DatabaseError"), (BINDING_ERRORS, "OverflowError")]
)
def test_error_changes_only_once_no_older_member_runs(tmp_path, version, error):
    with closing(Member(tmp_path, Machine(), version)) as member:
        member.call(Machine.run, bind_twice("large", "row"))
        member.end_a_session()
        assert error in member.rows("SELECT v FROM t WHERE id = 4")[0][0]


@pytest.mark.parametrize("version", [BINDING_ERRORS - 1, BINDING_ERRORS])
def test_statement_that_never_ran_is_not_repeated_after_a_rollback(tmp_path, version):
    with closing(Member(tmp_path, Machine(), version)) as member:
        member.call(Machine.run, [*bind_twice("large", "failure"), ["one", [STATEMENTS[0], "kept"]]])
        assert "IntegrityError" in member.call(Machine.run, [["fail", FAILING[1]]])
        assert member.rows("SELECT v FROM t WHERE id > 3") == [("kept",)]


def test_error_of_sqlite_is_not_replaced_with_the_exception_that_is_being_handled(tmp_path):
    with closing(Member(tmp_path, Machine())) as member:
        assert "IntegrityError" in member.call(Machine.run, [["handle", [["fail", FAILING[0]]]]])


@pytest.mark.parametrize("name", BAD)
def test_reader_raises_the_error_of_its_parameter(tmp_path, name):
    with closing(Member(tmp_path, Machine())) as member:
        reader = member.fsm.reader()
        with suppress(Exception):
            reader.execute(STATEMENTS[2], [BAD[name]])
        for _ in reader.execute("SELECT id FROM t"):
            with pytest.raises(own_error(name)) as caught:
                reader.execute(STATEMENTS[2], [BAD[name]])
            assert "another row" not in str(caught.value)
