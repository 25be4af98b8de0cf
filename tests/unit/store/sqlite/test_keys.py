"""The keys of ``Client.call_once`` in a ``SqliteFSM``: their stored form, and what they survive."""

import gc
import os
import sqlite3
import struct
import weakref
from base64 import b64encode
from contextlib import ExitStack, closing
from hashlib import sha256
from io import BytesIO
from random import Random
from uuid import UUID

import pytest

from pyraft import CommandFailedError, KeyReusedError, Log, Replicated, Sessions, command, query
from pyraft._fsm.capabilities import digest_schema
from pyraft.fsm import UpdateNeededError
from pyraft.store import SqliteFSM, encode_call, encode_migration, pack_answer, pack_refusal, read_answer
from pyraft.store._encoding.outcomes import comparable_answer
from pyraft.store._retries import call_keys as key_table
from pyraft.store._sessions.dispatch import answer_query, required_version
from pyraft.store.domain.calls import MARK as SPEC
from pyraft.store.domain.calls import decode_call, encode_once
from pyraft.store.extensions import MARK
from pyraft.store.sqlite import keys
from pyraft.store.sqlite.offline import read_stopped
from tests.support.sessions_on_disk import persisted

A, B, C, D = (str(UUID(int=number)) for number in range(4))
FAILURES = {
    "abort": "INSERT INTO taken VALUES (1)",
    "or rollback": "INSERT OR ROLLBACK INTO taken VALUES (1)",
    "raise rollback": "INSERT INTO taken VALUES (2)",
    "out of IDs": "INSERT INTO spent VALUES (NULL)",
    "rejected": "SELECT random()",
}


class Bank(SqliteFSM):
    schema = """
        CREATE TABLE runs (id INTEGER PRIMARY KEY, tag);
        CREATE TABLE taken (id INTEGER PRIMARY KEY);
        INSERT INTO taken VALUES (1);
        CREATE TABLE spent (id INTEGER PRIMARY KEY AUTOINCREMENT);
        INSERT INTO spent VALUES (9223372036854775807);
        CREATE TRIGGER veto BEFORE INSERT ON taken WHEN new.id = 2 BEGIN SELECT RAISE(ROLLBACK, 'no'); END;
    """
    padding = ""

    @command
    def add(self, tag="", size=0):
        number = self.db.execute("INSERT INTO runs (tag) VALUES (?)", (tag,)).lastrowid
        return "x" * size + self.padding if size else number

    @command
    def run(self, sql):
        self.add()
        return [[*row] for row in self.db.execute(sql)]

    @query
    def touch(self):
        self.reader()


class Rebuilt(Bank, version=2, previous=Bank, compatible_with=1):
    def migrate(self, old):
        rows = self.db.execute("SELECT * FROM runs").fetchall()
        for name in "runs", "taken", "spent":
            self.db.execute(f"DROP TABLE {name}")
        self.db.executescript(Bank.schema)
        self.db.executemany("INSERT INTO runs VALUES (?, ?)", rows)


class InMemory(Replicated):
    def __init__(self):
        self.runs = 0

    @command
    def add(self, tag="", size=0):
        self.runs += 1
        return "x" * size if size else self.runs


@pytest.fixture
def opened(tmp_path):
    def open_state(kind=Bank, name="state"):
        state = kind()
        state.open(str(tmp_path / name))
        stack.callback(state.close)
        return state

    with ExitStack() as stack:
        yield open_state


@pytest.fixture
def limit(monkeypatch):
    def set_limits(count, size):
        monkeypatch.setattr(keys, "MAX_KEYS", count)
        monkeypatch.setattr(key_table, "MAX_KEYS", count)
        monkeypatch.setattr(key_table, "MAX_TOTAL_BYTES", size)

    return set_limits


def stored(state, data):
    """Return the answer that a session would store."""
    try:
        return pack_answer(state.apply(Log(1, data=data, extensions=MARK)))
    except Exception as error:
        if state.is_fatal(error):
            raise
        return pack_refusal(error)


def once(state, key, method, *args):
    """Return the result or the error that a client gets."""
    data = encode_once(7, key, method, *args)
    try:
        value, error = read_answer(stored(state, data)), None
    except CommandFailedError as failure:
        value, error = None, failure
    value, error = getattr(method, SPEC).decode_outcome(data, value, error)
    return error or value


