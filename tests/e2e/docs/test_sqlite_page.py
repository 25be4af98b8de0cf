"""The advice in docs/how-to/keep-state-in-sqlite.md on ``CURRENT_TIMESTAMP`` and ``REINDEX``."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

from pyraft import CommandFailedError, Log, Sessions, command, command_context, query
from pyraft._fsm.capabilities import disk_state
from pyraft.store import SqliteFSM, encode_call, extensions
from pyraft.store.versions import MAX_VERSION, raise_version
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.doc_pages import BLOCKS
from tests.support.http_clusters import agreed_leader, running

(SOURCE,) = (b.code for b in BLOCKS if "keep-state-in-sqlite" in b.place and "class Notes" in b.code)
PAGE = {"__name__": __name__}
exec(SOURCE.partition("\nnotes = ")[0], PAGE)
START = datetime(2020, 1, 1, tzinfo=UTC)


class Notes(PAGE["Notes"]):
    __transient__ = ("hook_errors",)
    hook_errors = ()

    @command
    def run(self, sql: str) -> str:
        self.db.execute(sql)
        return f"{command_context().now:%Y-%m-%d %H:%M:%S}"

    @query
    def select(self, sql: str) -> list[list]:
        return [list(row) for row in self.reader().execute(sql)]

    def session_ended(self, *_):
        try:
            self.db.execute("INSERT INTO notes (text) VALUES ('hook')")
        except sqlite3.Error as error:
            self.hook_errors += (type(error),)


class Migrated(Notes, version=2, previous=Notes):
    def migrate(self, old: Notes) -> None:
        self.db.execute("INSERT INTO notes (text) VALUES ('migration')")


def entries():
    """Return a log in which entry N was appended N minutes after ``START``."""
    indexes, numbers = count(1), count(1)

    def entry(extension, data=b""):
        index = next(indexes)
        time = int((START + timedelta(minutes=index)).timestamp()) * 10**9
        return Log(index, 1, data=data, extensions=extension, appended_at=time)

    def call(*arguments):
        number = next(numbers)
        return entry(extensions.do(2, number, number), encode_call(*arguments))

    return [
        entry(raise_version(MAX_VERSION)),
        entry(extensions.open_session(3600)),
        call(Notes.add, "first"),
        call(Notes.run, "INSERT INTO notes (text) VALUES ('second')"),
        call(Notes.run, "INSERT OR ROLLBACK INTO notes (rowid, text) VALUES (1, 'undone')"),
        call(Notes.add, "third"),
        entry(extensions.end_session(2)),
    ]


@pytest.mark.parametrize("batch", [1, 2, 7])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_default_has_the_time_of_its_entry_in_any_batch_and_replay(tmp_path, batch, restarts):
    def start():
        sessions = Sessions(Notes())
        disk_state(sessions).open(str(tmp_path))
        return sessions

    sessions, log = start(), entries()
    for first in range(0, len(log), batch):
        for is_lost in [True] * restarts + [False]:
            for entry in log[first : first + batch]:
                sessions.apply(entry)
            if is_lost:
                disk_state(sessions).close()
                sessions = start()
        disk_state(sessions).commit({b"position": bytes([first])})

    with closing(disk_state(sessions)):
        assert sessions.fsm.select("SELECT * FROM notes") == [
            ["first", "2020-01-01 00:03:00"],
            ["second", "2020-01-01 00:04:00"],
            ["third", "2020-01-01 00:06:00"],
        ]
        assert sessions.fsm.hook_errors == (sqlite3.OperationalError,)


def test_members_agree_on_the_defaults_and_triggers_of_an_import(tmp_path):
    with closing(sqlite3.connect(path := tmp_path / "notes.db")) as db:
        db.executescript(Notes.schema)
        db.executescript("""
            CREATE TABLE edits (at);
            CREATE TRIGGER edited AFTER UPDATE ON notes BEGIN INSERT INTO edits VALUES (CURRENT_TIMESTAMP); END;
            CREATE TABLE other (at DEFAULT (datetime('now')));
            INSERT INTO notes VALUES ('imported', '1999-01-01 00:00:00');
        """)
    with running(tmp_path, each=lambda id: {"fsm": Migrated()}) as servers:
        leader = agreed_leader(servers)
        leader.raft.restore(path, class_version=1).result(WAIT_TIMEOUT)
        client = leader.client(timeout=WAIT_TIMEOUT)
        assert client.migrate().result() == 2
        added = client.call(Migrated.add, "tea").result()
        edited = client.call(Migrated.run, "UPDATE notes SET text = 'old' WHERE rowid = 1").result()

        def select(sql):
            return client.call(Migrated.select, sql).result()

        times = dict(select("SELECT * FROM notes"))
        assert times["old"] < times["migration"] <= times["tea"] == added <= edited
        assert select("SELECT * FROM edits") == [[edited]]
        assert select("SELECT datetime('now')") >= [[edited]]
        with pytest.raises(CommandFailedError, match="user-defined function raised"):
            select("SELECT CURRENT_TIMESTAMP")
        with pytest.raises(CommandFailedError, match="does not allow datetime"):
            client.call(Migrated.run, "INSERT INTO other DEFAULT VALUES").result()
        digests = leader.raft.verify_state(WAIT_TIMEOUT).result().digests
        assert len(digests) == 3
        assert len(set(digests.values())) == 1


@pytest.mark.parametrize("place", ["command", "migration"])
def test_reindex_reveals_the_row_that_a_stale_index_hides(tmp_path, place):
    class Words(SqliteFSM):
        schema = """
            CREATE TABLE words (word);
            CREATE INDEX folded ON words (fold(word));
            INSERT INTO words VALUES ('Tea');
        """
        fold = staticmethod(str.upper)

        def configure(self, connection):
            connection.create_function("fold", 1, self.fold, deterministic=True)

        @command
        def run(self, sql: str) -> list[tuple]:
            return self.db.execute(sql).fetchall()

    class Reindexed(Words, version=2, previous=Words):
        def migrate(self, old: Words) -> None:
            self.db.execute("REINDEX folded")

    find = "SELECT word FROM words WHERE fold(word) = 'tea'"
    with closing(Words()) as words:
        words.open(str(tmp_path))
    Words.fold = staticmethod(str.lower)  # An upgrade of SQLite changes a built-in function in this way.
    with closing(Words()) as words:
        words.open(str(tmp_path))
        assert words.run(find) == []
        if place == "command":
            words.run("REINDEX folded")
    with closing(Words() if place == "command" else Reindexed()) as words:
        words.open(str(tmp_path))
        assert words.run(find) == [("Tea",)]
