"""The digest of an SQLite state stops once nobody waits for it."""

import sqlite3
from contextlib import closing
from contextvars import copy_context

import pytest

from pyraft import RaftError
from pyraft._fsm.sinks import on_digest_write
from pyraft.store import SqliteFSM


class Ledger(SqliteFSM):
    schema = """
        CREATE TABLE entries (id INTEGER PRIMARY KEY);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
        INSERT INTO entries SELECT i FROM n;
    """

    def execute(self, log):
        pass


@pytest.fixture
def ledger(tmp_path):
    with closing(Ledger()) as ledger:
        ledger.open(str(tmp_path))
        yield ledger


def digest(ledger, on_write):
    context = copy_context()
    context.run(on_digest_write.set, on_write)
    return context.run(ledger.digest())


def test_a_digest_stops_within_a_table_and_releases_the_write_ahead_log(ledger, tmp_path):
    calls = []

    def give_up(size):
        calls.append(size)
        if len(calls) == 3:
            raise RaftError("too late")

    with pytest.raises(RaftError, match="too late") as failure:
        digest(ledger, give_up)
    with closing(sqlite3.connect(tmp_path / "state-1.sqlite", timeout=0)) as db:
        assert db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall() == [(0, 0, 0)], failure


def test_a_digest_that_is_still_wanted_is_unchanged(ledger):
    assert digest(ledger, lambda size: None) == ledger.digest()()
