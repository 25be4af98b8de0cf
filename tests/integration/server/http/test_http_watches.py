"""Tests for the event streams of the HTTP API."""

import asyncio
import json
import socket

import pytest

from pyraft.server import App
from pyraft.server.http import protocol
from pyraft.server.http import watch as watching
from pyraft.server.http.watch import Cursor, decode_cursor, encode_cursor
from pyraft.store import commands
from pyraft.store._encoding.codec import unpack
from pyraft.store._keys.table import Cells
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import any_follower, running, send_http


@pytest.fixture
def server(servers):
    """A follower."""
    server = any_follower(servers)
    eventually(lambda: not server._app.gateway.requests.watchers, "the watches of earlier tests have ended")
    return server


class EventSource:
    """A reader of server-sent events that tracks the last event id, as a browser does."""

    def __init__(self, server, prefix, last_event_id=""):
        host, port = server.clients.rsplit(":", 1)
        self.sock = socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT)
        resume = f"Last-Event-ID: {last_event_id}\r\n" if last_event_id else ""
        self.sock.sendall(
            f"GET /v1/watch?prefix={prefix} HTTP/1.0\r\nHost: localhost\r\n{resume}\r\n".encode()
        )
        self.lines = self.sock.makefile("rb")
        while self.lines.readline().strip():
            pass
        self.last_event_id = last_event_id

    def next(self):
        id = self.last_event_id
        while True:
            name, _, value = self.lines.readline().decode().rstrip().partition(": ")
            if name == "id":
                id = value
            elif name == "data":
                self.last_event_id = id
                return json.loads(value)

    def close(self):
        self.lines.close()
        self.sock.close()


def follow(source, table, until):
    """Apply events to ``table`` until it contains the key-value pair ``until``."""
    while table.get(until[0]) != until[1]:
        event = source.next()
        if event["whole"]:
            table.clear()
        table.update({entry["key"]: entry["value"] for entry in event["puts"]})
        for key in event["deletes"]:
            table.pop(key, None)


def test_watch_resumes_at_another_member(servers):
    first, second = servers[:2]
    send_http(first, "PUT", "/v1/keys/w/a", b"1")
    source, table = EventSource(first, "w/"), {}
    follow(source, table, ("w/a", "1"))
    send_http(second, "PUT", "/v1/keys/w/b", b"2")
    send_http(second, "PUT", "/v1/keys/other", b"2")
    follow(source, table, ("w/b", "2"))
    source.close()
    send_http(second, "DELETE", "/v1/keys/w/a")
    send_http(second, "PUT", "/v1/keys/w/c", b"3")

    source = EventSource(second, "w/", source.last_event_id)
    event = source.next()
    assert not event["whole"]
    source.close()
    source = EventSource(second, "w/", source.last_event_id)
    send_http(first, "PUT", "/v1/keys/w/d", b"4")
    table.update({entry["key"]: entry["value"] for entry in event["puts"]})
    for key in event["deletes"]:
        table.pop(key)
    follow(source, table, ("w/d", "4"))
    source.close()
    assert table == {"w/b": "2", "w/c": "3", "w/d": "4"}


def test_event_id_from_another_history_yields_a_full_snapshot(server):
    send_http(server, "PUT", "/v1/keys/h/a", b"1")
    source = EventSource(server, "h/")
    follow(source, {}, ("h/a", "1"))
    source.close()
    index, history = decode_cursor(source.last_event_id)
    send_http(server, "PUT", "/v1/keys/h/b", b"2")

    for id, keys in (
        (source.last_event_id, ["h/b"]),
        (str(index), ["h/b"]),  # the format that older clients use
        (encode_cursor(Cursor(index, history % 7 + 1)), ["h/a", "h/b"]),
    ):
        source = EventSource(server, "h/", id)
        event = source.next()
        source.close()
        assert [entry["key"] for entry in event["puts"]] == keys
        assert event["whole"] == event.get("anew", False) == (len(keys) == 2)


