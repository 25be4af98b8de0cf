"""``SqliteFSM`` without a server: commits, guards, snapshots, restores and readers."""

# ruff: noqa: S608  (the commands are SQL text)

import gc
import io
import logging
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from pyraft import ConfigError, CorruptStoreError, Log, LogType, Sessions, StorageError
from pyraft._fsm.capabilities import capture_digest, digest_schema, disk_state
from pyraft._fsm.sinks import stream_of
from pyraft.store import SqliteFSM, query
from pyraft.store.extensions import enable_store, open_session
from pyraft.store.sqlite import database, files
from pyraft.store.sqlite.offline import read_stopped
from pyraft.store.versions import MAX_VERSION, raise_version


class Script(SqliteFSM):
    """A state machine whose commands are SQL statements, separated by `` ;; ``."""

    schema = """
        CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE);  -- a comment; with a semicolon
        CREATE TRIGGER no_13 BEFORE INSERT ON t WHEN new.v = 13 BEGIN SELECT RAISE(ROLLBACK, 'no; 13'); END;
    """
    action = None

    def execute(self, log):
        if self.action is not None:
            return self.action(self.db)
        return [self.db.execute(sql).fetchall() for sql in log.data.decode().split(" ;; ")][-1]


@pytest.fixture
def opened(tmp_path):
    machines = []

    def open_(name="a", kind=Script):
        machines.append(kind())
        machines[-1].open(str(tmp_path / name))
        return machines[-1]

    yield open_
    for machine in machines:
        machine.close()


@pytest.fixture
def fsm(opened):
    return opened()


def run(fsm, command):
    """Apply SQL text, or a function that takes the connection."""
    fsm.action, data = (command, b"") if callable(command) else (None, command.encode())
    return fsm.apply(Log(1, 1, LogType.COMMAND, data))


def write(fsm, command):
    run(fsm, command)
    fsm.commit({})


def values(fsm):
    return [v for (v,) in fsm.reader().execute("SELECT v FROM t ORDER BY id")]


def digest(fsm):
    return capture_digest(fsm)()


def persisted(snapshot):
    sink = io.BytesIO()
    snapshot.persist(sink)
    snapshot.release()
    return io.BytesIO(sink.getvalue())


def insert_large(fsm, number, size=100_000):
    write(fsm, f"REPLACE INTO t VALUES ({number % 40}, '{number}' || zeroblob({size}))")


def test_only_committed_commands_and_metadata_survive_a_close(fsm, tmp_path):
    run(fsm, "INSERT INTO t (v) VALUES (1)")
    assert values(fsm) == []
    fsm.commit({b"a": b"1", b"b": b"2", b"schema": b""})
    fsm.commit({b"a": None})
    run(fsm, "INSERT INTO t (v) VALUES (2)")
    fsm.close()
    assert fsm.open(str(tmp_path / "a")) == {b"b": b"2", b"schema": b""}
    assert values(fsm) == [1]


def test_a_failed_command_is_undone_and_the_rest_of_its_batch_stays(fsm):
    run(fsm, "INSERT INTO t (v) VALUES (1)")
    with pytest.raises(sqlite3.IntegrityError) as caught:
        run(fsm, "INSERT INTO t (v) VALUES (2) ;; INSERT INTO t (v) VALUES (1)")
    assert not fsm.is_fatal(caught.value)
    write(fsm, "INSERT INTO t (v) VALUES (3)")
    assert values(fsm) == [1, 3]


