"""A generated log has the same effect on members that restart, batch, crash and try migrations at different times.

Set ``SQLITE_SEEDS=500`` for a longer run.
"""

import io
import os
import random
import shutil
import sqlite3
from contextlib import ExitStack, closing, suppress

import pytest

from pyraft import Log, command
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM, encode_migration
from pyraft.store.domain.class_versions import try_migration
from pyraft.store.versions import BINDING_ERRORS, INITIAL_VERSION, WITHOUT_SESSIONS, raise_version
from tests.support.sqlite_members import Member

# In seed 77, an entry edits the statistics, fails to change the schema, and then loses its transaction.
SEEDS = sorted({*range(int(os.environ.get("SQLITE_SEEDS", "12"))), 77})
SCHEMA = """
    CREATE TABLE people (id INTEGER PRIMARY KEY, rank, note);
    CREATE INDEX a_people ON people (rank) WHERE is_chosen(rank);
    CREATE TABLE streets (number, visits DEFAULT 0);
    CREATE INDEX b_streets ON streets (number) WHERE is_chosen(number);
    CREATE TABLE comments (person REFERENCES tags);
    CREATE TABLE tags (id INTEGER PRIMARY KEY, name);
    CREATE TABLE days (day INTEGER PRIMARY KEY, note);
    CREATE TABLE shifts (name, starts);
    CREATE INDEX by_start ON shifts (starts);
    CREATE TABLE slots (day, shift);
    CREATE TABLE coupons (name);
    CREATE TABLE exhausted (id INTEGER PRIMARY KEY AUTOINCREMENT);
    CREATE VIRTUAL TABLE words USING fts5 (text);
    CREATE VIRTUAL TABLE boxes USING rtree (id, low, high);
"""
IMPORTED = """
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 9) INSERT INTO days SELECT i, '' FROM n;
    INSERT INTO people SELECT day, day, '' FROM days;
    INSERT INTO streets (number) SELECT day FROM days;
    INSERT INTO shifts VALUES ('early', 6), ('late', 14);
    INSERT INTO tags VALUES (1, 'tea');
    INSERT INTO comments VALUES (404);
    INSERT INTO exhausted VALUES (9223372036854775807);
    ANALYZE;
"""
JOIN = "INSERT INTO slots SELECT day, name FROM days, shifts LIMIT 3"
RENAME = "ALTER TABLE shifts RENAME TO old_shifts"  # The statistics keep the old name.
LOSSES = ["INSERT OR ROLLBACK INTO tags VALUES (1, '')", "INSERT INTO exhausted VALUES (NULL)"]
STALE = [
    "UPDATE people SET rank = rank + 3",
    "UPDATE streets SET visits = visits + 1 WHERE number > 0 AND is_chosen(number)",
]
VIRTUAL = [
    "INSERT INTO words VALUES ('tea')",
    "SELECT replace(text, 'a', 'b') FROM words",
    "SELECT replace(id, 1, 2) FROM boxes",
    "SELECT replace(value, 1, 2) FROM json_each('[1]')",
]
SCHEMA_CHANGES = [
    "ALTER TABLE coupons RENAME name TO code",
    "ALTER TABLE coupons RENAME code TO name",
    "DROP TABLE IF EXISTS coupons",
    "CREATE TABLE IF NOT EXISTS coupons (name)",
    "CREATE TRIGGER broken AFTER INSERT ON coupons BEGIN DELETE FROM missing; END",
    "DROP TRIGGER broken",
    "DROP INDEX by_start",
    "CREATE INDEX by_start ON shifts (starts)",
    "DELETE FROM sqlite_stat1 WHERE tbl = 'shifts'",
]
BOUND = ["INSERT INTO coupons (name) VALUES (?)", "INSERT INTO coupons (code) VALUES (?)"]


class Application:
    """What all members share: the release's function, and the steps of the next hook and of each migration."""

    def __init__(self):
        self.chosen, self.hook, self.migrations = 0, [], {}

    def is_chosen(self, number):
        return number % 3 == self.chosen


