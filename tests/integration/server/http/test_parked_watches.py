"""Tests for watches that are up to date, which the server feeds without waking their tasks."""

import io
import json
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPResponse

import pytest

from pyraft.server import AccessList
from pyraft.server.http import watch as watching
from pyraft.store import commands
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.tokens import (
    line,
    reload_often,  # noqa: F401  (a fixture)
)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server without keepalives, which would resume a watch that was left behind."""
    monkeypatch.setattr(watching, "_KEEPALIVE_SECONDS", 3600.0)
    with running(tmp_path, 1) as (server,):
        yield server


class Stream:
    """A watch that has received its full snapshot."""

    def __init__(self, server, prefix="", version="1.1", headers="", context=None):
        host, port = server.clients.rsplit(":", 1)
        sock = socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT)
        with sock if context is None else context.wrap_socket(sock, server_hostname=host) as sock:
            request = f"GET /v1/watch?prefix={prefix} HTTP/{version}\r\nHost: localhost\r\n{headers}\r\n"
            sock.sendall(request.encode())
            self.response = HTTPResponse(sock)
        self.response.begin()
        self.close = self.response.close
        self._events = (json.loads(text[5:]) for text in self.response if text.startswith(b"data:"))
        assert self.next()["whole"]

    def next(self):
        return next(self._events)

    def next_puts(self):
        return {entry["key"]: entry["value"] for entry in self.next()["puts"]}


def parked(server, count):
    """Wait until ``count`` watches are parked, and return them."""
    eventually(lambda: len(server._app._watches._parked) == count, f"{count} watches are parked")
    return set(server._app._watches._parked)


def put(server, key, value, **headers):
    assert send_http(server, "PUT", f"/v1/keys/{key}", value.encode(), **headers).status == 204


@contextmanager
def blocked_loop(server):
    """Block the event loop, so that the watches see all writes of the block at one wake-up."""
    is_blocked, may_continue = threading.Event(), threading.Event()
    server._app._loop.call_soon_threadsafe(lambda: (is_blocked.set(), may_continue.wait(WAIT_TIMEOUT)))
    assert is_blocked.wait(WAIT_TIMEOUT)
    try:
        yield
    finally:
        may_continue.set()


@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_parked_watches_receive_their_own_keys_once_and_stay_parked(server, version):
    with ExitStack() as stack:
        streams = [(key, stack.enter_context(closing(Stream(server, key, version)))) for key in "aab"]
        before = parked(server, 3)
        for value in "123":
            put(server, "a", value)
            put(server, "b", value)
            for key, stream in streams:
                assert stream.next_puts() == {key: value}
        assert send_http(server, "DELETE", "/v1/keys/b").status == 204
        assert streams[2][1].next()["deletes"] == ["b"]
        assert parked(server, 3) == before
    parked(server, 0)


def test_parked_watch_is_fed_over_tls(tmp_path):
    tls = make_tls(tmp_path, "ca")
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")
    with running(tmp_path, 1, tls=tls) as (server,), closing(Stream(server, context=context)) as stream:
        parked(server, 1)
        for key in "ab":
            server.raft.apply(commands.write({key: b"1"})).result(WAIT_TIMEOUT)
            assert stream.next_puts() == {key: "1"}


def test_task_continues_after_the_last_event_that_was_fed(server):
    many = {f"many/{number}": b"1" for number in range(1000)}  # Two events, each below the size limit.
    with closing(Stream(server)) as stream:
        parked(server, 1)
        put(server, "before", "1")
        assert stream.next_puts() == {"before": "1"}
        assert send_http(server, "POST", "/v1/apply", commands.write(many)).status == 200
        assert [*stream.next_puts(), *stream.next_puts()] == list(many)
        parked(server, 1)
        put(server, "after", "1")
        assert stream.next_puts() == {"after": "1"}


def test_change_behind_a_large_backlog_of_other_keys_is_delivered(server):
    with closing(Stream(server, "a")) as stream:
        parked(server, 1)
        with blocked_loop(server):
            for _ in range(4):
                server.raft.apply(commands.write({"other": bytes(400_000)})).result(WAIT_TIMEOUT)
            server.raft.apply(commands.write({"a": b"1"})).result(WAIT_TIMEOUT)
        assert stream.next_puts() == {"a": "1"}


def test_slow_reader_is_resumed_and_receives_coalesced_updates(server):
    with closing(Stream(server)) as slow, closing(Stream(server)) as fast:
        parked(server, 2)
        written = []

        def write():
            written.append(len(written))
            put(server, "a", f"{written[-1]:<60000}")
            assert int(fast.next_puts()["a"].strip()) == written[-1]

        while len(server._app._watches._parked) == 2:
            assert len(written) < 1000, "the server buffers without limit"
            write()
        for _ in range(10):
            write()
        received = [int(slow.next_puts()["a"].strip())]
        while received[-1] != written[-1]:
            received.append(int(slow.next_puts()["a"].strip()))
        assert len(received) < len(written)
        assert received[:-1] == written[: len(received) - 1]
        parked(server, 2)


def test_idle_watch_receives_a_keepalive_and_no_event_twice(server, monkeypatch):
    monkeypatch.setattr(watching, "_KEEPALIVE_SECONDS", 0.1)
    with closing(Stream(server)) as stream:
        for key in "abc":
            put(server, key, "1")
            assert stream.next_puts() == {key: "1"}
            assert b": still here\n" in stream.response


def test_closing_ends_parked_watches(server):
    with closing(Stream(server)) as stream:
        parked(server, 1)
        server._app._loop.call_soon_threadsafe(server._app._watches.close)
        assert stream.response.read().strip() == b""


def test_only_the_watch_with_a_revoked_token_ends(tmp_path):
    file = tmp_path / "tokens"
    file.write_text(line("ann", "write") + line("bob"))
    rights = AccessList.load(file)
    with running(tmp_path, 1, rights=rights) as (server,), ExitStack() as stack:
        ann, bob = (
            stack.enter_context(closing(Stream(server, headers=f"Authorization: Bearer {name}\r\n")))
            for name in ("ann", "bob")
        )
        parked(server, 2)
        put(server, "a", "1", Authorization="Bearer ann")
        assert ann.next_puts() == bob.next_puts() == {"a": "1"}
        version = rights.version
        file.write_text(line("ann", "write"))
        eventually(lambda: rights.version != version, "the tokens are reloaded")
        put(server, "a", "secret", Authorization="Bearer ann")
        assert ann.next_puts() == {"a": "secret"}
        assert b"secret" not in bob.response.read()


def test_restore_at_the_same_index_resets_a_parked_watch(server, tmp_path):
    backup = io.BytesIO()
    put(server, "a", "ours")
    with running(tmp_path / "theirs", 1) as (theirs,):
        put(theirs, "a", "theirs")
        assert theirs.fsm.fsm.index == server.fsm.fsm.index
        theirs.raft.backup(backup).result(WAIT_TIMEOUT)
    backup.seek(0)
    with closing(Stream(server)) as stream:
        parked(server, 1)
        server.raft.restore(backup).result(WAIT_TIMEOUT)
        event = stream.next()
        assert (event["whole"], event["puts"][0]["value"]) == (True, "theirs")


@pytest.mark.parametrize("is_parked", [True, False])
def test_watch_on_a_quiet_prefix_of_a_busy_store_receives_keepalives(server, monkeypatch, is_parked):
    monkeypatch.setattr(watching, "_KEEPALIVE_SECONDS", 0.3)
    if not is_parked:
        serve = watching.Watches.serve
        monkeypatch.setattr(watching.Watches, "serve", lambda *arguments: serve(*arguments[:4]))
    with closing(Stream(server, "quiet")) as stream, ThreadPoolExecutor(1) as reader:
        received = reader.submit(lambda: [b": still here\n" in stream.response for _ in range(2)])
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not received.done() and time.monotonic() < deadline:
            server.raft.apply(commands.write({"busy": b"1"})).result(WAIT_TIMEOUT)
        assert received.result(0) == [True, True]
        put(server, "quiet", "1")
        assert stream.next_puts() == {"quiet": "1"}


def test_pause_after_feeding_grows_with_the_load_up_to_the_time_that_feeding_took(server):
    def delay_after(method, requests):
        for _ in range(requests):
            assert send_http(server, method, "/v1/keys/a", b"1" if method == "PUT" else None).status < 300
        return server._app._watches._feed_delay(0.01)

    with closing(Stream(server)):
        parked(server, 1)
    parked(server, 0)  # From here on, only this test asks for a delay.
    delay_after("PUT", 1)
    assert delay_after("GET", 1) == delay_after("PUT", 1) == 0.002
    assert delay_after("GET", 8) == delay_after("PUT", 8) == 0.01
