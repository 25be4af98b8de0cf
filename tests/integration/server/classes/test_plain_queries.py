"""A ``@query`` of a plain state machine runs between two commands, and is encoded there."""

import io
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256
from unittest.mock import patch

import pytest

from pyraft import (
    FSM,
    Client,
    CommandFailedError,
    Replicated,
    SnapshotFailedError,
    VersionedFSM,
    command,
    query,
)
from pyraft.server import AccessList, App, Authorizer
from pyraft.store import answer_query, encode_call, read_answer
from pyraft.store._encoding.codec import command_error, pack, unpack
from pyraft.store.domain.calls import MARK
from pyraft.store.domain.machine import class_version
from pyraft.testing import local_cluster
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, any_follower, running, send_http
from tests.support.mounted_apps import mounted

pytestmark = pytest.mark.quick


@dataclass
class Balance:
    amount: int


class Bank(FSM):
    def __init__(self):
        self.accounts = {"a": 10, "b": 0}
        self._replicated = "an attribute of the application's own"

    def pause(self):
        """Do nothing, unless a test has replaced this method."""

    def apply(self, log):
        self.accounts["a"] -= 1
        self.pause()
        self.accounts["b"] += 1
        return self.table()["b"]

    def snapshot(self):
        return json.dumps(self.accounts).encode()

    def restore(self, source):
        self.accounts = json.load(source)
        self.pause()

    @query
    def table(self):
        return self.accounts

    @query
    def paused(self):
        return self.pause()

    @query
    def typed(self, added: Balance) -> tuple[str, Balance]:
        return "a", Balance(self.accounts["a"] + added.amount)


class VersionedBank(Bank, VersionedFSM):
    pass


class NewerBank(Bank):
    @query
    def added(self):
        return 1


class Threads(Replicated):
    @query
    def table(self):
        return {"thread": threading.current_thread().name}


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, 1, fsm=Bank(), store=True) as (server,):
        yield server


@contextmanager
def paused(server, error=None):
    """Hold the next ``pause`` until the block ends. Yield an event that is set once it has begun."""

    def pause():
        del server.fsm.fsm.pause
        entered.set()
        released.wait()
        if error:
            raise error

    entered, released, server.fsm.fsm.pause = threading.Event(), threading.Event(), pause
    try:
        yield entered
    finally:
        released.set()


def read(server, *reads, timeout=WAIT_TIMEOUT):
    """Send one batch, and return its results or else the HTTP status."""
    batch = [["query", encode_call(each)] if callable(each) else each for each in reads]
    response = send_http(server, "POST", f"/v1/read?timeout={timeout}", pack([1, 0.0, 0, batch]))
    return [*map(read_answer, unpack(response.body)[2])] if response.status == 200 else response.status


@pytest.mark.parametrize("kind", [Bank, VersionedBank])
def test_a_follower_shows_neither_an_old_state_nor_half_a_command(tmp_path, kind):
    with running(tmp_path, 2, each=lambda id: {"fsm": kind()}) as servers:
        leader, follower = agreed_leader(servers), any_follower(servers)
        with paused(follower) as entered:
            assert leader.raft.apply(b"x").result(WAIT_TIMEOUT) == 1
            assert entered.wait(WAIT_TIMEOUT)
            waiting = follower.client(timeout=WAIT_TIMEOUT).call(Bank.table)
            assert read(follower, Bank.table, timeout=0.05) == 503
        assert waiting.result() == {"a": 9, "b": 1}

        before = leader.raft.last_index
        assert [read(follower, Bank.table) for _ in range(20)] == [[{"a": 9, "b": 1}]] * 20
        assert leader.raft.last_index < before + 5  # A new cluster may still be recording its settings.


def test_the_result_is_encoded_on_the_fsm_thread(server):
    class Lazy(dict):
        def items(self):
            return [("thread", threading.current_thread().name)]

    server.fsm.fsm.accounts = Lazy(thread="")
    assert read(server, Bank.table) == [{"thread": "pyraft-n1-fsm"}]


def test_a_replicated_query_stays_off_the_fsm_thread(tmp_path):
    with running(tmp_path, 1, fsm=Threads()) as (server,):
        assert read(server, Threads.table)[0]["thread"] != "pyraft-n1-fsm"


def test_the_thread_safe_function_still_refuses():
    with pytest.raises(CommandFailedError, match="no query with this name"):
        read_answer(answer_query(Bank(), encode_call(Bank.table)))


def test_types_and_errors_reach_the_caller(server):
    client, bank = server.client(timeout=WAIT_TIMEOUT), server.fsm.fsm
    for raised in SystemExit, KeyboardInterrupt, KeyError:
        with patch.object(bank, "pause", side_effect=raised("boom")):
            error = client.call(Bank.paused).exception()
        assert (error.kind, isinstance(error, raised)) == (raised.__name__, issubclass(raised, Exception))
    with patch.object(bank, "pause", side_effect=[(1, 2), Balance(1)]):
        assert client.call(Bank.paused).result() == [1, 2]
        with pytest.raises(CommandFailedError, match="the query's result .* return annotation of the query"):
            client.call(Bank.paused).result()
    assert client.call(Bank.typed, Balance(1)).result() == ("a", Balance(11))
    assert client.call(NewerBank.added).exception().kind == "UnknownQuery"
    with pytest.raises(CommandFailedError, match="no query with this name"):
        read(server, ["query", pack([1, "snapshot", []])])