def test_watch_ahead_of_a_stopped_member_is_not_flooded_with_keepalives(tmp_path, monkeypatch):
    monkeypatch.setattr(watching, "_DISCONNECT_DELAY", 3600.0)
    with running(tmp_path, 1) as (server,):
        server.raft.shutdown().result()
        source = EventSource(server, "w/", "1000000")
        while source.lines.readline() != b": still here\n":
            pass
        for _ in range(3):
            assert send_http(server, "GET", "/v1/health").status == 503
        source.sock.settimeout(0.0)
        with pytest.raises(BlockingIOError):  # no more data has arrived
            source.sock.recv(1)
        source.close()


def test_large_snapshot_is_chunked_and_only_the_last_chunk_is_resumable(server):
    value = b"x" * 50_000
    for number in range(5):
        send_http(server, "PUT", f"/v1/keys/pieces/{number}", value)
    source = EventSource(server, "pieces/")
    ids, events = [], []
    while not events or events[-1]["more"]:
        events.append(source.next())
        ids.append(source.last_event_id)
    source.close()
    assert len(events) > 1
    assert [event["whole"] for event in events] == [True, *[False] * (len(events) - 1)]
    assert ids[:-1] == [""] * (len(events) - 1)
    assert sum(len(event["puts"]) for event in events) == 5


def test_watches_that_share_an_event_receive_all_of_its_chunks(server):
    sources, tables = [EventSource(server, "shared/") for _ in range(3)], [{}, {}, {}]
    send_http(server, "PUT", "/v1/keys/shared/a", b"0")
    for source, table in zip(sources, tables, strict=True):
        follow(source, table, ("shared/a", "0"))
    # This many small keys need two chunks, although their total size is below the limit for one.
    many = {f"shared/{number}": b"1" for number in range(1000)}
    assert send_http(server, "POST", "/v1/apply", commands.write(many)).status == 200
    for source, table in zip(sources, tables, strict=True):
        follow(source, table, ("shared/999", "1"))
        assert len(table) == 1001
        source.close()


def test_concurrent_watches_share_one_full_snapshot(server, monkeypatch):
    """After a restart every watch needs a snapshot, and each copy is encoded anew."""
    monkeypatch.setattr(watching, "_COPY_DELAY_PER_KEY", 0.1)
    send_http(server, "PUT", "/v1/keys/whole/a", b"0")
    copies, copy = [], Cells.copy
    monkeypatch.setattr(Cells, "copy", lambda cells, prefix="": copies.append(prefix) or copy(cells, prefix))
    received = []

    async def watch(may_read):
        async def send(message):
            if b"data: " in message.get("body", b""):
                received.append(json.loads(message["body"].partition(b"data: ")[2])["puts"][0]["value"])
                await may_read.wait()

        app_of_all = {"type": "http", "method": "GET", "path": "/v1/watch", "query_string": b"prefix=whole/"}
        await app(app_of_all | {"headers": []}, asyncio.Event().wait, send)

    async def begin(count, may_read):
        tasks = [asyncio.create_task(watch(may_read)) for _ in range(count)]
        wanted = len(received) + count
        while len(received) < wanted:
            await asyncio.sleep(0.01)
        return tasks

    async def main():
        may_read = asyncio.Event()
        tasks = await begin(20, may_read)
        await asyncio.to_thread(send_http, server, "PUT", "/v1/keys/whole/a", b"1")
        tasks += await begin(20, may_read)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    app = App(server.raft, server.fsm, gateway=server._app.gateway, insecure=True)
    asyncio.run(asyncio.wait_for(main(), WAIT_TIMEOUT))
    assert received == ["0"] * 20 + ["1"] * 20
    assert copies.count("whole/") == 2


def test_full_snapshot_is_read_as_it_is_sent_and_lets_other_tasks_run(server, monkeypatch):
    keys = {f"lazy/{number}": bytes(40_000) for number in range(8)}
    assert send_http(server, "POST", "/v1/apply", commands.write(keys)).status == 200
    steps, entries, done = [], Cells.entries, asyncio.Event()
    monkeypatch.setattr(Cells, "entries", lambda cells: (steps.append("k") or one for one in entries(cells)))

    async def send(message):
        if b"data: " in message.get("body", b""):
            steps.append("E")
            asyncio.get_running_loop().call_soon(steps.append, "-")
            if message["body"].startswith(b"id: "):
                done.set()

    async def receive():
        await done.wait()
        return {"type": "http.disconnect"}

    app = App(server.raft, server.fsm, gateway=server._app.gateway, insecure=True)
    scope = {"type": "http", "method": "GET", "path": "/v1/watch", "query_string": b"prefix=lazy/"}
    asyncio.run(asyncio.wait_for(app(scope | {"headers": []}, receive, send), WAIT_TIMEOUT))
    assert "".join(steps) == "kkkEkk-Ekk-Ek-E-"  # k: a key is read; E: an event is sent; -: others run