class Town(SqliteFSM):
    schema = SCHEMA
    application = None

    def configure(self, connection):
        connection.create_function("is_chosen", 1, self.application.is_chosen, deterministic=True)

    @command
    def run(self, steps: list) -> list:
        return self.steps(steps)

    def session_ended(self, session, log):
        self.db.execute("INSERT INTO slots VALUES (0, ?)", [str(self.steps(self.application.hook))])

    def migrate(self, old):
        steps = self.application.migrations[self.__pyraft_schema__.version]
        self.db.execute("INSERT INTO slots VALUES (0, ?)", [str(self.steps(steps))])

    def steps(self, steps):
        return [self.step(*step) for step in steps]

    def step(self, kind, sql, catches):
        try:
            match kind:
                case "no rows":
                    return self.db.executemany(sql, []).rowcount
                case "generator":
                    return self.db.executemany(sql, ([self.db.execute(JOIN).lastrowid] for _ in "1")).rowcount
                case _:
                    parameters = {"plain": [], "one": [1], "too many": [1, 2], "too large": [2**64]}[kind]
                    return self.db.execute(sql, parameters).fetchall()
        except (sqlite3.Error, OverflowError) as error:
            if not catches:
                raise
            return repr(error)


class Town2(Town, version=2, previous=Town, compatible_with=1):
    def migrate(self, old):
        super().migrate(old)


class Town3(Town2, version=3, previous=Town2, compatible_with=1):
    def migrate(self, old):
        super().migrate(old)


class Generator(random.Random):
    def steps(self, version, catches=0.6):
        bindings = ["no rows", "no rows", "one", "one", "too many", "generator"]
        bindings += ["too large"] * (version >= BINDING_ERRORS)  # Below that version, it splits the members.

        def step():
            group = self.choices([BOUND, SCHEMA_CHANGES, STALE, [JOIN], VIRTUAL, LOSSES], [6, 3, 4, 3, 2, 1])[
                0
            ]
            kind = self.choice(bindings) if group is BOUND else "plain"
            return [kind, self.choice(group), self.random() < catches]

        return [step() for _ in range(self.randint(1, 3))]

    def events(self, version):
        """Yield the kind of each event, and its steps."""
        for _ in range(70):
            kind = self.choices(["call", "hook", "migration", "upgrade"], [12, 4, 1, 2])[0]
            steps = self.steps(version, 0.6 if kind == "call" else 1)
            if kind == "hook" and self.random() < 0.6:
                steps.append(["plain", self.choice(LOSSES), True])
            elif (
                kind == "migration"
            ):  # Only the word "replace" makes the check reach the comment without a tag.
                steps += [["plain", sql, True] for sql in (self.choice(VIRTUAL), "UPDATE tags SET name = ''")]
            yield kind, steps


