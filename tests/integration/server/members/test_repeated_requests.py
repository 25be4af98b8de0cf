"""Tests for a join and a forwarded restore whose request between members is delivered twice."""

import pytest

from pyraft.core.services import NodeServices
from pyraft.messages import AskRequest
from pyraft.server import Server
from pyraft.store._encoding.codec import pack
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import any_follower, running, send_http
from tests.support.ports import free_addresses


@pytest.fixture
def repeat(monkeypatch):
    """A function that has the requests with a verb sent twice, and returns a list of ``observe()`` after each copy."""
    call = NodeServices.call

    def repeat(verb, observe):
        observations = []

        def call_twice(node, peer, request, timeout):
            if not isinstance(request, AskRequest) or not request.data.startswith(pack(1) + pack(verb), 1):
                return call(node, peer, request, timeout)
            for _ in range(2):
                response = call(node, peer, request, timeout)
                observations.append(observe())
            return response

        monkeypatch.setattr(NodeServices, "call", call_twice)
        return observations

    return repeat


def test_a_restore_is_not_reported_as_rejected(tmp_path, repeat):
    with running(tmp_path, 2) as servers:
        follower = any_follower(servers)
        assert send_http(follower, "PUT", "/v1/keys/a", b"1").status == 204
        backup = send_http(follower, "GET", "/v1/backup").body
        copies = repeat("restore", lambda: None)
        assert send_http(follower, "PUT", "/v1/backup?forward=true", backup).status == 204
        assert len(copies) == 2


def test_a_join_does_not_replace_the_member_that_it_added(tmp_path, repeat):
    with running(tmp_path, 1) as (server,):
        leader = server.raft.wait_for_leader(WAIT_TIMEOUT)
        indexes = repeat("join", lambda: server.raft.get_configuration().index)
        own = {"address": free_addresses(1)[0], "clients": "127.0.0.1:0"}
        with Server(tmp_path / "n2", id="n2", join=leader.address, config=config(1.0), **own):
            eventually(lambda: len(indexes) >= 2, "both copies have a response")
            assert indexes[0] == indexes[1]