@pytest.mark.parametrize("sql", ["INSERT OR ROLLBACK INTO t (v) VALUES (1)", "INSERT INTO t (v) VALUES (13)"])
@pytest.mark.parametrize("is_caught", [False, True])
def test_a_rollback_clause_undoes_only_its_own_command(fsm, sql, is_caught):
    def earlier(db):
        row = [1]
        db.execute("INSERT INTO t (v) VALUES (?)", row)
        row[0] = 99
        with suppress(ZeroDivisionError):
            db.executemany("INSERT INTO t (v) VALUES (:v)", ({"v": 6 // n} for n in (3, 2, 0)))
        with suppress(sqlite3.ProgrammingError):
            db.execute("INSERT INTO t (v) VALUES (?)", {20})
        with suppress(sqlite3.OperationalError):
            _ = [db.execute("DROP TABLE t") for _ in db.execute("SELECT * FROM t")]
        with suppress(sqlite3.IntegrityError):
            db.execute("INSERT OR FAIL INTO t (v) VALUES (4), (1)")
        with suppress(sqlite3.NotSupportedError):
            db.execute("COMMIT")

    def failing(db):
        db.execute("INSERT INTO t (v) VALUES (7)")
        for statement in sql, "INSERT INTO t (v) VALUES (8)":
            with suppress(*[sqlite3.Error] * is_caught):
                db.execute(statement)

    run(fsm, earlier)
    fsm.db.execute("INSERT INTO t (v) VALUES (5)")  # As a session_ended() hook would.
    for _ in range(2):
        with pytest.raises(sqlite3.IntegrityError):
            run(fsm, failing)
    assert values(fsm) == []
    write(fsm, "INSERT INTO t (v) VALUES (6)")
    assert values(fsm) == [1, 2, 3, 4, 5, 6]


def enter(db):
    with db:
        pass


@pytest.mark.parametrize(
    "command",
    [
        *("COMMIT", "END", "ROLLBACK", "BEGIN", "RELEASE _pyraft_command", "ATTACH ':memory:' AS other"),
        *("PRAGMA defer_foreign_keys = ON", "PRAGMA page_count", "PRAGMA data_version", "ANALYZE"),
        *("CREATE TEMP TABLE x (a)", "CREATE TABLE temp.x (a)", "SELECT * FROM pragma_freelist_count"),
        "CREATE TEMP TRIGGER x AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE TABLE c (p REFERENCES t deferrable /* really */ initially\ndeferred)",
        "ALTER TABLE t ADD p REFERENCES t DEFERRABLE INITIALLY DEFERRED",
        *("SELECT * FROM _pyraft_metadata", "DELETE FROM _PYRAFT_METADATA", "DROP TABLE _pyraft_metadata"),
        *("SELECT random()", "SELECT randomblob(4)", "SELECT CURRENT_TIMESTAMP", "SELECT total_changes()"),
        *("SELECT date()", "SELECT datetime('NOW')", "SELECT strftime('%s')", "SELECT time(1, 'localtime')"),
        "CREATE TABLE d (a, at DEFAULT CURRENT_TIMESTAMP) ;; INSERT INTO d (a) VALUES (1)",
        "SELECT CASE WHEN column1 = 3 THEN random() END FROM (VALUES (1), (2), (3))",
        lambda db: db.commit(),
        lambda db: db.rollback(),
        lambda db: db.close(),
        lambda db: db.total_changes,
        lambda db: db.executescript("SELECT 1"),
        lambda db: db.cursor().executescript("SELECT 1"),
        lambda db: setattr(db, "isolation_level", None),
        enter,
    ],
)
def test_sql_that_depends_on_the_batch_or_the_member_is_rejected(fsm, command):
    run(fsm, "INSERT INTO t (v) VALUES (1)")
    with pytest.raises(sqlite3.NotSupportedError, match="SqliteFSM does not allow") as caught:
        run(fsm, command)
    assert not fsm.is_fatal(caught.value)
    assert values(fsm) == []
    fsm.commit({})
    assert values(fsm) == [1]


@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("SELECT date(86400, 'unixepoch'), strftime('%Y', '2020-02-02')", [("1970-01-02", "2020")]),
        ("SAVEPOINT s ;; INSERT INTO t (v) VALUES (1) ;; ROLLBACK TO s ;; SELECT * FROM t", []),
        ("ALTER TABLE t ADD w DEFAULT 'DEFERRABLE INITIALLY DEFERRED' ;; ALTER TABLE t RENAME TO u", []),
        ("PRAGMA user_version = 3 ;; PRAGMA user_version", [(3,)]),
        ("SELECT name FROM pragma_table_info('t')", [("id",), ("v",)]),
        ("CREATE INDEX i ON t (date(v)) ;; INSERT INTO t (v) VALUES ('2020-02-02') ;; DROP TABLE t", []),
    ],
)
def test_deterministic_sql_is_allowed(fsm, command, result):
    assert run(fsm, command) == result


def test_foreign_keys_are_enforced_for_each_command(fsm):
    run(fsm, "CREATE TABLE c (p REFERENCES t NOT DEFERRABLE INITIALLY DEFERRED)")
    with pytest.raises(sqlite3.IntegrityError):
        run(fsm, "INSERT INTO c VALUES (1)")


def test_results_do_not_depend_on_what_the_connection_did_before(opened):
    def ignored(db):
        before = db.execute("SELECT last_insert_rowid(), changes()").fetchone()
        return before, db.execute("INSERT OR IGNORE INTO t (v) VALUES (1)").lastrowid

    fsm = opened()
    write(fsm, "INSERT INTO t (v) VALUES (1), (2), (3)")
    first = run(fsm, ignored)
    fsm.close()
    assert run(opened(), ignored) == first


def test_a_cursor_that_a_command_leaves_unfinished_does_not_block_the_next(fsm):
    run(fsm, "INSERT INTO t (v) VALUES (1), (2), (3)")
    kept = run(fsm, lambda db: db.execute("SELECT * FROM t"))
    write(fsm, "DROP TABLE t")
    with pytest.raises(sqlite3.ProgrammingError):
        kept.fetchone()


def test_a_lock_conflict_within_a_command_is_its_result(fsm):
    run(fsm, "INSERT INTO t (v) VALUES (1), (2), (3)")
    with pytest.raises(sqlite3.OperationalError, match="locked") as caught:
        run(fsm, lambda db: [db.execute("DROP TABLE t") for _ in db.execute("SELECT * FROM t")])
    assert not fsm.is_fatal(caught.value)


@pytest.mark.parametrize("handling", ["raised", "swallowed", "replaced"])
def test_a_full_disk_is_fatal_however_the_command_handles_it(fsm, handling):
    def command(db):
        try:
            db.execute("INSERT INTO t (v) VALUES (zeroblob(1000000))")
        except sqlite3.Error:
            if handling == "raised":
                raise
            if handling == "replaced":
                raise KeyError("out of stock") from None

    fsm.db.execute("PRAGMA max_page_count = 20")
    with pytest.raises(sqlite3.OperationalError, match="full") as caught:
        run(fsm, command)
    assert fsm.is_fatal(caught.value)
    with pytest.raises(sqlite3.OperationalError, match="full"):
        fsm.commit({b"position": b"1"})


def test_a_database_that_another_connection_has_locked_is_fatal(fsm, tmp_path):
    fsm.db.execute("PRAGMA busy_timeout = 0")
    with closing(sqlite3.connect(tmp_path / "a/state-1.sqlite")) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(sqlite3.OperationalError, match="locked") as caught:
            run(fsm, "SELECT 1")
    assert fsm.is_fatal(caught.value)


def test_the_digest_depends_on_the_rows_and_not_on_the_commits(opened):
    commands = ["CREATE TABLE w (a, b, PRIMARY KEY (b, a)) WITHOUT ROWID"]
    commands += ["CREATE VIRTUAL TABLE f USING fts5 (x)", "INSERT INTO t (v) VALUES (CAST(x'ff' AS TEXT))"]
    commands += [f"INSERT INTO w VALUES ({n}, {-n}) ;; INSERT INTO f VALUES ('word{n}')" for n in range(40)]
    one, many = opened("one"), opened("many")
    for command in commands:
        run(one, command)
        run(many, command)
        many.commit({command.encode(): b"x"})
    uncommitted = digest(one)
    one.commit({})
    captured = capture_digest(many)
    seen = {digest(one)}
    assert seen == {uncommitted}
    for value in "1", "1.0", "'1'", "x'31'", "NULL":
        write(many, f"UPDATE t SET v = {value}")
        seen.add(digest(many))
    assert len(seen) == 6
    assert captured() == digest(one)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.nightly
def test_a_snapshot_shows_its_commit_whatever_happens_to_the_wal(opened, seed):
    source, target, rng = opened("source"), opened("target"), random.Random(seed)
    pending = []
    for number in range(120):
        insert_large(source, number, rng.choice([10, 300_000]))
        if rng.random() < 0.1:
            pending.append((source.snapshot(), digest(source)))
        while pending and (rng.random() < 0.2 or number == 119):
            snapshot, expected = pending.pop(rng.randrange(len(pending)))
            target.restore(persisted(snapshot))
            assert digest(target) == expected


@pytest.mark.parametrize(
    "entries",
    [[], [open_session(10.0)], [raise_version(MAX_VERSION), enable_store()]],
    ids=["no table", "sessions", "store"],
)
def test_a_stream_has_the_bytes_of_the_persisted_snapshot_each_time(tmp_path, entries):
    fsm = Script()
    sessions = Sessions(fsm, store=True)
    with closing(disk_state(sessions)) as state:
        state.open(str(tmp_path))
        for index, extensions in enumerate(entries, 1):
            sessions.apply(Log(index, 1, LogType.COMMAND, b"", extensions))
        state.commit({})
        insert_large(fsm, 1, 700_000)
        snapshot = sessions.snapshot()
        stream = stream_of(snapshot)
        first, backlog = b"".join(stream.chunks()), stream.backlog()
        for number in 2, 3:
            insert_large(fsm, number, 700_000)

        assert stream.backlog() > backlog + 700_000
        assert first == b"".join(stream.chunks()) == persisted(snapshot).read()
        assert stream.size == len(first)
        assert first.startswith(b"SQLite") == (not entries)
        assert sessions._table.has_side_store == (len(entries) == 2)


def test_a_snapshot_outlives_a_restore_and_a_close(opened):
    fsm, other = opened(), opened("b")
    write(fsm, "INSERT INTO t (v) VALUES (1)")
    snapshot = fsm.snapshot()
    fsm.restore(persisted(other.snapshot()))
    fsm.commit({})
    fsm.close()
    other.restore(persisted(snapshot))
    other.commit({})
    assert values(other) == [1]


@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_bytes(b"")])
def test_the_remains_of_a_lost_database_stay_until_the_first_commit(opened, tmp_path, lose):
    write(opened(), "INSERT INTO t (v) VALUES ('old')")
    directory = shutil.copytree(tmp_path / "a", tmp_path / "lost")
    lose(directory / "state-1.sqlite")
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    fsm = opened("lost")
    shutil.copytree(directory, tmp_path / "crashed")
    fsm.close()
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before

    fsm = opened("crashed")
    write(fsm, "INSERT INTO t (v) VALUES ('new')")
    fsm.close()
    assert values(opened("crashed")) == ["new"]
    assert not list((tmp_path / "crashed").glob("state-1.*"))