@pytest.mark.parametrize("max_shared", [0, 1 << 20])
def test_concurrent_readers_each_receive_the_complete_snapshot(server, monkeypatch, max_shared):
    monkeypatch.setattr(watching, "_MAX_SHARED_BYTES", max_shared)
    keys = {f"together/{max_shared}/{number}": bytes(20_000) for number in range(12)}
    assert send_http(server, "POST", "/v1/apply", commands.write(keys)).status == 200
    sources = [EventSource(server, f"together/{max_shared}/") for _ in range(3)]
    received = [[] for _ in sources]
    while not all(events and not events[-1]["more"] for events in received):
        for source, events in zip(sources, received, strict=True):
            if not events or events[-1]["more"]:
                events.append(source.next())
    for source, events in zip(sources, received, strict=True):
        source.close()
        assert {entry["key"] for event in events for entry in event["puts"]} == {*keys}
        assert source.last_event_id == sources[0].last_event_id != ""
        assert len(events) > 1


@pytest.mark.parametrize("hangs_up", [True, False])
def test_ending_a_stream_does_not_cancel_the_enclosing_task(server, hangs_up):
    """The ASGI application may be mounted in another one that has work to do after the request."""
    _, session, _ = unpack(send_http(server, "POST", "/v1/sessions?ttl=60").body)
    begun = asyncio.Event()

    async def receive():
        await begun.wait()
        if not hangs_up:
            await asyncio.Event().wait()
        return {"type": "http.disconnect"}

    async def send(message):
        if message.get("body") and not begun.is_set():
            begun.set()
            if not hangs_up:
                await asyncio.to_thread(send_http, server, "DELETE", f"/v1/sessions/{session}")

    async def main():
        app = App(server.raft, server.fsm, gateway=server._app.gateway, insecure=True)
        await app(
            {"type": "http", "method": "GET", "path": f"/v1/sessions/{session}/news", "headers": []},
            receive,
            send,
        )
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        return asyncio.current_task().cancelling()

    assert asyncio.run(asyncio.wait_for(main(), WAIT_TIMEOUT)) == 0


def test_a_watch_during_a_shutdown_is_told_so(server, monkeypatch):
    EventSource(server, "late/").close()
    monkeypatch.setattr(server._app._watches, "is_closed", True)

    response = send_http(server, "GET", "/v1/watch")

    assert response.status == 503
    assert response.json["error"] == "this member is shutting down; use another member"


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [("_is_closed", True, "is shutting down"), ("_viewers", 200, "already has 200 dashboard viewers")],
)
def test_a_refused_viewer_of_the_dashboard_is_told_why(server, monkeypatch, name, value, reason):
    monkeypatch.setattr(server._app.gateway.overview, name, value)

    response = send_http(server, "GET", "/v1/overview")

    assert (response.status, response.json["error"]) == (503, f"this member {reason}; use another member")


def test_excess_watches_and_connections_are_rejected_with_503(server, monkeypatch):
    monkeypatch.setattr(watching, "MAX_WATCHES", 30)
    monkeypatch.setattr(protocol, "MAX_CONNECTIONS", 60)
    sources = [EventSource(server, "many/") for _ in range(30)]
    try:
        for source in sources:
            source.next()
        assert send_http(server, "GET", "/v1/watch").status == 503
        send_http(server, "PUT", "/v1/keys/many/a", b"1")
        for source in sources:
            assert [entry["value"] for entry in source.next()["puts"]] == ["1"]
        host, port = server.clients.rsplit(":", 1)
        idle = [socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) for _ in range(40)]
        refused = send_http(server, "GET", "/v1/keys")
        assert (refused.status, refused.headers["connection"]) == (503, "close")
        for one in idle:
            one.close()
        eventually(lambda: send_http(server, "GET", "/v1/keys").status == 200, "a slot is free again")
    finally:
        for source in sources:
            source.close()
