"""Tests for the client's writes, reads and watches against servers that run in this process."""

import asyncio
import gc
import hashlib
import logging
import math
import os
import socket
import threading
from concurrent.futures import wait

import pytest

from pyraft import (
    Client,
    CommandFailedError,
    CommandTooLargeError,
    ConfigError,
    ConflictError,
    Entry,
    ForkedProcessError,
    NotAppliedError,
    ReadTimeoutError,
    WouldDeadlockError,
)
from pyraft.client.reads import checked_max_age
from pyraft.server import AccessList
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports

pytestmark = pytest.mark.quick

ODD_KEYS = [
    "a/b//c",
    "'quotes' \"",
    "line\nend\r\n",
    "ключ/鍵/🗝",
    " ",
    "%2F?x=1&y#z",
    ".",
    "..",
    "\x00",
    "x" * 1024,
]


@pytest.fixture(scope="module")
def store(servers):
    with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client:
        yield client


def test_put_get_and_delete_a_key(store):
    revision = store.put("config/colour", b"red").result()
    assert store.get("config/colour").result() == Entry("config/colour", b"red", revision)
    assert store.get("config/colour", max_age=0.5).result().value == b"red"
    assert store.get("config/colour", max_age=math.inf).result().value == b"red"
    assert store.delete("config/colour").result() is True
    assert store.delete("config/colour").result() is False
    assert store.get("config/colour").result() is None


def test_failed_compare_and_set_reports_the_current_revision(store):
    revision = store.put("cas", b"1", expect=0).result()
    with pytest.raises(ConflictError) as raised:
        store.put("cas", b"2", expect=0).result()
    assert raised.value.found == {"cas": revision}
    assert store.put("cas", b"2", expect=revision).result() > revision
    with pytest.raises(ConflictError):
        store.write({"cas1": b"1"}, deletes=["cas"], expect={"cas": 0}).result()
    assert store.write({"cas1": b"1"}, deletes=["cas"], expect={"cas1": 0}).result()
    assert [entry.key for entry in store.list("cas").result()] == ["cas1"]


@pytest.mark.parametrize("key", ODD_KEYS, ids=ascii)
def test_any_string_is_a_valid_key(store, key):
    value = bytes(range(256))
    store.put(key, value).result()
    assert store.get(key).result().value == value
    assert key in [entry.key for entry in store.list(key).result()]
    assert store.delete(key).result()


def test_list_continues_across_pages(store):
    value = b"x" * 600_000
    wait([store.put(f"page/{key}", value) for key in "abcde"])
    assert [entry.key[-1] for entry in store.list("page/").result()] == [*"abcde"]
    assert [entry.key[-1] for entry in store.list("page/", after="page/b", limit=2).result()] == [*"cd"]


def test_commands_are_applied_in_submission_order(store):
    futures = [store.add("order") for _ in range(3000)]
    assert [future.result() for future in futures] == list(range(1, 3001))
    assert store.get("order").result().value == b"3000"


def test_concurrent_updates_are_not_lost(servers):
    def count():
        with Client(servers[1].clients, timeout=WAIT_TIMEOUT) as client:
            for _ in range(10):
                client.update("hits", lambda old: str(int(old or 0) + 1).encode()).result()

    threads = [threading.Thread(target=count) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_TIMEOUT)
    with Client(servers[0].clients) as client:
        assert client.get("hits").result().value == b"40"
        assert client.update("hits", lambda old: None).result()
        assert client.get("hits").result() is None


