"""Tests for a client behind a tunnel, where the addresses that members advertise lead to other servers."""

import threading

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http


@pytest.fixture
def clusters(tmp_path, monkeypatch):
    """A production follower whose leader advertises the staging server's address, and the staging server."""
    with running(tmp_path / "a", size=2) as production, running(tmp_path / "b", size=1) as (staging,):
        eventually(
            lambda: all(one.raft.leader_id for one in (*production, staging)), "both clusters have a leader"
        )
        (leader,) = [one for one in production if one.raft.status().id == one.raft.leader_id]
        (follower,) = [one for one in production if one is not leader]
        about = leader._app.gateway._about
        monkeypatch.setattr(leader._app.gateway, "_about", lambda: {**about(), "clients": staging.clients})
        eventually(
            lambda: follower._app.gateway.leader_clients() == staging.clients,
            "the follower directs clients to staging",
        )
        yield follower, staging


def test_commands_and_reads_stay_in_the_configured_cluster(clusters):
    follower, staging = clusters
    assert send_http(staging, "PUT", "/v1/keys/count", b"1000").status == 204
    with Client(follower.clients) as client:
        assert client.add("count").result() == 1
        has_refreshed = threading.Event()
        client._context._discovery_worker.submit(has_refreshed.set)
        assert has_refreshed.wait(WAIT_TIMEOUT)
        for number in range(2, 9):
            assert client.add("count").result() == number
            assert client.get("count").result().value == b"%d" % number
    assert send_http(staging, "GET", "/v1/keys/count").body == b"1000"