def tags(state):
    state.commit({})
    return [tag for (tag,) in state.reader().execute("SELECT tag FROM runs ORDER BY id")]


def digest(state):
    return result if isinstance(result := state.digest(), bytes) else result()


def snapshot(state):
    state.commit({})
    captured = state.snapshot()
    try:
        return BytesIO(persisted(captured))
    finally:
        captured.release()


def connect(directory):
    return closing(
        sqlite3.connect(directory / (directory / "CURRENT").read_text().strip(), isolation_level=None)
    )


def test_rows_limit_and_version_are_pinned(opened, limit, tmp_path):
    assert keys.MAX_KEYS == 2_000_000
    assert required_version(Sessions(Bank()), encode_once(7, A, Bank.add)) == 6
    assert required_version(Sessions(InMemory()), encode_once(7, A, InMemory.add)) == 5
    limit(2, 1500)
    state = opened()
    for key in A, B, C:
        once(state, key, Bank.add, "", 995)
    state.commit({})
    with connect(tmp_path / "state") as db:
        rows = dict(
            db.execute("SELECT * FROM _pyraft_metadata WHERE key NOT IN ('schema', 'version', 'indexed by')")
        )

    answer, first = pack_answer("x" * 995), -(2**62)  # The answer has 1,000 bytes.
    expected = {first + 1960: answer[960:], first + 2000: answer[:960], first + 2960: answer[960:]}
    for number, key in (2, B), (3, C):
        record, end = decode_call(encode_once(7, key, Bank.add, "", 995)).key, first + 1000 * number
        expected["~" + b64encode(record[:15]).decode()] = record[15:] + number.to_bytes(8)
        expected[number] = record[:15] + struct.pack(">qq", end - 1000, end)
    assert rows == expected
    assert digest(state).hex() == "277284a9b38bbb91a12af10a94918501d98e0cdf4ab9f274b1c76ffe39d42e66"


def test_forgotten_key_leaves_no_row_behind(opened, limit, tmp_path):
    limit(2, 1000)
    state = opened()
    for key in A, B, C, D:
        once(state, key, Bank.add)
    state.commit({})
    with connect(tmp_path / "state") as db:
        rows = db.execute(
            "SELECT count(*) FROM _pyraft_metadata WHERE key NOT IN ('schema', 'version', 'indexed by')"
        )
        assert rows.fetchone() == (2 * 3,)


@pytest.mark.parametrize("seed", range(3))
def test_answers_equal_those_in_memory_through_restarts_transfers_and_lost_transactions(opened, limit, seed):
    limit(9, 2508)
    rng, disk, memory, name, seen = Random(seed), opened(name="0"), InMemory(), "0", set()
    for step in range(300):
        key, size = f"{step // 8 + rng.randrange(10):016}", rng.choice([5, 5, 5, 955, 1995, 2495, 2600])
        answer = stored(disk, encode_once(7, key, Bank.add, "", size))
        assert answer == stored(memory, encode_once(7, key, InMemory.add, "", size))
        seen.add(next((kind for kind in (b"reused", b"error\xc0", b"repeat") if kind in answer), b"run"))
        match rng.choices(["nothing", "failure", "commit", "restart", "transfer"], [70, 15, 10, 3, 2])[0]:
            case "failure":
                stored(disk, encode_call(Bank.run, rng.choice([*FAILURES.values()])))
            case "commit":
                disk.commit({})
            case "restart":
                disk.commit({})
                disk.close()
                disk = opened(name=name)
            case "transfer":
                name, source = str(step + 1), snapshot(disk)
                disk = opened(name=name)
                disk.restore(source)
                disk.commit({})
    assert (len(tags(disk)), len(seen)) == (memory.runs, 4)