def test_a_restore_is_staged_until_the_commit(opened, tmp_path):
    fsm, other = opened(), opened("b")
    run(other, "INSERT INTO t (v) VALUES ('new')")
    other.commit({b"theirs": b"1"})
    run(fsm, "INSERT INTO t (v) VALUES ('old')")
    fsm.commit({b"ours": b"1"})
    fsm.restore(persisted(other.snapshot()))
    assert values(fsm) == ["old"]
    shutil.copytree(tmp_path / "a", tmp_path / "crashed")
    assert values(opened("crashed")) == ["old"]
    fsm.close()
    assert fsm.open(str(tmp_path / "a")) == {b"ours": b"1"}
    fsm.restore(persisted(other.snapshot()))
    fsm.commit({b"restored": b"1"})
    fsm.close()
    assert fsm.open(str(tmp_path / "a")) == {b"restored": b"1"}
    assert values(fsm) == ["new"]
    assert [len(list((tmp_path / name).glob("*.sqlite"))) for name in ("a", "crashed")] == [1, 1]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda data: b"",
        lambda data: b"{}",
        lambda data: data[:-4096],
        lambda data: data[:100] + b"\xff" * (len(data) - 100),
        lambda data: data[:8192] + b"\xff" * (len(data) - 8192),
    ],
)
def test_a_bad_snapshot_leaves_the_state_intact(fsm, tmp_path, spoil):
    write(fsm, "INSERT INTO t (v) VALUES (1)")
    with pytest.raises(ValueError, match="the snapshot is"):
        fsm.restore(io.BytesIO(spoil(persisted(fsm.snapshot()).read())))
    write(fsm, "INSERT INTO t (v) VALUES (2)")
    assert values(fsm) == [1, 2]
    assert [path.name for path in (tmp_path / "a").glob("*.sqlite")] == ["state-1.sqlite"]


