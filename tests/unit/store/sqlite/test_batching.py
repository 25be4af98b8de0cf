"""Every way of batching a log gives the same results and the same database.

Set ``SQLITE_SEEDS=500`` for a longer run.
"""

import os
import random
import sqlite3
from array import array
from collections import defaultdict
from contextlib import closing, suppress

import pytest

from pyraft import Log, LogType, Sessions, command, command_context
from pyraft._fsm.capabilities import capture_digest, disk_state
from pyraft.store import SqliteFSM, commands, encode_call, extensions
from pyraft.store.versions import NESTED_UNDO, raise_version

SEEDS = range(int(os.environ.get("SQLITE_SEEDS", "12")))
INSERT = "INSERT INTO t (v) VALUES (?)"


def fresh():
    context = command_context()
    return f"{context.uuid4()} {context.random.random()} {context.now}"


class Conforming:
    def __conform__(self, protocol):
        return fresh()


class Adapted(list):
    pass


sqlite3.register_adapter(Adapted, lambda items: f"{items} {fresh()}")


class Sample:
    def step(self, value):
        self.chosen = fresh()

    inverse = step

    def value(self):
        return self.chosen

    finalize = value


WRITES = [
    "INSERT INTO t DEFAULT VALUES RETURNING v",
    "INSERT INTO t (v) VALUES (last_insert_rowid() || '/' || changes())",
    "INSERT INTO t (v) SELECT sample(id) FROM t",
    "INSERT INTO t (v) SELECT moving(id) OVER (ORDER BY id ROWS 1 PRECEDING) FROM t LIMIT 3",
    "INSERT INTO t (v) VALUES (writing())",
    "INSERT INTO t (v) VALUES (calling(1))",
    "INSERT INTO t (v) VALUES (buffer()), (buffer())",
    "UPDATE t SET v = fresh() WHERE id = (SELECT max(id) FROM t)",
    "WITH one AS (SELECT fresh()) INSERT INTO t (v) SELECT * FROM one",
    "/* a read */ WITH ids AS (SELECT id FROM t LIMIT 3) SELECT moving(id) OVER (ORDER BY id) FROM ids",
    "SELECT writing() FROM t LIMIT 2",
    "INSERT INTO words VALUES (fresh())",
    "CREATE INDEX IF NOT EXISTS by_actor ON audit (actor)",
    "DROP INDEX IF EXISTS by_actor",
]
LOSSES = [
    "INSERT OR ROLLBACK INTO t VALUES (1, actor())",
    "INSERT INTO t (v) VALUES ('forbidden')",
    "INSERT INTO exhausted (v) VALUES (actor())",
]
FAILURES = [
    *LOSSES,
    "INSERT OR FAIL INTO t (id) VALUES (NULL), (1)",
    "INSERT INTO t (v) VALUES (fresh()), (raising())",
    "INSERT INTO t (v) VALUES (fresh()), (random())",
    "INSERT INTO t (v) VALUES (calling('forbidden'))",
    "COMMIT",
    "RELEASE s",
]


class Machine(SqliteFSM):
    schema = """
        CREATE TABLE t (id INTEGER PRIMARY KEY, v DEFAULT (fresh()));
        INSERT INTO t (v) VALUES (1), (2), (3);
        CREATE TABLE audit (id, actor);
        CREATE TABLE exhausted (id INTEGER PRIMARY KEY AUTOINCREMENT, v);
        INSERT INTO exhausted VALUES (9223372036854775807, 0);
        CREATE VIRTUAL TABLE words USING fts5 (text);
        CREATE TRIGGER audited AFTER INSERT ON t BEGIN INSERT INTO audit VALUES (new.id, actor()); END;
        CREATE TRIGGER checked AFTER INSERT ON t WHEN new.v = 'forbidden' BEGIN SELECT RAISE(ROLLBACK, 'no'); END;
    """
    __transient__ = ("actor",)
    actor = None

    def configure(self, connection):
        shared = bytearray()

        def buffer():
            shared[:] = fresh().encode()
            return shared

        connection.create_function("fresh", 0, fresh)
        connection.create_function("buffer", 0, buffer)
        connection.create_function("actor", 0, lambda: self.actor, deterministic=True)
        connection.create_function("raising", 0, lambda: 1 / 0)
        connection.create_function("writing", 0, lambda: self.db.execute(INSERT, [fresh()]).lastrowid)
        connection.create_function("calling", 1, lambda v: len(self.run([["insert", v]])))
        connection.create_aggregate("sample", 1, Sample)
        connection.create_window_function("moving", 1, Sample)

    @command
    def run(self, steps: list) -> list:
        self.actor = fresh()
        return self.steps(steps)

    def session_ended(self, session, log):
        self.actor = f"session {session}"
        self.db.execute(INSERT, [log.index])
        self.steps([["catch", [["sql", LOSSES[log.index % 3]]]], ["insert", session]])

    def steps(self, steps):
        return [getattr(self, f"step_{kind}")(argument) for kind, argument in steps]

    def step_sql(self, sql):
        return self.db.execute(sql).fetchone()

    def step_insert(self, value):
        return self.db.execute(INSERT, [value]).lastrowid

    def step_bind(self, _):
        items, numbers, named = Adapted([1]), array("b", [1]), defaultdict(fresh)
        self.db.executemany(INSERT, [[items], [numbers], [Conforming()]])
        self.db.execute("INSERT INTO t (v) VALUES (:v)", named)
        items[0] = numbers[0] = 2
        return named.pop("v")

    def step_raise(self, _):
        raise ValueError(fresh())

    def step_catch(self, steps):
        try:
            return self.steps(steps)
        except Exception as error:
            return str(error)

    def step_call(self, steps):
        return self.run(steps)

    def step_try(self, steps):
        return self.step_catch([["call", steps]])

    def step_select(self, steps):
        return [[row, self.steps(steps)] for row in self.db.execute("SELECT id, fresh() FROM t LIMIT 3")]

    def step_returning(self, steps):
        rows = self.db.execute("INSERT INTO t (v) VALUES (7), (8) RETURNING v")
        return [[row, self.steps(steps)] for row in rows]

    def step_generate(self, steps):
        self.db.executemany(INSERT, ([str(self.steps(steps))] for _ in range(2)))

    def step_savepoint(self, steps):
        return self.steps([["sql", "SAVEPOINT s"], *steps, ["sql", "ROLLBACK TO s"], ["sql", "RELEASE s"]])