def test_update_propagates_errors_from_its_function(store):
    with pytest.raises(ZeroDivisionError):
        store.update("u", lambda old: 1 // 0).result()
    with pytest.raises(ConfigError, match="bytes"):
        store.update("u", lambda old: "text").result()
    with pytest.raises(WouldDeadlockError):
        # Updates take turns on one thread, so the inner one cannot be done yet.
        store.update("u", lambda old: store.update("u", lambda old: old).result(WAIT_TIMEOUT)).result()


def test_coroutine_can_await_but_must_not_block(store):
    async def main():
        revision = await store.put("async", b"1")
        may_finish = threading.Event()  # A future that is already done returns its result anywhere.
        pending = store.update("async", lambda old: may_finish.wait(WAIT_TIMEOUT) and b"2")
        with pytest.raises(WouldDeadlockError, match="await"):
            pending.result()
        may_finish.set()
        found = await asyncio.gather(*(store.get("async") for _ in range(20)))
        assert {entry.revision for entry in found} >= {revision} or found[0].revision > revision
        async for changes in store.watch("async"):
            assert changes.is_full
            return changes.puts["async"].value

    assert asyncio.run(main()) in (b"1", b"2")


def test_every_method_works_in_a_callback(store):
    results = []

    def callback(future):
        results.append(store.put("callback", b"1").result())
        results.append(store.get("callback").result().value)
        results.append(store.update("callback", lambda old: old + b"2").result())
        results.append(next(store.watch("callback")).puts["callback"].value)

    store.put("first", b"").add_done_callback(callback)
    eventually(lambda: len(results) == 4, "the callback returns")
    assert results[1::2] == [b"1", b"12"]


def test_watch_delivers_full_snapshot_then_changes(store):
    store.write({"w/a": b"1", "w/b": b"\xff"}).result()
    table = {}
    with store.watch("w/") as watch:
        for changes in watch:
            table = dict(changes.puts) if changes.is_full else table | changes.puts
            for key in changes.deletes:
                table.pop(key, None)
            if changes.is_full:
                assert {key: entry.value for key, entry in table.items()} == {"w/a": b"1", "w/b": b"\xff"}
                store.write({"w/c": b"3", "other": b""}, deletes=["w/a"]).result()
            elif [*table] == ["w/b", "w/c"]:
                break
        cursor = watch.cursor
    store.put("w/d", b"4").result()
    again = next(store.watch("w/", after=cursor))
    assert (again.is_full, [*again.puts]) == (False, ["w/d"])


def test_failed_watch_raises_after_delivering_buffered_changes(store):
    watch = store.watch("fails")
    waiting = watch._stream.next()  # like a coroutine whose await was canceled
    assert waiting.result(WAIT_TIMEOUT).is_full
    watch._stream.on_rejection(ConfigError("no more"))
    assert next(watch).is_full
    with pytest.raises(ConfigError, match="no more"):
        next(watch)


def test_closing_a_watch_stops_iteration(store):
    watch = store.watch("nothing/")
    assert next(watch).puts == {}
    watch.close()
    assert [*watch] == []


def test_ephemeral_key_is_deleted_when_its_client_closes(servers, store):
    with Client(servers[0].clients) as other:
        other.put("bound", b"1", bound=True).result()
        assert store.get("bound").result()
    assert store.get("bound").result() is None


def test_key_expires_after_its_ttl(store):
    store.put("long", b"1", ttl=300 * 86_400).result()
    store.put("short", b"1", ttl=0.2).result()
    eventually(lambda: store.get("short").result() is None, "the key expires")
    assert store.get("long").result()


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.put(b"bytes", b""),
        lambda store: store.put("", b""),
        lambda store: store.put("x" * 1025, b""),
        lambda store: store.put("\ud800", b""),
        lambda store: store.put("x", "text"),
        lambda store: store.put("x", b"", expect=-1),
        lambda store: store.put("x", b"", expect=True),
        lambda store: store.put("x", b"", ttl=0),
        lambda store: store.put("x", b"", ttl=math.nan),
        lambda store: store.put("x", b"", ttl=1, bound=True),
        lambda store: store.get(None),
        lambda store: store.get("x", max_age=-1),
        lambda store: store.get("x", max_age="soon"),
        lambda store: store.list(7),
        lambda store: store.list(limit=0),
        lambda store: store.delete(7),
        lambda store: store.write({"x": b""}, deletes="x"),
        lambda store: store.write({"x": b""}, deletes=["x"]),
        lambda store: store.add("x", 1.5),
        lambda store: store.update("x", b"new"),
        lambda store: store.watch("x", after="yesterday"),
        lambda store: store.apply("text"),
        lambda store: store.call(print, 1),
        lambda store: store.apply(b"no command of the Store"),
    ],
)
def test_invalid_arguments_raise_config_error(store, call):
    with pytest.raises(ConfigError):
        call(store).result()