class Past:
    """A member that commits, restarts and crashes at the given rates."""

    def __init__(self, directory, source, version, rng, *, commits, restarts=0.0, crashes=False):
        self.member = Member(directory, Town3(), INITIAL_VERSION)
        self.member.fsm.restore(io.BytesIO(source))
        self.member.restart()
        self.member.apply(extension=raise_version(version))
        self.rng, self.commits, self.restarts, self.crashes = rng, commits, restarts, crashes
        self.commit()

    def close(self):
        self.member.close()

    def commit(self):
        self.member.commit()
        self.committed, self.uncommitted = self.member.index, []

    def before_statement(self, sql):
        """Copy the files as a kill would leave them, at a statement during a repair or soon after it."""
        if self.countdown is not None:
            self.countdown -= 1
        elif sql.startswith("REINDEX"):
            self.countdown = self.rng.choice([1, 1, self.rng.randint(2, 12)])
        if self.countdown == 0:
            self.image = f"{self.member.directory}+"
            shutil.copytree(self.member.directory, self.image, ignore=shutil.ignore_patterns("*-shm"))

    def apply(self, event):
        if self.rng.random() < self.restarts:
            self.commit()
            self.member.restart()
        self.countdown, self.image = None, None
        self.member.fsm.db.set_trace_callback(self.before_statement if self.crashes else None)
        self.uncommitted.append((event, outcome := self.run(*event)))
        self.member.fsm.db.set_trace_callback(None)
        if self.image:
            self.member.close()
            self.member.directory, self.member.index = self.image, self.committed
            self.member.open(Town3())
            assert [(event, self.run(*event)) for event, _ in self.uncommitted] == self.uncommitted
        if self.rng.random() < self.commits:
            self.commit()
        return outcome

    def run(self, kind, steps):
        if kind == "call":
            return self.member.call(Town.run, steps)
        if kind == "migration":
            return self.member.apply(encode_migration(steps))
        Town.application.hook = steps
        return self.member.end_a_session()

    def passes_trial(self, version):
        self.commit()
        if self.restarts:
            self.member.restart()
        with suppress(UpdateNeededError):
            try_migration(self.member.fsm, version, Log(self.member.index))
            return True
        return False


def imported(path):
    with closing(sqlite3.connect(path)) as db:
        Town().configure(db)
        db.executescript(SCHEMA + IMPORTED)
    return path.read_bytes()