def test_size_of_answers_decides_neither_a_run_nor_an_outcome_nor_the_digest(opened, limit):
    limit(9, 300)
    rng, states, has_differed = Random(0), [opened(name=name) for name in "ab"], False
    states[1].padding = "y" * 60
    for _ in range(80):
        data = encode_once(7, f"{rng.randrange(12):016}", Bank.add, "", 1)
        repeats = [answer for state in states if b"(repeat)" in (answer := stored(state, data))]
        assert len(repeats) != 1 and len({*map(comparable_answer, repeats)}) <= 1
        has_differed |= len({b"error\xc0" in answer for answer in repeats}) > 1
        rng.choice(states).commit({})
        assert digest(states[0]) == digest(states[1])
    assert has_differed


def test_digest_covers_every_key_and_has_another_label_with_keys(opened, tmp_path):
    state = opened()
    assert digest_schema(state) == "sqlite-2"
    for number in range(600):
        state._replicated.keys.remember(sha256(b"%d" % number).digest()[:30], b"")
    state.commit({})
    assert digest_schema(state) == "sqlite-2 (keys)"
    before = digest(state)
    with connect(tmp_path / "state") as db:
        db.execute("DELETE FROM _pyraft_metadata WHERE key = (SELECT max(key) FROM _pyraft_metadata)")
    assert digest(state) != before


def test_keys_are_not_loaded_into_memory(opened, tmp_path):
    state = opened()
    once(state, A, Bank.add)
    state.commit({b"server's": b"row"})
    state.close()
    assert read_stopped(tmp_path / "state", verify=True) == {b"server's": b"row"}
    assert read_stopped(tmp_path / "state", verify=False, key_type="text").keys() == {
        b"schema",
        b"version",
        b"indexed by",
    }
    assert state.open(str(tmp_path / "state")) == {b"server's": b"row"}


@pytest.mark.parametrize("sql", FAILURES.values(), ids=FAILURES)
def test_failed_command_is_undone_but_remembered_and_spares_the_keys_of_its_batch(opened, sql):
    state = opened()
    assert once(state, A, Bank.add, A) == 1
    first = once(state, B, Bank.run, sql)
    assert isinstance(first, CommandFailedError)
    assert isinstance(once(state, C, Bank.run, FAILURES["or rollback"]), sqlite3.IntegrityError)
    assert tags(state) == [A]
    state.close()
    state = opened()
    for repair in (
        "DROP TRIGGER veto",
        "DELETE FROM taken",
        "DELETE FROM spent",
        "DELETE FROM sqlite_sequence",
    ):
        stored(state, encode_call(Bank.run, repair))
    assert (once(state, A, Bank.add, A), str(once(state, B, Bank.run, sql))) == (1, str(first))
    assert len(tags(state)) == 5


@pytest.mark.nightly
def test_kill_at_any_statement_keeps_a_key_exactly_if_its_command_is_kept(opened, limit):
    def work_until(point):
        state, remaining = opened(Rebuilt, str(point)), iter(range(point, -1, -1))
        state.db.set_trace_callback(lambda _: next(remaining) or os._exit(9))
        once(state, A, Bank.add, A)
        state.commit({})  # The server commits before a migration.
        once(state, B, Rebuilt.add, B)
        stored(state, encode_call(Bank.run, FAILURES["or rollback"]))
        once(state, C, Rebuilt.add, C)
        state.commit({})
        once(state, D, Rebuilt.add, D)
        state.commit({})

    def is_known(state, key):
        return state._replicated.keys._find(decode_call(encode_once(7, key, Bank.add, key)).key[:15])

    limit(3, 6)
    point, code, kept = 0, 9, set()
    while code == 9:
        if not (child := os.fork()):
            try:
                work_until(point)
                os._exit(0)
            finally:
                os._exit(1)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        state = opened(Rebuilt, str(point))
        assert [key for key in (A, B, C, D) if is_known(state, key)] == tags(state)[-3:]
        kept.add(len(tags(state)))
        state.close()
        point += 1
    assert (code, kept) == (0, {0, 1, 3, 4})


def test_disk_without_room_for_the_key_stops_the_member_and_keeps_nothing(opened):
    class Small(Bank):
        def configure(self, connection):
            connection.execute("PRAGMA max_page_count = 30")

    state = opened(Small)
    with pytest.raises(sqlite3.OperationalError, match="full"):
        once(state, A, Bank.add, A, 500_000)
    with pytest.raises(sqlite3.OperationalError, match="full"):
        state.commit({})
    state.close()
    state = opened()
    assert tags(state) == []
    assert len(once(state, A, Bank.add, A, 500_000)) == 500_000 and tags(state) == [A]


