"""Tests for removing or demoting a running voter while another voter is down."""

import pytest

from pyraft.cli import main
from tests.support.clusters import EXPIRING_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http


@pytest.fixture
def one_is_down(tmp_path):
    """The leader, a running follower, and the id of the stopped follower."""
    with running(tmp_path) as servers:
        by_id = {server.raft.status().id: server for server in servers}
        leader = by_id.pop(servers[0].raft.leader_id)
        (_, follower), (down, stopped) = by_id.items()
        stopped.stop()
        timeout = leader.raft.config.election_timeout
        eventually(
            lambda: leader.raft.status().peers[down].last_contact > timeout,
            "the leader considers the follower unreachable",
        )
        yield leader, follower, down


@pytest.mark.parametrize("verb", ["remove", "demote"])
@pytest.mark.usefixtures("specific_timeouts")
def test_removal_or_demotion_that_would_lose_quorum_is_rejected(one_is_down, capsys, verb):
    leader, follower, down = one_is_down
    id = follower.raft.status().id

    def change(*typed):
        return main(["members", *typed, "--servers", leader.clients])

    assert change(verb, id, "--timeout", str(EXPIRING_TIMEOUT)) == 3
    message = capsys.readouterr().err
    assert f"cannot {verb} voter {id}: the cluster would lose quorum" in message
    assert f"unreachable: {down})" in message and f"`pyraft members remove {down}`" in message
    assert send_http(follower, "PUT", "/v1/keys/colour", b"red").status == 204

    assert change("remove", down) == 0
    assert change(verb, id) == 0
    assert send_http(leader, "PUT", "/v1/keys/colour", b"blue").status == 204


def test_a_rejected_demotion_does_not_change_the_address_either(one_is_down):
    leader, follower, _ = one_is_down
    status, before = follower.raft.status(), leader.raft.status().configuration
    address = status.address.replace("127.0.0.1", "localhost")

    assert send_http(leader, "PUT", f"/v1/members/{status.id}?vote=false", address.encode()).status == 503
    assert leader.raft.status().configuration == before


def test_removal_succeeds_although_the_leaders_response_is_lost(tmp_path, monkeypatch):
    """A leader that removes itself shuts down, possibly before it has sent its response."""
    with running(tmp_path) as servers:
        leads = servers[0].raft.wait_for_leader(30).id
        leader, first, second = sorted(servers, key=lambda server: server.raft.status().id != leads)
        gateway = leader._app.gateway
        answer_orders = gateway._handle_proposals

        def lose(orders):
            answer_orders(orders).result()
            raise ConnectionError("connection reset")

        monkeypatch.setattr(gateway, "_handle_proposals", lose)
        eventually(lambda: first.raft.leader_id == leads, "the follower knows the leader")
        id = second.raft.status().id
        assert main(["members", "remove", id, "--servers", first.clients]) == 0
        assert leader.raft.get_configuration().configuration.find(id) is None


def test_last_voter_cannot_be_removed_or_demoted(tmp_path, capsys):
    with running(tmp_path, 1) as (alone,):
        for verb in ("remove", "demote"):
            assert main(["members", verb, "n1", "--servers", alone.clients]) == 2
            assert "voter" in capsys.readouterr().err
        assert alone.raft.get_configuration().configuration.is_voter("n1")
