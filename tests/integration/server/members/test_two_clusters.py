"""Tests for a CLI command that reaches two clusters whose members have the same ids."""

import pytest

from pyraft.cli import main
from tests.support.clusters import eventually
from tests.support.http_clusters import running, send_http


@pytest.fixture
def clusters(tmp_path):
    """A production cluster with n1 and n2, and a staging cluster with its own n1. Each n1 is the leader."""
    with (
        running(tmp_path / "production", size=2) as production,
        running(tmp_path / "staging", size=1) as staging,
    ):
        for servers, name in ((production, "production"), (staging, "staging")):
            eventually(
                lambda servers=servers: all(one.raft.leader_id for one in servers), "a leader is elected"
            )
            assert send_http(servers[0], "POST", "/v1/members/n1/lead").status == 204
            eventually(
                lambda servers=servers: {one.raft.leader_id for one in servers} == {"n1"}, "n1 is the leader"
            )
            assert send_http(servers[0], "PUT", "/v1/keys/who", name.encode()).status == 204
        yield production, staging


@pytest.fixture
def restore(clusters, tmp_path, capsys):
    """A function that restores a production backup through the given servers and returns stderr."""
    file = str(tmp_path / "now.backup")
    assert main(["backup", file, "--servers", clusters[0][0].clients]) == 0

    def restore(*servers, code):
        assert main(["restore", file, "--yes", "--servers", ",".join(servers), "--timeout", "2"]) == code
        return capsys.readouterr().err

    return restore


def value_in(cluster):
    return send_http(cluster[0], "GET", "/v1/keys/who").body


def test_restore_rejects_servers_from_different_clusters(clusters, restore):
    (first, second), (other,) = clusters
    for servers in ((second, other), (other, first), (first, other)):
        addresses = [server.clients for server in servers]
        message = restore(*addresses, code=2)
        assert f"n1 at {addresses[1]} is not in the same cluster as " in message
        assert "List members of only one cluster in --servers. Nothing was changed" in message
    assert [value_in(cluster) for cluster in clusters] == [b"production", b"staging"]


def test_restore_through_a_tunnel_does_not_reach_a_local_cluster(clusters, restore, monkeypatch):
    """An advertised address is valid on the member's own network, but may lead to another server from here."""
    (first, second), (other,) = clusters
    gateway = first._app.gateway
    about = gateway._about
    monkeypatch.setattr(gateway, "_about", lambda: {**about(), "clients": other.clients})
    restore(second.clients, code=0)
    assert value_in(clusters[1]) == b"staging"

    # A leader without an App cannot fetch an upload, like one of the first release, so n2 redirects.
    monkeypatch.setattr(gateway, "transfers", None)
    message = restore(second.clients, code=3)
    assert f"n1 at {other.clients} is not in the same cluster as n2" in message
    assert value_in(clusters[1]) == b"staging"
