"""An import warns of the foreign keys that the database has broken, and never refuses it for them."""

# ruff: noqa: S608  (the scripts are constants)

import gzip
import io
import sqlite3
import warnings
from contextlib import closing

import pytest

from pyraft.cli.main import main
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import agreed_leader, running

ORPHAN = "INSERT INTO comments (rowid, post) VALUES (41, 7)"


def compare(left, right):
    return (left > right) - (left < right)


class Blog(SqliteFSM):
    schema = (
        "CREATE TABLE posts (id INTEGER PRIMARY KEY, title); CREATE TABLE comments (post REFERENCES posts);"
    )

    def configure(self, connection):
        connection.create_collation("custom", compare)

    def execute(self, log):
        pass


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, 1, fsm=Blog()) as servers:
        yield agreed_leader(servers)


def database(tmp_path, script):
    with closing(sqlite3.connect(path := tmp_path / "blog.db")) as db:
        db.create_collation("custom", compare)
        db.executescript(f"{Blog.schema} INSERT INTO posts VALUES (1, 'imported'); {script}")
    return path


def warnings_of(server, source):
    with warnings.catch_warnings(record=True, action="error", category=RuntimeWarning) as shown:
        server.raft.restore(source).result(WAIT_TIMEOUT)
    assert server.fsm.fsm.reader().execute("SELECT title FROM posts").fetchall() == [("imported",)]
    return [str(each.message) for each in shown if each.filename == __file__]


@pytest.mark.parametrize("form", ["path", "file", "stream", "compressed"])
def test_a_row_without_a_parent_is_named(server, tmp_path, form):
    path = database(tmp_path, ORPHAN)
    data = path.read_bytes()
    with path.open("rb") as file, gzip.open(io.BytesIO(gzip.compress(data))) as compressed:
        sources = {"path": path, "file": file, "stream": io.BytesIO(data), "compressed": compressed}
        [warning] = warnings_of(server, sources[form])
    assert "row 41 of 'comments' references a missing row of 'posts'" in warning


def test_a_key_without_a_unique_column_does_not_hide_other_tables(server, tmp_path):
    script = f"""
        CREATE TABLE aliases (title REFERENCES posts (title));
        CREATE TABLE likes (post PRIMARY KEY REFERENCES posts) WITHOUT ROWID; INSERT INTO likes VALUES (7); {ORPHAN}
    """
    [warning] = warnings_of(server, database(tmp_path, script))
    assert 'foreign key mismatch - "aliases" referencing "posts"' in warning
    assert "row 41 of 'comments'" in warning and "a row of 'likes'" in warning


def test_the_warning_stays_short(server, tmp_path):
    rows = "WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 500) SELECT i FROM n"
    tables = [f"t{number}{'x' * 1000}" for number in range(10)]
    script = "".join(f"CREATE TABLE {t} (post REFERENCES posts); INSERT INTO {t} {rows};" for t in tables)
    [warning] = warnings_of(server, database(tmp_path, script))
    assert len(warning) < 1000


def test_intact_keys_cause_no_warning(server, tmp_path):
    script = """
        INSERT INTO comments VALUES (1), (NULL);
        CREATE TABLE tags (name TEXT COLLATE custom PRIMARY KEY); CREATE TABLE uses (tag REFERENCES tags);
        INSERT INTO tags VALUES ('a'); INSERT INTO uses VALUES ('a')
    """
    assert warnings_of(server, database(tmp_path, script)) == []


def test_the_command_prints_the_warning_whatever_the_tables_are_called(server, tmp_path, capsys):
    path = database(tmp_path, f'{ORPHAN}; CREATE TABLE "订\n单" (title REFERENCES posts (title))')
    assert main(["restore", str(path), "--yes", "--servers", server.clients]) == 0
    printed = capsys.readouterr().err
    assert "row 41 of 'comments'" in printed and "foreign key mismatch" in printed