def test_an_ordinary_sqlite_file_can_be_restored(fsm):
    with closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript("PRAGMA page_size = 65536; CREATE TABLE t (id, v); INSERT INTO t VALUES (1, 5)")
        fsm.restore(io.BytesIO(plain.serialize()))
    fsm.commit({})
    fsm.restore(persisted(fsm.snapshot()))
    fsm.commit({})
    assert values(fsm) == [5]


def test_readers_follow_a_restore_and_finish_what_they_started(opened):
    fsm, other = opened(), opened("b")
    write(fsm, "INSERT INTO t (v) VALUES (1), (2), (3)")
    write(other, "INSERT INTO t (v) VALUES (9)")
    busy = fsm.reader()
    rows = busy.execute("SELECT v FROM t ORDER BY id")
    idle = fsm.reader()
    fsm.restore(persisted(other.snapshot()))
    fsm.commit({})
    for reader in busy, idle, fsm.reader():
        with reader:
            assert reader.execute("SELECT v FROM t").fetchall() == [(9,)]
    assert rows.fetchall() == [(1,), (2,), (3,)]


def test_an_unfinished_cursor_does_not_make_the_next_read_stale(fsm):
    write(fsm, "INSERT INTO t (v) VALUES (1), (2), (3)")
    unfinished = fsm.reader().execute("SELECT v FROM t")
    write(fsm, "INSERT INTO t (v) VALUES (4)")
    assert values(fsm) == [1, 2, 3, 4]
    assert unfinished.fetchone() == (1,)