@pytest.mark.parametrize("seed", SEEDS)
def test_members_with_different_pasts_agree(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(Town, "application", application := Application())
    rng, version = Generator(seed), WITHOUT_SESSIONS if seed % 3 == 2 else BINDING_ERRORS
    source, classes = imported(tmp_path / "app.db"), [Town2, Town3]
    pasts = {
        "running": {"commits": 1},
        "restarting": {"commits": 1, "restarts": 0.5},
        "batching": {"commits": 0.05},
        "crashing": {"commits": 0.8, "crashes": True},
    }
    with ExitStack() as stack:
        members = {
            name: stack.enter_context(
                closing(Past(tmp_path / name, source, version, random.Random(seed), **past))
            )
            for name, past in pasts.items()
        }

        def agreed(ask, *arguments):
            answers = {name: ask(member, *arguments) for name, member in members.items()}
            assert answers == dict.fromkeys(members, answers["running"]), arguments
            return answers["running"]

        for kind, steps in rng.events(version):
            if kind == "upgrade":  # Both partial indexes become stale.
                agreed(Past.commit)
                application.chosen = (application.chosen + 1) % 3
            elif kind != "migration":
                agreed(Past.apply, (kind, steps))
            elif classes:
                application.migrations[number := classes[0].__pyraft_schema__.version] = steps
                if agreed(Past.passes_trial, number):
                    assert agreed(Past.apply, (kind, classes.pop(0)))
        agreed(lambda past: past.member.digest())
        agreed(lambda past: past.member.rows("PRAGMA integrity_check"))


@pytest.fixture
def member(tmp_path, monkeypatch):
    monkeypatch.setattr(Town, "application", Application())
    source = imported(tmp_path / "app.db")
    with closing(Past(tmp_path / "member", source, BINDING_ERRORS, None, commits=0)) as past:
        yield past.member


def plain(*statements):
    return [["plain", sql, False] for sql in statements]


@pytest.mark.parametrize("in_hook", [False, True])
@pytest.mark.parametrize(
    "sql", ["DROP INDEX by_start", "DELETE FROM sqlite_stat1", "DROP TABLE sqlite_stat1", RENAME]
)
def test_join_after_the_loss_of_statistics_has_the_order_of_a_restarted_member(member, sql, in_hook):
    steps = plain(sql, "CREATE TABLE IF NOT EXISTS shifts AS SELECT 'early' AS name UNION SELECT 'late'")
    if in_hook:
        Town.application.hook = steps
        member.end_a_session()
    else:
        member.call(Town.run, steps)
    member.call(Town.run, plain("DELETE FROM slots", JOIN))
    member.call(Town.run, plain(LOSSES[0]))  # This repeats the batch.
    member.restart()
    member.call(Town.run, plain(JOIN))
    slots = member.rows("SELECT * FROM slots")
    assert slots[:3] == slots[3:]


def test_statement_that_failed_to_compile_is_repeated_once_it_is_cached(member):
    member.call(
        Town.run, [["too large", BOUND[1], True], *plain(SCHEMA_CHANGES[0]), ["one", BOUND[1], False]]
    )
    for _ in range(2):  # The first repetition compiles the statement.
        assert "IntegrityError" in member.call(Town.run, plain(LOSSES[0]))
    assert member.rows("SELECT * FROM coupons") == [(1,)]


def test_statements_stay_compiled_unless_the_schema_has_changed(member):
    member.fsm.db.set_trace_callback((texts := []).append)
    Town.application.migrations[2] = plain("DROP TABLE coupons")
    for _ in range(2):
        member.call(Town.run, plain("CREATE TABLE IF NOT EXISTS coupons (name)", JOIN))
        member.commit()
        try_migration(member.fsm, 2, Log(member.index))
    assert texts.count(JOIN) == 2


RENAME_AND_USE = [*plain(SCHEMA_CHANGES[0]), ["one", BOUND[1], False]]


def test_statement_of_an_undone_change_is_not_cached(member):
    member.call(Town.run, [*RENAME_AND_USE, *plain("SELECT typo")])
    assert "no column named code" in member.call(Town.run, [["no rows", BOUND[1], False]])


def test_entry_that_is_repeated_after_a_repair_does_not_use_its_first_attempt(member):
    Town.application.chosen = 1
    results = member.call(Town.run, [["no rows", BOUND[1], True], *RENAME_AND_USE, *plain(STALE[0])])
    assert "no column named code" in results[0]


def test_command_that_starts_a_migration_does_not_use_the_earlier_statements(member):
    Town.application.migrations[2] = [["one", BOUND[0], False], *plain(SCHEMA_CHANGES[0])]
    member.call(Town.run, [["one", BOUND[0], False]])
    member.commit()
    assert "no column named name" in member.call(Town2.run, [["no rows", BOUND[0], False]])


@pytest.mark.parametrize("sql", [*VIRTUAL[1:], "PRAGMA table_info(boxes) -- replace"])
def test_first_use_of_a_virtual_table_adds_no_key_to_the_check(member, sql):
    Town.application.migrations[2] = plain(sql, "UPDATE tags SET name = ''")
    member.restart()
    try_migration(member.fsm, 2, Log(member.index))


def test_schema_is_loaded_once_for_a_change(member):
    member.fsm.db.set_trace_callback((texts := []).append)
    for sql in JOIN, "DROP INDEX by_start", "SELECT * FROM sqlite_stat1", JOIN:
        member.call(Town.run, plain(sql))
    member.commit()
    assert sum("ROLLBACK TO" in text for text in texts) == 1


def test_failed_change_does_not_load_the_schema(member):
    member.fsm.db.set_trace_callback((texts := []).append)
    member.call(Town.run, [["plain", "ALTER TABLE coupons ADD COLUMN name", True]])
    member.commit()
    assert not any("ROLLBACK TO" in text for text in texts)


@pytest.mark.parametrize("value", ["x" * 965, "\ud800"], ids=["near the limit", "not encodable"])
def test_change_of_the_schema_does_not_show_in_the_outcome_of_a_text(member, value):
    def outcome():
        member.fsm.db.setlimit(sqlite3.SQLITE_LIMIT_SQL_LENGTH, 1000)
        try:
            return member.fsm.db.execute(f"SELECT length('{value}') AS characters").fetchall()
        except (sqlite3.Error, UnicodeError) as error:
            return str(error)

    before = outcome()
    member.call(Town.run, plain("CREATE TABLE extra (name)"))
    assert outcome() == before
