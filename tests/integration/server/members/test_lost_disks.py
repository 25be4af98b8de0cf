"""Tests for a member that loses its disk and restarts with the same ``--join`` command line."""

from contextlib import ExitStack

from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, send_http
from tests.support.ports import free_ports


def test_wiped_member_does_not_elect_a_leader_missing_acknowledged_writes(tmp_path):
    """Two of three members have a write. The first is down, and the second restarts with an empty disk."""
    ids = ("n1", "n2", "n3")
    members = {id: f"127.0.0.1:{port}" for id, port in zip(ids, free_ports(3), strict=True)}
    usual = {"clients": "127.0.0.1:0", "config": config()}
    with ExitStack() as stack:

        def start(id, home=None, **more):
            more = more or {"bootstrap": members}
            return stack.enter_context(
                Server(tmp_path / (home or id), id=id, address=members[id], **usual, **more)
            )

        servers = {id: start(id) for id in ids}
        leader = agreed_leader(servers.values()).raft.leader_id
        wiped, away = (id for id in ids if id != leader)
        servers[away].stop()
        assert send_http(servers[leader], "PUT", "/v1/keys/a", b"acknowledged").status == 204
        servers[leader].stop()
        servers[wiped].stop()

        other = start(away)
        start(wiped, "new disk", join=members[away])
        other.raft.campaign().result(WAIT_TIMEOUT)

        def has_been_answered():
            return other.raft.state.name == "LEADER" or "does not vote until" in str(
                other.raft.status().problems
            )

        eventually(has_been_answered, "the member campaigns")
        again = start(leader)
        again.raft.campaign().result(WAIT_TIMEOUT)
        eventually(lambda: send_http(again, "GET", "/v1/ready").status == 200, "a leader is elected")
        assert send_http(again, "GET", "/v1/keys/a").body == b"acknowledged"


def test_wiped_member_of_a_two_voter_cluster_rejoins_and_catches_up(tmp_path):
    ids = ("n1", "n2")
    members = {id: f"127.0.0.1:{port}" for id, port in zip(ids, free_ports(2), strict=True)}
    usual = {"clients": "127.0.0.1:0", "config": config()}
    with Server(tmp_path / "n1", id="n1", address=members["n1"], bootstrap=members, **usual) as first:
        with Server(tmp_path / "n2", id="n2", address=members["n2"], bootstrap=members, **usual) as second:
            agreed_leader([first, second])
            assert send_http(first, "PUT", "/v1/keys/a", b"acknowledged").status == 204
        eventually(lambda: first.raft.leader_id is None, "the leader steps down")
        join = {"join": members["n1"], **usual}
        with Server(tmp_path / "new disk", id="n2", address=members["n2"], **join) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the member has rejoined")
            assert send_http(second, "GET", "/v1/keys/a").body == b"acknowledged"