@pytest.mark.parametrize(("number", "damaged"), [(1, A), (2, B)])
def test_missing_numbered_row_costs_only_its_answer(opened, limit, tmp_path, number, damaged):
    limit(3, 100)
    state = opened()
    assert [once(state, key, Bank.add) for key in (A, B)] == [1, 2]
    state.commit({})
    with connect(tmp_path / "state") as db:
        db.execute("DELETE FROM _pyraft_metadata WHERE key = ?", (number,))
    assert once(state, C, Bank.add) == 3
    assert isinstance(once(state, damaged, Bank.add), KeyReusedError)
    assert [once(state, key, Bank.add) for key in (D, C, D)] == [4, 3, 4]


def test_discarded_restore_and_discarded_batch_leave_the_committed_keys(opened):
    state, other = opened(), opened(name="other")
    assert once(state, A, Bank.add) == once(other, B, Bank.add) == 1
    state.commit({})
    once(state, C, Bank.add)
    state.restore(snapshot(other))
    assert once(state, B, Bank.add) == 1
    state.close()
    state = opened()
    assert [once(state, key, Bank.add) for key in (A, B, C)] == [1, 2, 3]


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM _pyraft_metadata",
        "DROP TABLE _pyraft_metadata",
        "ALTER TABLE _pyraft_metadata RENAME TO mine",
        "CREATE TRIGGER spy AFTER INSERT ON _pyraft_metadata BEGIN DELETE FROM runs; END",
        "CREATE UNIQUE INDEX block ON _pyraft_metadata (value)",
    ],
)
def test_command_cannot_reach_the_keys(opened, sql):
    state = opened()
    once(state, A, Bank.add)
    assert "reserved" in str(once(state, B, Bank.run, sql))
    assert once(state, A, Bank.add) == len(tags(state)) == 1


def test_keys_outlast_a_migration_that_rebuilds_every_table(opened):
    state = opened(Rebuilt)
    assert once(state, A, Bank.add) == 1
    state.commit({})
    stored(state, encode_migration(Rebuilt))
    assert [once(state, key, Rebuilt.add) for key in (A, B)] == [1, 2]


def test_settings_and_adapters_of_the_application_do_not_matter(opened, limit, monkeypatch):
    class Configured(Bank):
        def configure(self, connection):
            for pragma in "page_size = 512", "auto_vacuum = FULL", "reverse_unordered_selects = ON":
                connection.execute(f"PRAGMA {pragma}")
            connection.row_factory, connection.text_factory = lambda *_: {}, lambda _: "?"

    def exercise(state):
        assert [once(state, key, Bank.add) for key in (A, B, C, D)] == [1, 2, 3, 4]
        stored(state, encode_call(Bank.run, FAILURES["or rollback"]))
        assert once(state, D, Bank.add) == 4 and isinstance(once(state, B, Bank.add), KeyReusedError)
        state.commit({})
        return digest(state)

    limit(3, 8)
    expected = exercise(opened(name="plain"))
    monkeypatch.setitem(sqlite3.adapters, (int, sqlite3.PrepareProtocol), hex)  # This undoes the next line.
    sqlite3.register_adapter(int, hex)
    assert exercise(opened(Configured)) == expected


def test_class_with_its_own_snapshots_stops_at_a_call_with_a_key(opened):
    class Own(Bank):
        def snapshot(self):
            return super().snapshot()

    with pytest.raises(UpdateNeededError, match="cannot keep its keys"):
        once(opened(Own), A, Bank.add)


@pytest.mark.parametrize("work", ["commit", "query"])
def test_work_without_the_applications_sql_leaves_no_references_to_cursors(opened, work):
    def dead_references():
        return sum(type(each) is weakref.ref and each() is None for each in gc.get_objects())

    state, before = opened(), dead_references()
    for _ in range(1000):
        if work == "commit":
            state.commit({})
        else:
            read_answer(answer_query(state, encode_call(Bank.touch)))
    assert dead_references() - before < 500