def draw_steps(rng, depth=0):
    def step():
        roll = rng.random()
        if roll < 0.4 and depth < 3:
            kinds = ["catch", "call", "try", "try", "select", "returning", "generate", "savepoint"]
            return [rng.choice(kinds), draw_steps(rng, depth + 1)]
        if roll > 0.93:
            return [rng.choice(["bind", "bind", "raise"]), None]
        return ["sql", rng.choice(FAILURES if roll > 0.8 else WRITES)]

    return [step() for _ in range(rng.randint(1, 3))]


def draw_log(rng):
    entries = [(b"", raise_version(NESTED_UNDO)), (b"", extensions.enable_store())]
    numbers = {}
    while len(entries) < 50:
        roll, call = rng.random(), encode_call(Machine.run, draw_steps(rng))
        session = rng.choice([*numbers] or [0])
        if roll < 0.1 or not session:
            entries.append((b"", extensions.open_session(10.0)))
            numbers[len(entries)] = 0
        elif roll < 0.2:
            entries.append((b"", extensions.end_session(session)))
            del numbers[session]
        elif roll < 0.3:
            entries.append(rng.choice(entries))  # A retry.
        elif roll < 0.4:
            entries.append((call, b""))
        else:
            numbers[session] += 1
            data, do = (commands.add("n", 1), extensions.do_in_store) if roll < 0.5 else (call, extensions.do)
            entries.append((data, do(session, numbers[session], 1)))
    return entries


def apply_all(directory, entries, ends_batch=lambda: False):
    """Return the outcomes, the values in the table, and everything else that a restart finds."""
    fsm, outcomes = Machine(), []
    sessions = Sessions(fsm, store=True)
    with closing(disk_state(sessions)) as state:
        state.open(str(directory))
        for index, entry in enumerate(entries, 1):
            log = Log(index, 1, LogType.COMMAND, *entry, appended_at=(index + index % 3 * 5) * 10**9)
            try:
                outcomes.append(sessions.apply(log))
            except Exception as error:
                if sessions.is_fatal(error):
                    raise
                outcomes.append(repr(error))
            if ends_batch():
                state.commit({})
        state.commit({})
        state.close()
        state.open(str(directory))
        values = [v for (v,) in fsm.reader().execute("SELECT v FROM t WHERE id > 3 ORDER BY id")]
        return outcomes, values, (capture_digest(sessions)(), fsm._replicated.clock)


@pytest.mark.parametrize("seed", SEEDS)
def test_batching_changes_nothing(tmp_path, seed):
    rng = random.Random(seed)
    entries = draw_log(rng)
    expected = apply_all(tmp_path / "single", entries, lambda: True)
    assert len(expected[1]) > 10
    assert apply_all(tmp_path / "whole", entries) == expected
    assert apply_all(tmp_path / "mixed", entries, lambda: rng.random() < 0.25) == expected


def values_after(directory, steps, version=NESTED_UNDO):
    return apply_all(directory, [(b"", raise_version(version)), (encode_call(Machine.run, steps), b"")])[1]


@pytest.mark.parametrize("failure", [["raise", None], *(["sql", sql] for sql in FAILURES)], ids=str)
def test_a_nested_command_that_raises_is_undone_and_its_caller_continues(tmp_path, failure):
    body = [["try", [["call", [["insert", "undone"]]], failure]], ["call", [["insert", "kept"]]]]
    steps = [body[0], ["sql", "CREATE TABLE other (a)"], ["select", body], ["returning", body]]
    assert values_after(tmp_path, steps) == ["kept", "kept", "kept", 7, 8, "kept", "kept"]


def test_a_nested_command_is_not_undone_while_older_members_may_run(tmp_path):
    steps = [["try", [["insert", "partial"], ["raise", None]]]]
    assert values_after(tmp_path, steps, NESTED_UNDO - 1) == ["partial"]


@pytest.mark.parametrize("loses_transaction", [False, True])
def test_a_migration_never_keeps_part_of_a_command(tmp_path, loses_transaction):
    class Next(Machine, version=2, previous=Machine):
        def migrate(self, old):
            failure = ["sql", LOSSES[0]] if loses_transaction else ["raise", None]
            self.steps([["insert", "before"], ["try", [["insert", "undone"], failure]], ["insert", "after"]])

    with closing(Next()) as fsm:
        fsm.open(str(tmp_path))
        with suppress(*[Exception] * loses_transaction):
            fsm.run([])
        values = [v for (v,) in fsm.reader().execute("SELECT v FROM t WHERE id > 3")]
    assert values == ([] if loses_transaction else ["before", "after"])


def test_an_exception_in_a_hook_is_logged(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(Machine, "session_ended", lambda *_: 1 / 0)
    apply_all(tmp_path, [(b"", extensions.open_session(10.0)), (b"", extensions.end_session(1))])
    assert "ZeroDivisionError" in caplog.text
