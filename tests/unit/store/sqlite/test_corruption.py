"""A restore accepts every database that commands can produce, and rejects the same database with a bad page."""

# ruff: noqa: S608  (the commands are SQL text)

import io
import sqlite3
from contextlib import closing

import pytest

from pyraft import Log, LogType
from pyraft._fsm.capabilities import capture_digest
from pyraft.store import SqliteFSM

FULL_TEXT = "CREATE VIRTUAL TABLE t USING fts5(a); INSERT INTO t VALUES ('one two')"
TREE = "CREATE VIRTUAL TABLE t USING rtree(id, a, b); INSERT INTO t VALUES (1, 2, 3)"
ROW = "INSERT INTO t VALUES (1)"
SCRIPTS = {
    "late key": "CREATE TABLE t (a, b NOT NULL, c, PRIMARY KEY (a, c)) WITHOUT ROWID; INSERT INTO t VALUES (1, 2, 3)",
    "check is false": f"CREATE TABLE t (a CHECK (null_later(a) NOT NULL)); {ROW}",
    "check raises": f"CREATE TABLE t (a CHECK (raises_later(a))); {ROW}",
    "column is null": f"CREATE TABLE t (a, b AS (null_later(a)) NOT NULL); {ROW}",
    "column raises": f"CREATE TABLE t (a, b AS (raises_later(a)) NOT NULL); {ROW}",
    "index raises": f"CREATE TABLE t (a); CREATE INDEX i ON t (raises_later(a)) WHERE raises_later(a); {ROW}",
    "added column fails": f"CREATE TABLE t (a); {ROW}; ALTER TABLE t ADD b TEXT AS (json('{{' || a))",
    "added default": f"CREATE TABLE t (a); {ROW}; ALTER TABLE t ADD b TEXT NOT NULL DEFAULT TRUE",
    "broken view": "CREATE TABLE t (a); CREATE VIEW v AS SELECT a FROM t; DROP TABLE t",
    "view without function": "CREATE VIEW v AS SELECT undefined(1)",
    "default without function": f"CREATE TABLE t (a NOT NULL DEFAULT (undefined())); {ROW}",
    "stale full text": f"{FULL_TEXT}; DELETE FROM t_content",
    "garbled full text": f"{FULL_TEXT}; UPDATE t_data SET block = x'ffffffff'",
    "full text without settings": f"{FULL_TEXT}; DROP TABLE t_config",
    "full text without content": "CREATE VIRTUAL TABLE t USING fts5(a, content=missing)",
    "garbled tree": f"{TREE}; UPDATE t_node SET data = x'00'",
    "numeric name": f'CREATE TABLE "2024" (a); {FULL_TEXT}; DROP TABLE t_config',
    "name of a pragma": "CREATE TABLE pragma_journal_mode (a); CREATE TABLE pragma_locking_mode (a)",
    "invalid text": "CREATE TABLE t (a TEXT); INSERT INTO t VALUES (CAST(x'ff' AS TEXT))",
}


class Script(SqliteFSM):
    """Its functions work only during a command, like those that use the command's context."""

    schema = "CREATE TABLE first (a CHECK (a > 0)); INSERT INTO first VALUES (1)"
    in_command = False

    def __init__(self, auto_vacuum):
        self.auto_vacuum = auto_vacuum

    def configure(self, connection):
        connection.execute(f"PRAGMA auto_vacuum = {self.auto_vacuum}")
        connection.create_function("null_later", 1, lambda _: self.in_command or None, deterministic=True)
        connection.create_function("raises_later", 1, lambda a: a // self.in_command, deterministic=True)

    def run(self, script):
        self.in_command = True
        for sql in script.split("; "):
            self.apply(Log(1, 1, LogType.COMMAND, sql.encode()))
            self.commit({})
        self.in_command = False

    def execute(self, log):
        self.db.execute(log.data.decode())


@pytest.mark.parametrize("auto_vacuum", ["NONE", "INCREMENTAL"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_only_damaged_pages_make_a_snapshot_corrupt(tmp_path, name, auto_vacuum):
    with closing(Script(auto_vacuum)) as leader, closing(Script(auto_vacuum)) as peer:
        leader.open(str(tmp_path / "leader"))
        peer.open(str(tmp_path / "peer"))
        leader.run(SCRIPTS[name])
        leader.run("CREATE TABLE freed AS SELECT zeroblob(20000); DROP TABLE freed")
        snapshot, sink = leader.snapshot(), io.BytesIO()
        snapshot.persist(sink)
        snapshot.release()

        for (page,) in (
            leader.reader().execute("SELECT rootpage FROM sqlite_master WHERE rootpage").fetchall()
        ):
            for field in (0, 7):  # The page's type, and its count of fragmented bytes.
                damaged = bytearray(sink.getvalue())
                damaged[(page - 1) * 4096 + field] ^= 0x10
                with pytest.raises(ValueError, match="corrupt"):
                    peer.restore(io.BytesIO(damaged))

        peer.restore(io.BytesIO(sink.getvalue()))
        peer.commit({})
        assert capture_digest(peer)() == capture_digest(leader)()
        with pytest.raises(sqlite3.IntegrityError, match="CHECK"):
            peer.run("INSERT INTO first VALUES (0)")
