"""Tests for which member serves a client's reads."""

from math import inf

import pytest

from pyraft import Client, RaftState
from pyraft.client.context import ClientRuntime
from pyraft.client.http.endpoints import EndpointPool
from pyraft.client.http.transport import Endpoint, SocketTransport
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


def test_only_linearizable_reads_move_to_the_leader(tmp_path, monkeypatch):
    asked, request = [], SocketTransport.request

    def record(self, endpoint, message, seconds):
        if message.target.startswith("/v1/read"):
            asked.append(str(endpoint))
        return request(self, endpoint, message, seconds)

    def server_of(client, **options):
        assert client.get("x", **options).result(WAIT_TIMEOUT) is None
        return asked[-1]

    # An attempt that timed out would move the reads to another member.
    monkeypatch.setattr("pyraft.client.reads._MIN_ATTEMPT_TIMEOUT", 5.0)
    monkeypatch.setattr(SocketTransport, "request", record)
    with running(tmp_path) as servers:
        leader = eventually(
            lambda: next((s for s in servers if s.raft.state is RaftState.LEADER), None), "there is a leader"
        )
        follower = next(server.clients for server in servers if server is not leader)
        with Client(follower) as client, Client(follower, follow=False) as pinned:
            address = leader.clients
            eventually(lambda: server_of(client) == address, "the reads reach the leader")
            for max_age in (60.0, inf):
                assert server_of(client, max_age=max_age) == follower
                assert server_of(client) == address
            assert {server_of(pinned) for _ in range(5)} == {follower}

            leader.stop()
            assert server_of(client) != address


@pytest.mark.parametrize("state", ["unknown", "unverified", "verified", "avoided", "removed"])
def test_reads_follow_a_hint_only_to_a_member_that_the_client_has_reached(state):
    pool, inner = EndpointPool("balancer:1", True, ClientRuntime()), Endpoint("inner", 1)
    if state != "unknown":
        pool.update_members([{"clients": "inner:1"}])
    if state not in ("unknown", "unverified"):
        pool.verified = frozenset([inner])
    if state == "avoided":
        pool.avoid(inner)
    if state == "removed":
        pool.update_members([{"clients": "other:1"}])
    assert pool.leader_for_reads("inner:1") == (inner if state == "verified" else None)
