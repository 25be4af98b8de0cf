"""A member that hears nothing of its cluster goes on answering: nobody may wait there for what it never learns."""

from __future__ import annotations

from contextlib import ExitStack
from math import inf

import pytest

from pyraft import Client
from pyraft.server import Server
from pyraft.server.http import watch as watching
from pyraft.store.codec import pack
from tests.support.clusters import PATIENCE, config, eventually
from tests.support.http_clusters import ask, running
from tests.support.ports import free_ports


def test_a_watch_does_not_begin_with_the_past(tmp_path):
    """A member that was away lacks what was acknowledged meanwhile, until it has heard of the others."""
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def start(id):
        return Server(
            tmp_path / id,
            id=id,
            address=members[id],
            clients="127.0.0.1:0",
            bootstrap=members,
            config=config(1.0),
        )

    with ExitStack() as stack:
        first, second, _ = [stack.enter_context(start(id)) for id in members]
        for server, value in ((first, b"old"), (second, b"new")):
            with Client(server.clients, timeout=PATIENCE) as client:
                client.put("settings/colour", value).result()
            first.stop()
    with start("n1") as alone, Client(alone.clients, timeout=PATIENCE, follow=False) as client:
        watch = client.watch("settings/")
        changes = watch._feed.next()
        eventually(lambda: alone._app.gateway.requests.watchers, "it is asked")
        answer = ask(alone, "POST", "/v1/read", pack([1, inf, 0, [["get", "x"]]]))
        assert (answer.status, answer.headers["pyraft-leader"]) == (200, None)  # of the past, too
        with start("n2"):
            assert changes.result(PATIENCE).puts["settings/colour"].value == b"new"


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.setattr(watching, "_SIGN_SECONDS", 0.5)
    with running(tmp_path) as servers:
        eventually(lambda: all(server.raft.leader_id for server in servers), "all know a leader")
        yield servers


def listener_at(servers, role):
    """A client that listens at the leader or at a follower, with what removes that one from the cluster."""
    leader = next(one for one in servers if one.raft.leader_id == one.raft.status().id)
    chosen = leader if role == "leader" else next(one for one in servers if one is not leader)
    others = [one.clients for one in servers if one is not chosen]
    client = Client([chosen.clients, *others], timeout=PATIENCE, follow=False)
    client._core.servers._start = 0
    return client, lambda: leader.raft.remove_server(chosen.raft.status().id).result(PATIENCE)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_who_listens_at_a_member_that_is_removed_hears_the_rest_elsewhere(servers, role):
    client, remove = listener_at(servers, role)
    with client, Client([server.clients for server in servers], timeout=PATIENCE) as other:
        hold = other.lock("x").acquire().result()
        waiting = client.lock("x").acquire()
        eventually(lambda: sum(one._app.gateway.requests.watchers for one in servers), "it listens")
        watch = client.watch("x")
        assert next(watch).puts == {}
        remove()
        other.put("x", b"2").result()
        assert watch._feed.next().result(PATIENCE).puts["x"].value == b"2"
        hold.release().result()
        waiting.result(PATIENCE).release().result()
