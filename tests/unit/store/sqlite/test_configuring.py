"""Nothing in ``configure`` writes to an existing database, and a harmless one keeps working."""

import sqlite3
from contextlib import closing

import pytest

from pyraft import ConfigError, command
from pyraft.store import SqliteFSM

HEADER = ("application_id", "default_cache_size", "schema_version", "user_version", "page_count")
COMMIT_IF_OPEN = "COMMIT TRANSACTION"  # A reader has no transaction to commit.


class Bookings(SqliteFSM):
    schema = """
        CREATE TABLE bookings (day TEXT CHECK (date(day) IS day));
        CREATE INDEX by_month ON bookings (strftime('%m', day));
        CREATE TABLE rooms (name TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)
        INSERT INTO bookings SELECT date('2024-01-01', i || ' days') FROM n;
    """

    __transient__ = ("temp", "other")

    def __init__(self, *statements):
        self.statements = statements

    def configure(self, connection):
        connection.create_function("fold", 1, str.casefold, deterministic=True)
        for sql in self.statements:
            if sql.endswith(";"):
                connection.executescript(sql)
            elif sql != COMMIT_IF_OPEN or connection.in_transaction:
                connection.execute(sql).fetchall()

    @command
    def run(self, sql: str) -> None:
        self.db.execute(sql)


def opened(directory, *statements):
    fsm = Bookings(*statements)
    fsm.open(str(directory))
    return closing(fsm)


def contents(fsm):
    queries = [
        *(f"PRAGMA {name}" for name in HEADER),
        "SELECT name FROM sqlite_master",
        "SELECT * FROM rooms",
    ]
    return [fsm.reader().execute(sql).fetchall() for sql in queries]


@pytest.mark.parametrize(
    "pragma",
    [
        "optimize",
        "main.OPTIMIZE = 0x10002",
        "incremental_vacuum",
        "application_id = 7",
        "default_cache_size = 7",
        "schema_version = 77",
    ],
)
def test_pragma_that_would_write_is_skipped_with_a_warning(tmp_path, caplog, pragma):
    with opened(tmp_path, "PRAGMA auto_vacuum = INCREMENTAL") as fsm:
        fsm.run("CREATE TABLE freed AS SELECT zeroblob(50000)")
        fsm.run("DROP TABLE freed")
        before = contents(fsm)
    query = (
        "SELECT count(*) FROM bookings WHERE strftime('%m', day) = '05'"  # It makes the table a candidate.
    )
    with opened(tmp_path, query, f"PRAGMA {pragma}") as fsm:
        assert contents(fsm) == before
    assert caplog.text.count("skipped PRAGMA") == 1


@pytest.mark.parametrize("write", ["INSERT INTO rooms VALUES (1)", "ANALYZE", "PRAGMA\nuser_version = 5"])
def test_write_is_never_committed(tmp_path, write):
    with opened(tmp_path) as fsm:
        before = contents(fsm)
    with pytest.raises(ConfigError):
        opened(tmp_path, write)
    with pytest.raises(ConfigError, match="must not change the database"):
        opened(tmp_path, "BEGIN", write, "COMMIT")
    with opened(tmp_path) as fsm:
        assert contents(fsm) == before


@pytest.mark.parametrize("end", ["COMMIT", "end transaction", COMMIT_IF_OPEN])
def test_keys_that_a_transaction_may_have_kept_on_are_not_turned_off_silently(tmp_path, end):
    with pytest.raises(ConfigError, match="turns foreign keys off and manages a transaction"):
        opened(tmp_path, "-- no keys\nPRAGMA foreign_keys = OFF;", end)
    with opened(tmp_path, "-- no keys\nPRAGMA foreign_keys = OFF;") as fsm:
        fsm.run("CREATE TABLE guests (room REFERENCES missing)")
        fsm.run("INSERT INTO guests VALUES (1)")


def test_write_to_a_new_database_leaves_nothing_behind(tmp_path):
    with pytest.raises(ConfigError, match="must not change the database"):
        opened(tmp_path, "CREATE TABLE IF NOT EXISTS early (a)")
    with opened(tmp_path) as fsm:
        assert fsm.db.execute("SELECT 1 FROM sqlite_master WHERE name = 'early'").fetchall() == []
        assert fsm.db.execute("PRAGMA busy_timeout").fetchall() == [(5000,)]