@pytest.mark.parametrize("call", [("execute",), ("executemany", [()]), ("executescript",)])
def test_a_write_through_a_reader_is_not_taken_for_a_failing_disk(fsm, call):
    with pytest.raises(sqlite3.OperationalError, match="Send a command") as raised:
        getattr(fsm.reader(), call[0])("DELETE FROM t", *call[1:])
    assert not fsm.is_fatal(raised.value)


def test_a_reader_cannot_write_and_may_be_closed(fsm):
    with closing(fsm.reader()) as reader, pytest.raises(sqlite3.OperationalError, match="readonly"):
        reader.execute("INSERT INTO t (v) VALUES (1)")
    assert values(fsm) == []
    fsm.close()
    with pytest.raises(ConfigError, match="not open") as caught:
        fsm.reader()
    assert fsm.is_fatal(caught.value)


def test_a_command_cannot_use_a_reader_and_a_query_cannot_use_db(opened):
    class Confused(Script):
        @query
        def count(self):
            return self.db.execute("SELECT count(*) FROM t").fetchone()

    fsm = opened(kind=Confused)
    with pytest.raises(sqlite3.NotSupportedError, match="Use db"):
        run(fsm, lambda db: fsm.reader())
    with pytest.raises(sqlite3.NotSupportedError, match=r"Call reader\(\)"):
        fsm.count()


def test_reads_on_other_threads_never_fail_during_restores(fsm):
    write(fsm, "INSERT INTO t (v) VALUES (1)")
    data, done, seen = persisted(fsm.snapshot()).read(), threading.Event(), set()

    def read():
        while not done.is_set():
            try:
                seen.add(tuple(values(fsm)))
            except Exception as error:
                seen.add(error)

    thread = threading.Thread(target=read)
    thread.start()
    try:
        for _ in range(10):
            fsm.restore(io.BytesIO(data))
            fsm.commit({})
    finally:
        done.set()
        thread.join()
    assert seen <= {(1,)}