def test_max_age_accepts_integers_floats_and_huge_values():
    assert [checked_max_age(age) for age in (0, 1.5, 10**400)] == [0.0, 1.5, math.inf]


def test_oversized_value_is_rejected_without_affecting_later_commands(store):
    largest = store.put("large", bytes(3_000_000))
    for size in (4_000_000, 1 << 30):
        with pytest.raises(CommandTooLargeError):
            store.put("huge", bytes(size))
    assert store.put("small", b"1").result() > largest.result()
    with pytest.raises(CommandTooLargeError):
        store.apply(bytes(5_000_000)).result()
    store.put("text", b"no number").result()
    with pytest.raises(CommandFailedError, match="NotANumber"):
        store.add("text").result()


@pytest.mark.parametrize(
    "settings",
    [
        {"servers": ""},
        {"servers": []},
        {"servers": 7},
        {"servers": "localhost"},
        {"servers": ["ftp://localhost:7100"]},
        {"servers": ["localhost:0"]},
        {"ttl": 0},
        {"ttl": None},
        {"timeout": math.nan},
        {"timeout": -1},
        {"token": "two\r\nlines"},
        {"follow": "no"},
        {"tls": 5},
    ],
    ids=str,
)
def test_invalid_settings_are_rejected(settings):
    with pytest.raises(ConfigError):
        Client(**{"servers": "localhost:7100", **settings})


def test_calls_time_out_as_not_applied_when_no_server_is_running():
    with Client([f"127.0.0.1:{port}" for port in free_ports(2)], timeout=EXPIRING_TIMEOUT) as client:
        writes = [client.put("x", b"1"), client.add("y"), client.update("z", lambda old: b"")]
        with pytest.raises(NotAppliedError, match="refused"):
            writes[0].result(WAIT_TIMEOUT)
        with pytest.raises(NotAppliedError):
            writes[1].result(WAIT_TIMEOUT)
        for read in (client.get("x"), client.list(), writes[2]):
            with pytest.raises(ReadTimeoutError):
                read.result(WAIT_TIMEOUT)


def test_write_is_not_applied_if_opening_the_session_times_out(monkeypatch):
    for module in ("session", "reads"):  # The calls must time out before their first attempts do.
        monkeypatch.setattr(f"pyraft.client.{module}._GRACE", WAIT_TIMEOUT)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=EXPIRING_TIMEOUT) as client,
    ):
        write, read = client.put("x", b"1"), client.get("x")
        # Only the request to open a session was sent, so the write cannot have been applied.
        with pytest.raises(NotAppliedError, match="has not responded yet"):
            write.result(WAIT_TIMEOUT)
        with pytest.raises(ReadTimeoutError, match="has not responded yet"):
            read.result(WAIT_TIMEOUT)
        silent.close()  # Ends the attempts, for which the client would wait.


def test_calls_raise_after_close_and_in_a_forked_child(servers):
    client = Client(servers[0].clients)
    client.put("fork/key", b"1").result()
    hold, watch = client.lock("fork/key").acquire().result(), client.watch("fork/key")
    next(watch)
    table = client.mapping("fork/")
    assert table.keys() == {"key"}
    connection = watch._stream._transport._connection._sock
    calls = [client.get, client.delete, client.add, lambda _: hold.check(), lambda _: hold.release()]
    calls += [
        lambda _: "key" in table,
        lambda _: len(table),
        lambda _: [*table.items()],
        lambda _: table.clear(),
    ]
    lock = client.lock("fork/key")
    calls += [lambda _: lock.__enter__()]
    pid = os.fork()
    if not pid:
        code = 1
        try:
            for call in calls:
                try:
                    call("fork/key")
                except ForkedProcessError:
                    code = 0
                else:
                    code = 2
                    break
            client.close()
            watch.close()
            connection.send(b"")  # fails if the socket was shut down, which would also affect the parent
        except OSError:
            code = 3
        finally:
            os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0
    assert client.get("fork/key").result().value == b"1"
    client.close()
    client.close()
    with pytest.raises(NotAppliedError, match="closed"):
        client.get("fork/key")