def test_own_authorizer_neither_replaces_the_guard_nor_is_lost(tmp_path, monkeypatch):
    def configure(self, connection):
        connection.set_authorizer(lambda action, name, *_: sqlite3.SQLITE_IGNORE * (name == "cache_size"))
        connection.execute("PRAGMA application_id = 7")
        assert connection.execute("PRAGMA cache_size").fetchall() == []

    with opened(tmp_path) as fsm:
        before = contents(fsm)
    with monkeypatch.context() as patch:
        patch.setattr(Bookings, "configure", configure)
        with opened(tmp_path):
            pass
    with opened(tmp_path) as fsm:
        assert contents(fsm) == before


def test_new_database_gets_no_statistics_but_keeps_its_application_id(tmp_path):
    with opened(tmp_path, "PRAGMA optimize = 0x10002", "PRAGMA application_id = 7") as fsm:
        assert (
            not fsm.reader().execute("SELECT 1 FROM sqlite_master WHERE name LIKE 'sqlite_stat%'").fetchall()
        )
        assert fsm.reader().execute("PRAGMA application_id").fetchall() == [(7,)]


def test_harmless_pragmas_take_effect_without_a_warning(tmp_path, caplog):
    for _ in range(2):
        with opened(
            tmp_path, "PRAGMA cache_size = 123", "PRAGMA application_id", "PRAGMA auto_vacuum = FULL"
        ) as fsm:
            assert fsm.reader().execute("PRAGMA cache_size").fetchall() == [(123,)]
            assert fsm.reader().execute("PRAGMA auto_vacuum").fetchall() == [(1,)]
    assert caplog.text == ""


@pytest.mark.parametrize("pragma", ["optimize", "application_id = 7", "journal_mode = OFF"])
def test_command_is_not_advised_to_move_such_a_pragma_to_configure(tmp_path, pragma):
    with opened(tmp_path) as fsm, pytest.raises(sqlite3.NotSupportedError) as caught:
        fsm.run(f"PRAGMA {pragma}")
    assert "configure" not in str(caught.value)


@pytest.mark.parametrize("is_new", [False, True])
def test_date_functions_work_in_an_untrusted_schema(tmp_path, is_new):
    if not is_new:
        with opened(tmp_path):
            pass
    with opened(tmp_path, "PRAGMA trusted_schema = OFF") as fsm:
        for sql in "ALTER TABLE rooms ADD floor", "INSERT INTO bookings VALUES ('2024-05-01')":
            fsm.run(sql)
        with pytest.raises(sqlite3.IntegrityError):
            fsm.run("INSERT INTO bookings VALUES ('May 1')")


@pytest.mark.parametrize("has_authorizer", [False, True])
def test_readers_load_every_schema_that_the_writer_accepts(tmp_path, monkeypatch, has_authorizer):
    def configure(self, connection, configure=Bookings.configure):
        if has_authorizer:
            connection.set_authorizer(lambda *_: sqlite3.SQLITE_OK)
        configure(self, connection)

    monkeypatch.setattr(Bookings, "configure", configure)
    reads = [] if has_authorizer else ["SELECT * FROM sqlite_master"]
    for name in "first", "restarted":
        with opened(tmp_path, "PRAGMA trusted_schema = OFF", *reads) as fsm:
            fsm.run(f"CREATE INDEX {name} ON rooms (fold(name))")
            assert fsm.reader().execute("SELECT * FROM rooms").fetchall() == []
            assert fsm.digest()()


@pytest.mark.parametrize(
    "statements",
    [
        ["CREATE TEMP VIEW chosen AS SELECT 'blue' AS name"],
        ["CREATE TEMP TABLE chosen (name)", "INSERT INTO chosen VALUES ('blue')"],
        ["ATTACH ':memory:' AS other", "CREATE TABLE other.chosen AS SELECT 'blue' AS name"],
        [
            "CREATE TEMP VIEW chosen AS SELECT 'blue' AS name",
            "CREATE TEMP TRIGGER added AFTER INSERT ON main.rooms BEGIN SELECT 1; END",
        ],
    ],
)
def test_commit_keeps_what_leaves_the_database_alone(tmp_path, caplog, statements):
    with opened(tmp_path):
        pass
    with opened(tmp_path, *statements, COMMIT_IF_OPEN) as fsm:
        fsm.run("INSERT INTO rooms SELECT name FROM chosen")
        assert fsm.db.execute("SELECT name FROM rooms").fetchall() == [("blue",)]
    assert caplog.text == ""


