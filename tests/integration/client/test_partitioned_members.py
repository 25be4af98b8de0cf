"""Tests that clients do not wait forever at a member that still responds but is cut off from its cluster."""

import threading
from contextlib import ExitStack
from math import inf

import pytest

from pyraft import Client
from pyraft.server import Server
from pyraft.server.http import watch as watching
from pyraft.store._encoding.codec import pack
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, running, send_http
from tests.support.ports import free_ports


def test_watch_does_not_start_with_stale_state(tmp_path):
    """A restarted member lacks the writes acknowledged during its downtime until it reaches its peers."""
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def start(id):
        return Server(
            tmp_path / id,
            id=id,
            address=members[id],
            clients="127.0.0.1:0",
            bootstrap=members,
            config=config(),
        )

    with ExitStack() as stack:
        first, second, third = [stack.enter_context(start(id)) for id in members]
        agreed_leader([first, second, third])
        for server, value in ((first, b"old"), (second, b"new")):
            with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
                client.put("settings/colour", value).result()
            first.stop()
    with start("n1") as alone, Client(alone.clients, timeout=WAIT_TIMEOUT, follow=False) as client:
        watch = client.watch("settings/")
        changes = watch._stream.next()
        eventually(lambda: alone._app.gateway.requests.watchers, "the request is sent")
        answer = send_http(alone, "POST", "/v1/read", pack([1, inf, 0, [["get", "x"]]]))
        assert (answer.status, answer.headers["pyraft-leader"]) == (200, None)  # a stale read is still served
        with start("n2") as second:
            agreed_leader([alone, second])
            assert changes.result(WAIT_TIMEOUT).puts["settings/colour"].value == b"new"


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(watching, "_KEEPALIVE_SECONDS", 0.5)
    with running(tmp_path) as servers:
        yield servers


def listener_at(servers, role):
    """Return a client connected to the leader or a follower, and a function that removes that member."""
    leader = next(one for one in servers if one.raft.leader_id == one.raft.status().id)
    chosen = leader if role == "leader" else next(one for one in servers if one is not leader)
    others = [one.clients for one in servers if one is not chosen]
    client = Client([chosen.clients, *others], timeout=WAIT_TIMEOUT, follow=False)
    client._context.endpoints._start = 0
    return client, lambda: leader.raft.remove_server(chosen.raft.status().id).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_watch_and_lock_waiter_fail_over_from_a_removed_member(servers, role):
    client, remove = listener_at(servers, role)
    with client, Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as other:
        hold = other.lock("x").acquire().result()
        waiting = client.lock("x").acquire()
        eventually(
            lambda: sum(one._app.gateway.requests.watchers for one in servers),
            "the notification stream is open",
        )
        watch = client.watch("x")
        assert next(watch).puts == {}
        remove()
        other.put("x", b"2").result()
        assert watch._stream.next().result(WAIT_TIMEOUT).puts["x"].value == b"2"
        hold.release().result()
        waiting.result(WAIT_TIMEOUT).release().result()


def test_watch_fails_over_from_a_member_that_knows_the_leader_but_cannot_catch_up(servers, monkeypatch):
    client, _ = listener_at(servers, "follower")
    is_stuck, may_continue = threading.Event(), threading.Event()

    def block_the_state_machine():
        is_stuck.set()
        may_continue.wait()

    with client, client.watch("x") as watch, ExitStack() as stack:
        stack.callback(may_continue.set)
        assert next(watch).puts == {}
        stuck = next(one for one in servers if one._app.gateway.requests.watchers)
        healthy = next(one for one in servers if one is not stuck)
        monkeypatch.setattr(watching, "_CONTACT_TIMEOUT", 0.5)  # Any earlier, a stall could move the watch.
        stuck.fsm.fsm.subscribe(block_the_state_machine)
        send_http(healthy, "PUT", "/v1/keys/other", b"1")
        assert is_stuck.wait(WAIT_TIMEOUT)

        send_http(healthy, "PUT", "/v1/keys/x", b"2")

        assert watch._stream.next().result(WAIT_TIMEOUT).puts["x"].value == b"2"
