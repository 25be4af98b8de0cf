"""The manual's commands for the ``sqlite3`` shell, on the databases of running members."""

import shutil
import sqlite3
import subprocess
from contextlib import ExitStack, closing
from uuid import uuid4

import pytest

from pyraft import Configuration, command
from pyraft.server import Server
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.doc_pages import BLOCKS

pytestmark = pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the sqlite3 shell")


class Book(SqliteFSM):
    schema = "CREATE TABLE entries (text TEXT); CREATE TABLE equal AS SELECT 1 AS number"

    @command
    def write(self, text: str) -> None:
        self.db.execute("INSERT INTO entries VALUES (?)", (text,))


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start(id, *texts):
        options = {"address": "127.0.0.1:0", "clients": "127.0.0.1:0", "config": config()}
        server = stack.enter_context(Server(f"data/{id}", id=id, fsm=Book(), **options))
        server.raft.bootstrap_cluster(Configuration.of_voters({id: server.raft.status().address})).result()
        client = server.client(timeout=WAIT_TIMEOUT)
        for text in texts:
            client.call_once("ann", uuid4(), Book.write, text).result()

    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield start


def run(page):
    """Run the page's blocks that use the shell, and return their outputs."""
    scripts = [b.code for b in BLOCKS if page in b.place and b.code.startswith("sqlite3 ")]
    results = [
        subprocess.run(["sh", "-ec", script], capture_output=True, text=True, timeout=WAIT_TIMEOUT)
        for script in scripts
    ]
    assert [result.stderr for result in results if result.stderr] == []
    return [result.stdout for result in results]


def test_dump_loads(start):
    start("n1", "tea")
    run("keep-state-in-sqlite")

    with closing(sqlite3.connect("app.db")) as loaded:
        assert loaded.execute("SELECT * FROM entries").fetchall() == [("tea",)]
    with closing(sqlite3.connect("copy.db")) as copy, closing(sqlite3.connect(":memory:")) as loaded:
        loaded.executescript("\n".join(copy.iterdump()))
        assert loaded.execute("SELECT * FROM entries").fetchall() == [("tea",)]


def test_runbook_finds_the_table_and_the_rows_that_differ(start):
    start("n1", "tea", "red")
    start("n3", "tea", "rod")
    _, sums, rows = run("repair-a-diverged-member")

    tables = {line.partition("|")[2] for line in sums.splitlines() if "|" in line}
    assert tables == {"entries", "_pyraft_metadata"}
    assert [line for line in rows.splitlines() if "member" not in line] == ["n1|2|red", "n3|2|rod"]
