"""Tests for ``Client.on_session_expired``."""

import asyncio
import threading

import pytest

from pyraft import Client, CommandTooLargeError, ConfigError, NotAppliedError
from pyraft.client.recipes import expiry
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("expiry"), 1) as (server,):
        yield server


@pytest.fixture
def client(server):
    with Client(server.clients, ttl=WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client:
        client.put("me", b"first", bound=True).result()
        yield client


def lose_session(server, client):
    assert send_http(server, "DELETE", client._context.session.path).status == 204
    client._context.session.request_keepalive()


def value(client):
    entry = client.get("me").result()
    return entry and entry.value


def test_callback_uses_the_client_while_another_one_is_stuck(server, client):
    release, calls, unsubscribed = threading.Event(), [], []
    client.on_session_expired(release.wait)
    client.on_session_expired(lambda: unsubscribed.append(1))()
    client.on_session_expired(lambda: calls.append(client.put("me", b"again", bound=True).result()))
    try:
        for count in (1, 2):
            lose_session(server, client)
            eventually(lambda count=count: len(calls) == count, "the callback has finished")
            assert value(client) == b"again"
        client.close()
    finally:
        release.set()
    assert (len(calls), unsubscribed) == (2, [])


def test_only_transient_failures_are_retried(server, client, monkeypatch, caplog):
    monkeypatch.setattr(expiry, "_RETRY_SECONDS", 0.05)
    failed, calls = client._context.new_future("put"), []
    failed.finish(None, NotAppliedError("no quorum"))
    results = [failed, failed]
    client.on_session_expired(lambda: calls.append(1) or 1 / 0)
    client.on_session_expired(lambda: results.pop() if results else client.put("me", b"again", bound=True))
    lose_session(server, client)
    eventually(lambda: value(client) == b"again" and "ZeroDivisionError" in caplog.text, "both callbacks ran")
    assert calls == [1]
    with pytest.raises(ConfigError, match="callback"):
        client.on_session_expired(failed)


def test_callback_is_retried_after_a_proxy_rejects_its_batch_as_too_large(server, client, monkeypatch):
    monkeypatch.setattr(expiry, "_RETRY_SECONDS", 0.05)
    errors = [CommandTooLargeError("the request is too large")]

    def register():
        if errors:
            raise errors.pop()
        client.put("me", b"again", bound=True).result()

    client.on_session_expired(register)
    lose_session(server, client)
    eventually(lambda: value(client) == b"again", "the callback ran again")


def test_callback_that_needs_an_argument_is_rejected_when_it_is_subscribed(client):
    with pytest.raises(ConfigError, match=r"without arguments.*'session'"):
        client.on_session_expired(lambda session: None)
    client.on_session_expired(lambda session=None: None)
    client.on_session_expired(dict)  # It has no signature.


def test_coroutine_runs_on_the_loop_that_subscribed_it(server, client):
    async def serve():
        done = asyncio.Event()

        async def register():
            await client.put("me", b"again", bound=True)
            loops.append(asyncio.get_running_loop())
            done.set()

        unsubscribe, loops = client.on_session_expired(register), []
        lose_session(server, client)
        await asyncio.wait_for(done.wait(), WAIT_TIMEOUT)
        assert loops == [asyncio.get_running_loop()]
        unsubscribe()

    asyncio.run(serve())

    async def register_without_a_loop():
        await client.put("me", b"own loop", bound=True)

    client.on_session_expired(register_without_a_loop)
    lose_session(server, client)
    eventually(lambda: value(client) == b"own loop", "the coroutine ran")