def test_the_wal_shrinks_again_after_a_long_read(fsm, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(database, "_RESTART_FRAMES", 1500)
    monkeypatch.setattr(database, "_RESTART_WAIT_MS", 1)
    wal = tmp_path / "a/state-1.sqlite-wal"
    for number in range(3):
        insert_large(fsm, number)
    rows = fsm.reader().execute("SELECT id FROM t")
    for number in range(50):
        insert_large(fsm, number)
    assert wal.stat().st_size > 8_000_000
    assert caplog.text.count("a long read is in progress") == 1
    rows.close()
    for number in range(50):
        insert_large(fsm, number)
    assert wal.stat().st_size <= 4 << 20


def test_a_changed_schema_is_reported_and_not_run(opened, caplog):
    class Changed(Script):
        schema = Script.schema + "CREATE TABLE more (a)"

    opened().close()
    opened().close()
    assert not caplog.records
    with caplog.at_level(logging.WARNING), pytest.raises(sqlite3.OperationalError, match="no such table"):
        run(opened(kind=Changed), "SELECT * FROM more")
    assert "Changed.schema has changed" in caplog.text


def test_an_invalid_schema_creates_nothing(opened):
    class Invalid(Script):
        schema = "CREATE TABLE t (a); CREATE TABEL u (a)"

    with pytest.raises(ConfigError, match=r"Invalid\.schema is invalid"):
        opened(kind=Invalid)
    assert values(opened()) == []


def test_a_database_without_its_pointer_file_is_not_deleted(opened, tmp_path):
    opened().close()
    (tmp_path / "a/CURRENT").unlink()
    with pytest.raises(CorruptStoreError, match="CURRENT is missing"):
        opened()
    assert (tmp_path / "a/state-1.sqlite").exists()


def test_a_statement_that_an_open_cursor_blocked_is_not_repeated_after_a_rollback(fsm):
    def blocked(db):
        with closing(db.execute("SELECT * FROM r")), pytest.raises(sqlite3.OperationalError, match="locked"):
            db.execute("INSERT INTO r VALUES (2, 0, 1)")

    write(fsm, "CREATE VIRTUAL TABLE r USING rtree (id, low, high) ;; INSERT INTO r VALUES (1, 0, 1)")
    run(fsm, blocked)
    with pytest.raises(sqlite3.IntegrityError):
        run(fsm, "INSERT INTO t (v) VALUES (13)")
    assert run(fsm, "SELECT id FROM r") == [(1,)]


def test_a_column_with_a_check_constraint_can_be_added(fsm):
    write(fsm, "INSERT INTO t (v) VALUES (1)")
    write(fsm, "ALTER TABLE t ADD COLUMN units INTEGER DEFAULT 0 CHECK (units >= 0)")
    with pytest.raises(sqlite3.IntegrityError):
        run(fsm, "UPDATE t SET units = -1")
    with pytest.raises(sqlite3.NotSupportedError):
        run(fsm, "PRAGMA quick_check")


def test_the_digest_works_with_a_pragma_that_no_transaction_allows(opened):
    class Tuned(Script):
        def configure(self, connection):
            connection.execute("PRAGMA synchronous = NORMAL")

    assert digest(opened("tuned", Tuned)) == digest(opened("plain"))


@pytest.mark.parametrize(
    "sql",
    ["PRAGMA journal_mode = DELETE", "PRAGMA locking_mode = EXCLUSIVE", "CREATE TABLE IF NOT EXISTS x (a)"],
)
def test_configure_cannot_write_or_change_the_journal(opened, sql):
    class Meddling(Script):
        def configure(self, connection):
            connection.execute(sql)

    with pytest.raises(ConfigError, match=r"configure\(\) must not"):
        opened(kind=Meddling)
    assert values(opened()) == []


@pytest.mark.parametrize("step", [lambda fsm: write(fsm, "SELECT 1"), lambda fsm: fsm.commit({})])
def test_a_write_from_outside_the_fsm_thread_does_not_join_the_next_batch(fsm, step):
    with ThreadPoolExecutor(1) as fsm_thread:
        fsm_thread.submit(step, fsm).result()
        with pytest.raises(sqlite3.NotSupportedError, match="Send a command"):
            fsm.db.execute("INSERT INTO t (v) VALUES (1)")
        fsm_thread.submit(fsm.db.execute, "INSERT INTO t (v) VALUES (2)").result()
        fsm_thread.submit(fsm.commit, {}).result()
    assert values(fsm) == [2]


def test_a_hook_may_write_before_the_first_command_after_a_start(fsm):
    with ThreadPoolExecutor(1) as fsm_thread:
        fsm_thread.submit(fsm.db.execute, "INSERT INTO t (v) VALUES (1)").result()
        fsm_thread.submit(fsm.commit, {}).result()
    assert values(fsm) == [1]


@pytest.mark.parametrize("module", ["fts4", "fts5"])
def test_a_failed_command_that_created_and_filled_a_full_text_index_is_undone(fsm, module):
    run(fsm, "INSERT INTO t (v) VALUES (1)")
    with pytest.raises(sqlite3.OperationalError, match="typo"):
        run(fsm, f"CREATE VIRTUAL TABLE f USING {module} (x) ;; INSERT INTO f VALUES ('tea') ;; SELECT typo")
    write(fsm, "INSERT INTO t (v) VALUES (2)")
    assert values(fsm) == [1, 2]


def test_a_command_can_roll_back_a_full_text_index_that_it_created_and_filled(fsm):
    create = "CREATE VIRTUAL TABLE f USING fts5 (x) ;; INSERT INTO f VALUES ('tea')"
    write(fsm, f"SAVEPOINT s ;; {create} ;; ROLLBACK TO s ;; INSERT INTO t (v) VALUES (1)")
    assert values(fsm) == [1]


def test_a_database_that_was_copied_into_the_state_directory_is_rejected(opened, tmp_path):
    class Tolerant(Script):
        schema = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, v)"

    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "CURRENT").write_text("state-1.sqlite")
    with closing(sqlite3.connect(tmp_path / "a" / "state-1.sqlite")) as db:
        db.executescript(f"{Tolerant.schema}; INSERT INTO t (v) VALUES (1)")
    with pytest.raises(CorruptStoreError, match="has tables but no pyraft metadata"):
        opened(kind=Tolerant)


def test_only_a_commit_runs_a_checkpoint(fsm, tmp_path):
    file = tmp_path / "a/state-1.sqlite"
    snapshot, size = fsm.snapshot(), file.stat().st_size
    insert_large(fsm, 1, 2_000_000)
    snapshot.release()
    assert file.stat().st_size == size
    fsm.commit({})
    assert file.stat().st_size > 2_000_000