def test_close_waits_for_pending_commands(servers, store):
    with Client(servers[0].clients, timeout=WAIT_TIMEOUT) as client:
        for number in range(100):
            client.put(f"end/{number}", b"")
        client.update("end/updated", lambda old: b"1")
    assert len(store.list("end/").result()) == 101


def test_unretrieved_failure_is_logged(store, caplog):
    def conflicts():  # The shared servers and the futures of other tests may log too.
        return [message for message in caplog.messages if "ConflictError" in message]

    with caplog.at_level(logging.WARNING, "pyraft"):
        store.put("e", b"", expect=12345678)
        store.put("seen", b"", expect=12345678).exception()
        store.add("after").result()
        eventually(conflicts, "a warning")
    assert len(conflicts()) == 1


def test_client_authenticates_with_tls_and_bearer_token(tmp_path):
    rights = AccessList([("app", "write", hashlib.sha256(b"secret").hexdigest())])
    tls = make_tls(tmp_path, "ours")
    with running(tmp_path, size=1, tls=tls, rights=rights) as (server,):
        with Client(server.clients, tls=tls, token="secret", timeout=WAIT_TIMEOUT) as client:
            assert client.put("x", b"1").result()
            assert next(client.watch("x")).puts["x"].value == b"1"
        with Client(server.clients, tls=tls, token="wrong", timeout=WAIT_TIMEOUT) as client:
            for future in (client.put("x", b"2"), client.get("x")):
                with pytest.raises(ConfigError, match="token"):
                    future.result()
            with pytest.raises(ConfigError, match="token"):
                next(client.watch("x"))
        with Client(server.clients, token="secret", timeout=0.5) as client, pytest.raises(NotAppliedError):
            client.put("x", b"3").result()
        with Client(server.clients, token="secret", timeout=0.5) as client:
            # On a stalled machine, a call can time out before its first attempt has failed.
            eventually(lambda: "may require TLS" in str(client.get("x").exception()))


def take_a_lock(client):
    with client.lock("forgotten"):
        pass


@pytest.mark.parametrize(
    "use",
    [
        lambda client: len(client.mapping("forgotten/")),
        lambda client: next(client.watch("forgotten/")),
        lambda client: client.queue("forgotten").take(timeout=0).result(),
        take_a_lock,
    ],
)
def test_garbage_collected_client_closes_its_session(servers, use):
    """A cluster allows 10,000 sessions, and a leaked client would keep its session until the process exits."""
    client = Client(servers[0].clients, timeout=WAIT_TIMEOUT)
    core = client._context
    client.put("forgotten", b"1", bound=True).result()
    use(client)
    del client
    gc.collect()
    eventually(lambda: core.is_closed and not core.session.id, "the session is closed")


def test_locks_and_watches_keep_an_unreferenced_client_alive(servers):
    clients = [Client(servers[0].clients, timeout=WAIT_TIMEOUT) for _ in range(4)]
    cores = [client._context for client in clients]
    lock, watch = clients[0].lock("kept"), clients[1].watch("kept")
    hold = clients[2].lock("held").acquire().result()
    waiting = clients[3].lock("held").acquire()
    del clients
    gc.collect()
    with lock, watch:
        assert next(watch).is_full
    hold.check()
    hold.release().result()
    waiting.result().release().result()
    del lock, watch, hold, waiting
    gc.collect()
    eventually(lambda: all(core.is_closed for core in cores), "the clients are closed")


def test_client_closes_when_garbage_collected_or_closed_in_a_callback(servers):
    forgotten = Client(servers[0].clients, timeout=WAIT_TIMEOUT)
    core = forgotten._context
    forgotten.put("forgotten", b"1").result()
    del forgotten
    gc.collect()
    eventually(lambda: core.is_closed and not core.session.id, "the session is closed")

    client, closed = Client(servers[0].clients, timeout=WAIT_TIMEOUT), []

    def close(future):
        client.update("forgotten", lambda old: b"2")
        client.close()
        closed.append(future)

    client.put("callback", b"1").add_done_callback(close)
    eventually(lambda: closed, "close() returns")
    with Client(servers[0].clients) as other:
        assert other.get("forgotten").result().value == b"2"