@pytest.mark.parametrize("result", [{1}, {"a": frozenset()}, {(1, 2): 3}])
def test_the_error_for_a_set_or_a_tuple_key_advises_a_list(server, result):
    server.fsm.fsm.pause = lambda: result
    error = server.client(timeout=WAIT_TIMEOUT).call(Bank.paused).exception()
    assert (error.kind, error.value) == ("ResultNotSendable", type(result).__name__)
    assert "Return a list in place of" in str(error) and "applied" not in str(error)


def test_the_error_of_a_command_still_says_that_it_was_applied():
    class Grid(Replicated):
        @command
        def cells(self):
            return {(1, 2): 3}

    error = command_error("ResultNotSendable", "dict")
    assert "was applied" in str(getattr(Grid.cells, MARK).decode_outcome(b"", None, error)[1])


class Old(Replicated):
    total = 7


class New(Old, version=2, previous=Old):
    def migrate(self, old):
        self.total = old.total


@pytest.mark.parametrize("kind", [Old, New])
def test_the_query_of_a_wrapper_takes_the_lock_even_before_a_migration(kind):
    class Wrapper(FSM):
        apply = snapshot = restore = print

        def __getattr__(self, name):
            return getattr(inner, name)

        @query
        def is_locked(self):
            return not pool.submit(inner._replicated.lock.acquire, blocking=False).result()

    inner = kind()
    assert class_version(inner) == 1
    with ThreadPoolExecutor(1) as pool:
        assert Wrapper().is_locked()


def test_a_batch_makes_room_for_commands_and_the_client_asks_for_the_rest(server):
    client = server.client(timeout=WAIT_TIMEOUT)
    revision = client.put("key", b"value").result()
    server.fsm.fsm.pause = lambda: time.sleep(0.006)

    assert len(read(server, *[Bank.paused] * 300)) <= 2
    assert [future.result() for future in [client.call(Bank.paused) for _ in range(10)]] == [None] * 10
    mixed = [[b"value", revision], {"a": 10, "b": 0}]
    eventually(lambda: read(server, ["get", "key"], Bank.table) == mixed, "quick reads share a batch")


def test_the_wait_for_a_read_index_does_not_shorten_the_batch(server, monkeypatch):
    monkeypatch.setattr("pyraft.server.http.reads._BATCH_SECONDS", 0)  # as if a slow link had used it up
    monkeypatch.setattr("pyraft.server.http.reads._FSM_BATCH_SECONDS", WAIT_TIMEOUT)
    assert len(read(server, *[Bank.table] * 20)) == 20


def test_a_query_that_has_started_outlasts_the_timeout_for_its_start(server):
    def read_until_started():
        while (result := read(server, Bank.paused, timeout=0.1)) == 503 and not entered.is_set():
            pass
        return result

    with ThreadPoolExecutor(1) as pool, paused(server) as entered:
        slow = pool.submit(read_until_started)
        assert entered.wait(WAIT_TIMEOUT)
        assert read(server, Bank.table, timeout=0.2) == 503
    assert slow.result() == [None]


def test_a_query_never_sees_a_backup_that_is_being_validated(server):
    server.raft.backup(backup := io.BytesIO()).result(WAIT_TIMEOUT)
    server.raft.apply(b"x").result(WAIT_TIMEOUT)
    with paused(server, ValueError("not this backup")) as entered:
        restored = server.raft.restore(io.BytesIO(backup.getvalue()))
        assert entered.wait(WAIT_TIMEOUT)
        waiting = server.client(timeout=WAIT_TIMEOUT).call(Bank.table)
        assert read(server, Bank.table, timeout=0.05) == 503
    assert isinstance(restored.exception(WAIT_TIMEOUT), SnapshotFailedError)
    assert waiting.result() == {"a": 9, "b": 1}


@pytest.mark.parametrize("kind", [Bank, Threads])
def test_a_member_without_a_quorum_answers_no_read(tmp_path, kind):
    with running(tmp_path, 2, each=lambda id: {"fsm": kind()}, store=True) as servers:
        leader, follower = agreed_leader(servers), any_follower(servers)
        follower.raft.shutdown().result(WAIT_TIMEOUT)
        assert [read(leader, each, timeout=0.05) for each in (kind.table, ["get", "key"])] == [503, 503]


def test_a_read_token_reaches_the_queries_of_a_mounted_app_without_sessions():
    bank, rights = Bank(), AccessList([("viewer", "read", sha256(b"viewer").hexdigest())])
    with (
        local_cluster(lambda: bank, 1) as (raft,),
        closing(App(raft, bank, guard=Authorizer(rights=rights))) as app,
        mounted(app, "/raft") as port,
        Client(f"http://127.0.0.1:{port}/raft", token="viewer", timeout=WAIT_TIMEOUT) as client,
    ):
        raft.apply(b"x").result(WAIT_TIMEOUT)
        assert client.call(Bank.table).result() == {"a": 9, "b": 1}