FAMILY = "CREATE TABLE c (p REFERENCES t ON DELETE CASCADE) ;; INSERT INTO t VALUES (1, 1) ;; INSERT INTO c VALUES (1)"


@pytest.mark.parametrize(
    "drop", ["; drop/**/table 'T';", 'ALTER TABLE t RENAME TO "o""ld" ;; DROP TABLE "o""ld"']
)
def test_a_drop_is_rejected_while_it_would_change_another_table(fsm, drop):
    fsm.db.text_factory = bytes
    run(fsm, FAMILY)
    with pytest.raises(sqlite3.NotSupportedError, match="the rows of c"):
        run(fsm, drop)
    assert run(fsm, f"UPDATE c SET p = NULL ;; {drop} ;; SELECT * FROM c") == [(None,)]


@pytest.mark.parametrize(("version", "rows"), [(3, []), (4, [(1,)])])
def test_a_drop_cascades_as_on_older_members_until_cluster_version_4(tmp_path, caplog, version, rows):
    fsm = Script()
    with closing(disk_state(sessions := Sessions(fsm))) as state:
        state.open(str(tmp_path))
        sessions.apply(Log(1, 1, LogType.COMMAND, b"", raise_version(version)))
        run(fsm, FAMILY)
        state.commit({})
    with closing(disk_state(Sessions(fsm := Script()))) as state:
        state.open(str(tmp_path))
        with suppress(sqlite3.NotSupportedError):
            run(fsm, "DROP TABLE t")
        assert run(fsm, "SELECT * FROM c") == rows
    assert ("changes the rows of c" in caplog.text) == (not rows)


def test_an_exhausted_autoincrement_fails_its_command_but_a_full_disk_stays_fatal(fsm):
    fsm.db.execute("PRAGMA max_page_count = 20")
    run(
        fsm,
        f"CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT, v) ;; INSERT INTO a VALUES ({2**63 - 1}, 1)",
    )
    with pytest.raises(sqlite3.IntegrityError, match="AUTOINCREMENT"):
        run(fsm, "INSERT INTO a VALUES (NULL, 2)")
    assert run(fsm, "SELECT v FROM a") == [(1,)]
    with pytest.raises(sqlite3.OperationalError, match="full") as caught:
        run(fsm, "INSERT INTO a VALUES (5, zeroblob(1000000))")
    assert fsm.is_fatal(caught.value)


@pytest.mark.parametrize(
    "mistake",
    [
        "INSERT INTO f (f, rowid, v) VALUES ('delete', 7, 'never indexed')",
        "INSERT INTO f (f, rowid, v) VALUES ('delete', 1, 'other')",
        "INSERT INTO f (rowid, v) VALUES (1, 'twice')",
        "INSERT INTO f (rowid, v) VALUES (2, 'b') ;; DROP TABLE f_idx",
        "DROP TABLE f_idx ;; INSERT INTO f (rowid, v) VALUES (2, 'b')",
        "UPDATE f_data SET block = x'00000005ff' WHERE id > 10",
        "DELETE FROM f_data WHERE id > 10",
        "DROP TABLE t",
        "CREATE VIRTUAL TABLE g USING fts5 (v) ;; INSERT INTO g VALUES ('a') ;; DELETE FROM g_content",
        "CREATE VIRTUAL TABLE g USING fts4 (v, content=t) ;; INSERT INTO t (v) VALUES ('a')",
    ],
)
def test_a_damaged_full_text_index_neither_stops_a_member_nor_prevents_a_snapshot(opened, mistake):
    fsm, other = opened(), opened("b")
    run(fsm, "CREATE VIRTUAL TABLE f USING fts5 (v, content=t) ;; INSERT INTO f (rowid, v) VALUES (1, 'a')")
    errors = []
    for command in (
        mistake,
        "INSERT INTO f (rowid, v) VALUES (3, 'c')",
        "INSERT INTO f (f) VALUES ('optimize')",
    ):
        try:
            run(fsm, command)
        except sqlite3.Error as error:
            errors.append(error)
    assert not any(map(fsm.is_fatal, errors))
    fsm.commit({})
    other.restore(persisted(fsm.snapshot()))
    assert digest(other) == digest(fsm)


def test_a_schema_may_turn_foreign_keys_on_and_a_deferred_key_is_named(opened):
    class Usual(Script):
        schema = f"PRAGMA foreign_keys = ON; {Script.schema}"

    fsm = opened(kind=Usual)
    for command in "CREATE TABLE t2 (p {})", "CREATE TABLE t2 (a) ;; ALTER TABLE t2 ADD p {}":
        with pytest.raises(sqlite3.NotSupportedError, match="the table t2"):
            run(fsm, command.format("REFERENCES t DEFERRABLE INITIALLY DEFERRED"))


