"""Tests for how a client chooses another server when the current one stops responding."""

import json
import random
import threading

import pytest

from pyraft import Client, Store
from pyraft.client.context import ClientRuntime
from pyraft.client.http import events
from pyraft.client.http.endpoints import EndpointPool
from pyraft.client.http.retry import RetryBackoff
from pyraft.client.http.transport import Endpoint
from pyraft.store._encoding.codec import pack
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.scripted_http import Mock, commands_sent, opened

pytestmark = pytest.mark.quick

EVENT = {
    "whole": True,
    "more": False,
    "index": 7,
    "puts": [{"key": "x", "value": "1", "revision": 7}],
    "deletes": [],
}


def test_silent_watch_fails_over_to_another_member(monkeypatch):
    monkeypatch.setattr(events, "_IDLE_TIMEOUT", 0.3)
    silent = Mock(lambda *request: None)
    responsive = Mock(lambda *request: (200, b"id: 7\ndata: " + json.dumps(EVENT).encode() + b"\n"))
    with silent.running() as one, responsive.running() as two, Client([one, two], follow=False) as client:
        for _ in range(4):  # the client starts at a random server
            with client.watch() as watch:
                assert [*next(watch).puts] == ["x"]


def test_watch_reconnects_if_an_announced_keepalive_is_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "_IDLE_TIMEOUT", 3600.0)
    monkeypatch.setattr("pyraft.client.http.transport._KEEPALIVE_GRACE", 0.0)
    monkeypatch.setattr("pyraft.server.http.watch._KEEPALIVE_SECONDS", 3600.0)
    with running(tmp_path, size=1) as (server,), Client(server.clients) as client, client.watch() as watch:
        next(watch)
        eventually(lambda: "timed out" in watch._stream.last_error, "the client gives up on the stream")
        client.put("x", b"1").result()
        assert [*next(watch).puts] == ["x"]


@pytest.mark.parametrize("follow", [True, False])
def test_client_contacts_members_behind_load_balancer_only_with_follow(follow):
    def reject_after_first(method, path, body):
        if path == "/v1/members":
            return 200, json.dumps({"members": [{"clients": inner_address}]}).encode()
        if body and len(commands_sent(outer)) > 1 and not is_back.is_set():
            return 503, b"{}"
        return answer(method, path, body)

    def answer(method, path, body):
        return (200, pack([1, 5, [pack([0, 7])]])) if body else opened(method, path, body)

    outer, inner, is_back = Mock(reject_after_first), Mock(answer), threading.Event()
    with (
        outer.running() as address,
        inner.running() as inner_address,
        Client(address, follow=follow, timeout=WAIT_TIMEOUT) as client,
    ):
        client.put("x", b"1").result()
        if follow:
            eventually(lambda: len(client._context.endpoints.all) == 2, "the client knows the other member")
        second = client.put("x", b"2")
        eventually(lambda: len(commands_sent(outer)) > 5 or second.done(), "the client has retried")
        is_back.set()
        second.result()
        assert bool(inner.heard) == follow


def test_client_backs_off_from_an_unreachable_leader():
    """Behind a firewall each attempt takes seconds, and the members keep reporting the same leader."""
    now = [0.0]
    runtime = ClientRuntime()
    runtime.now = lambda: now[0]
    servers = EndpointPool("outer:1", True, runtime)
    outer, inner = servers.first(), Endpoint("inner", 1)
    servers.update_members([{"clients": "inner:1"}])

    def count_attempts(seconds):
        attempts, end = 0, now[0] + seconds
        while now[0] < end:
            now[0] += 0.1
            servers.record_leader_hint("inner:1")
            if servers.leader == inner:
                attempts += 1
                servers.avoid(inner)
                assert servers.after(inner, {}) == outer
        return attempts

    assert count_attempts(600.0) < 20
    now[0] += 60.0
    servers.record_response(inner)  # the leader becomes reachable
    servers.avoid(inner)
    assert count_attempts(10.0) == 1


def test_backoff_grows_to_one_second_with_jitter():
    pace = RetryBackoff(random.Random(1))
    pauses = [pace.next_delay() for _ in range(12)]
    assert pauses[0] == 0.0
    for pause, longest in zip(pauses[1:], [0.01 * 2**n for n in range(7)] + [1.0] * 4, strict=True):
        assert longest / 2 <= pause <= longest
    assert len({*pauses[-4:]}) == 4
    pace.reset()
    assert pace.next_delay() == 0.0


def test_watch_converges_to_the_store_despite_a_small_history(tmp_path):
    """When changes have been evicted from the history buffer, the watch receives a full snapshot instead."""
    with (
        running(tmp_path, size=1, fsm=Store(recent_bytes=300)) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT) as client,
        client.watch("w/") as watch,
    ):
        rng, table = random.Random(3), {}
        for number in range(400):
            key = f"w/{rng.randrange(50)}"
            last = client.delete(key) if rng.random() < 0.3 else client.put(key, b"%d" % number)
            if number % 100 == 0:
                last.result()
        end = client.put("w/end", b"").result()
        while "w/end" not in table:
            changes = watch._stream.mark_delivered(watch._stream.next().result(WAIT_TIMEOUT))
            table = dict(changes.puts) if changes.is_full else table | changes.puts
            for key in changes.deletes:
                table.pop(key, None)
        assert table["w/end"].revision == end
        assert [table[key] for key in sorted(table)] == client.list("w/").result()


def test_lagging_watch_receives_an_empty_full_snapshot(tmp_path):
    """The server must send the snapshot even if it is empty, or the client would keep deleted keys."""
    with (
        running(tmp_path, size=1, fsm=Store(recent_bytes=300)) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT) as client,
    ):
        client.put("w/x", b"1").result()
        with client.watch("w/") as watch:
            assert [*next(watch).puts] == ["w/x"]
        client.delete("w/x")
        client.put("other", bytes(300)).result()  # evicts the deletion from the history buffer
        with client.watch("w/", after=watch.cursor) as again:
            changes = again._stream.next().result(WAIT_TIMEOUT)
        assert (changes.is_full, changes.puts) == (True, {})