def test_temporary_view_does_not_let_a_write_through(tmp_path):
    with opened(tmp_path):
        pass
    writes = ["INSERT INTO rooms VALUES (1)", "COMMIT"] * 2
    with pytest.raises(ConfigError, match="must not change the database"):
        opened(tmp_path, "CREATE TEMP VIEW one AS SELECT 1", *writes)
    with opened(tmp_path) as fsm:
        assert fsm.db.execute("SELECT * FROM rooms").fetchall() == []


@pytest.mark.parametrize("separately", [False, True])
def test_pragmas_work_in_a_script_and_after_a_comment(tmp_path, caplog, separately):
    settings = {
        "page_size": 8192,
        "auto_vacuum": 1,
        "foreign_keys": 0,
        "journal_mode": "wal",
        "synchronous": 1,
    }
    statements = [f"-- a comment\nPRAGMA {name} = {value}" for name, value in settings.items()]
    statements += ["/* a read */ SELECT 1", "PRAGMA user_version", "PRAGMA cache_size = 123"]
    for _ in range(2):
        with opened(tmp_path, *(statements if separately else [";\n".join(statements) + ";"])) as fsm:
            for name in "page_size", "auto_vacuum":
                assert fsm.reader().execute(f"PRAGMA {name}").fetchall() == [(settings[name],)]
            assert fsm.db.execute("PRAGMA cache_size").fetchall() == [(123,)]
            fsm.run("CREATE TABLE IF NOT EXISTS guests (room REFERENCES missing)")
            fsm.run("INSERT INTO guests VALUES (1)")
    assert caplog.text == ""


def test_write_in_a_script_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="must not change"):
        opened(tmp_path, "CREATE TABLE other (a); PRAGMA cache_size = 123;")


def test_script_may_follow_a_commit(tmp_path):
    with opened(
        tmp_path, "CREATE TEMP VIEW one AS SELECT 1", COMMIT_IF_OPEN, "PRAGMA cache_size = 123;"
    ) as fsm:
        assert fsm.db.execute("PRAGMA cache_size").fetchall() == [(123,)]


def test_readers_trust_the_schema_after_setconfig(tmp_path, monkeypatch):
    def configure(self, connection, configure=Bookings.configure):
        connection.setconfig(sqlite3.SQLITE_DBCONFIG_TRUSTED_SCHEMA, False)
        configure(self, connection)

    monkeypatch.setattr(Bookings, "configure", configure)
    with opened(tmp_path) as fsm:
        fsm.run("CREATE INDEX folded ON rooms (fold(name))")
        assert fsm.reader().execute("SELECT * FROM rooms").fetchall() == []


def test_schema_that_restates_an_index_on_a_function_is_valid(tmp_path, monkeypatch):
    index = "CREATE INDEX folded ON rooms (fold(name))"
    with opened(tmp_path) as fsm:
        fsm.run(index)
    monkeypatch.setattr(Bookings, "schema", Bookings.schema + index)
    with opened(tmp_path, "PRAGMA trusted_schema = OFF") as fsm:
        assert not fsm._replicated.problems()


def test_new_database_accepts_its_journal_mode_after_a_temporary_view(tmp_path):
    view = "CREATE TEMP VIEW chosen AS SELECT 'blue' AS name"
    with opened(tmp_path, view, "PRAGMA journal_mode = WAL", COMMIT_IF_OPEN) as fsm:
        assert fsm.db.execute("SELECT name FROM chosen").fetchall() == [("blue",)]


@pytest.mark.parametrize(("statements", "is_kept"), [((), True), (("PRAGMA secure_delete = ON",), False)])
def test_the_class_may_choose_to_overwrite_freed_pages_in_its_own_files(tmp_path, statements, is_kept):
    for sql in "INSERT INTO rooms VALUES (printf('%.50000c', 'x'))", "DELETE FROM rooms":
        with opened(tmp_path, *statements) as fsm:
            fsm.run(sql)

    assert (b"x" * 1000 in (tmp_path / "state-1.sqlite").read_bytes()) == is_kept