def test_the_digest_ignores_the_layout_of_the_schema_but_not_of_its_strings(opened):
    machines = [opened(name) for name in "abc"]
    for fsm, columns in zip(
        machines, ["a DEFAULT ' '", "\r\n\ta  DEFAULT ' ' -- a\n", "a DEFAULT '  '"], strict=True
    ):
        write(fsm, f"CREATE TABLE u ({columns})")
    assert digest(machines[0]) == digest(machines[1]) != digest(machines[2])
    assert digest_schema(Sessions(machines[0])) != ""  # The label of members that hash the text as it is.


def test_configure_sets_the_layout_of_a_new_database(opened):
    class Shrinking(Script):
        def configure(self, connection):
            connection.execute("PRAGMA page_size = 8192")
            connection.execute("PRAGMA auto_vacuum = FULL")

    fsm = opened(kind=Shrinking)
    insert_large(fsm, 1, 2_000_000)
    write(fsm, "DELETE FROM t")
    assert len(persisted(fsm.snapshot()).read()) < 100_000
    assert fsm.reader().execute("PRAGMA page_size").fetchall() == [(8192,)]
    assert digest(fsm) == digest(opened("plain"))


@pytest.mark.parametrize("user", [lambda fsm: fsm.reader().execute("SELECT * FROM t"), Script.snapshot])
def test_a_read_that_outlives_a_close_does_not_drop_the_locks_of_the_next_open(fsm, tmp_path, user):
    write(fsm, "INSERT INTO t (v) VALUES (1), (2)")
    kept = user(fsm)
    fsm.close()
    fsm.open(str(tmp_path / "a"))
    del kept
    gc.collect()
    program = (
        "import sqlite3; db = sqlite3.connect('state-1.sqlite'); db.execute('SELECT * FROM t'); db.close()"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path / "a", check=True)
    assert (tmp_path / "a/state-1.sqlite-wal").exists()
    fsm.close()
    assert not [path for path in files._descriptors if path.is_relative_to(tmp_path)]


@pytest.mark.parametrize("between", ["nothing", "transaction", "close", "restore"])
def test_a_query_sees_one_state(opened, between):
    class Reading(Script):
        @query
        def once(self):
            return values(self)

        @query
        def twice(self):
            first = self.once()
            if between == "transaction":
                with self.reader() as db:
                    db.execute("BEGIN")
            elif between == "close":
                self.reader().close()
            with ThreadPoolExecutor(1) as fsm_thread:
                if between == "restore":
                    fsm_thread.submit(self.restore, persisted(self.snapshot())).result()
                fsm_thread.submit(write, self, "INSERT INTO t (v) VALUES (1)").result()
            return first, values(self)

    fsm = opened(kind=Reading)
    assert fsm.twice() == ([], [])
    assert fsm.once() == values(fsm) == [1]


def test_the_offline_check_needs_no_function_or_collation_of_the_application(opened, tmp_path):
    class Custom(Script):
        schema = """
            CREATE TABLE t (v COLLATE backward PRIMARY KEY CHECK (same(v) = v), w AS (same(v)) NOT NULL);
            CREATE INDEX i ON t (same(v));
            INSERT INTO t VALUES ('a'), ('b');
        """

        def configure(self, connection):
            connection.create_collation("backward", lambda a, b: (a < b) - (a > b))
            connection.create_function("same", 1, lambda value: value, deterministic=True)

    opened(kind=Custom).close()
    assert read_stopped(tmp_path / "a", verify=True) == {}
    with (tmp_path / "a/state-1.sqlite").open("r+b") as file:
        file.seek(-4096, 2)
        file.write(b"\xff" * 4096)
    with pytest.raises(CorruptStoreError, match="is corrupt"):
        read_stopped(tmp_path / "a", verify=True)


def test_a_member_without_any_place_for_temporary_files_does_not_start(opened, monkeypatch, tmp_path):
    monkeypatch.setattr(files, "_temporary_file_error", lambda: sqlite3.OperationalError("disk I/O error"))
    with closing(sqlite3.connect(":memory:")) as db:
        try:
            with pytest.raises(StorageError, match="SQLITE_TMPDIR"):
                opened()
            assert db.execute("PRAGMA temp_store_directory").fetchall() == [(str(tmp_path / "a"),)]
        finally:
            db.execute("PRAGMA temp_store_directory = ''")
