"""An ``SqliteFSM`` behind a server: slow queries, and the cluster version that protects its tables."""

import http.client
import queue
import sqlite3
import threading
from contextlib import closing

import pytest

from pyraft import Client, query
from pyraft.server import Server
from pyraft.server.http import reads
from pyraft.store import SqliteFSM, encode_call
from pyraft.store._encoding.codec import pack
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses


class Sql(SqliteFSM):
    def __init__(self):
        self.started, self.is_over, self.errors = threading.Event(), threading.Event(), queue.Queue()
        self.turns = threading.Semaphore(0)

    def configure(self, connection):
        connection.create_function("is_over", 0, lambda: self.is_over.wait(0.001))

    def execute(self, log):
        return [self.db.execute(sql).fetchall() for sql in log.data.decode().split(";")][-1]

    @query
    def endless(self):
        self.started.set()
        sql = "WITH RECURSIVE s AS (SELECT 1 UNION ALL SELECT 1 FROM s WHERE NOT is_over()) SELECT count(*) FROM s"
        try:
            self.reader().execute(sql)
        except sqlite3.Error as error:
            self.errors.put(str(error))
            raise

    @query
    def in_turn(self):
        self.turns.acquire(timeout=WAIT_TIMEOUT)
        return self.reader().execute("SELECT 1").fetchone()[0]


@pytest.fixture
def fsm():
    return Sql()


@pytest.fixture
def server(tmp_path, fsm):
    [address] = free_addresses(1)
    options = {"address": address, "clients": "127.0.0.1:0", "bootstrap": {"n1": address}}
    with Server(tmp_path, id="n1", fsm=fsm, **options) as server:
        server.raft.read_index(WAIT_TIMEOUT).result()
        yield server
        fsm.is_over.set()


@pytest.mark.parametrize("cause", ["deadline", "disconnect", "stop"])
def test_a_query_is_interrupted_once_nobody_waits_for_it(server, fsm, cause):
    body = [1, 0, 0, [["query", encode_call(Sql.endless)]], *([1.0] if cause == "deadline" else [])]
    with closing(http.client.HTTPConnection(server.clients)) as connection:
        connection.request("POST", "/v1/read", pack(body))
        assert fsm.started.wait(WAIT_TIMEOUT)
        if cause == "deadline":
            assert b"did not finish in time" in connection.getresponse().read()
        else:
            (connection.close if cause == "disconnect" else server.stop)()
        assert fsm.errors.get(timeout=WAIT_TIMEOUT) == "interrupted"
    if cause != "stop":
        fsm.turns.release()
        assert server.client().call(Sql.in_turn).result() == 1


def test_a_slow_query_is_answered_without_waiting_for_the_later_ones(server, fsm, monkeypatch):
    monkeypatch.setattr(reads, "_BATCH_SECONDS", 0)
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        for future in [client.call(Sql.in_turn) for _ in range(5)]:
            fsm.turns.release()
            assert future.result() == 1


def test_a_new_cluster_has_safe_drops_before_it_needs_them(server):
    eventually(lambda: server._app.gateway.versions.current >= 4, "the cluster version rises")
