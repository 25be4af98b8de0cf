"""``pyraft members``: what an answer says when a change cannot be made, and that it does what was typed."""

from __future__ import annotations

import pytest

from pyraft.cli import cluster, main
from pyraft.server import Server
from tests.support.clusters import config, eventually
from tests.support.ports import free_ports


@pytest.fixture
def pair(tmp_path, capsys):
    """n1 and n2, and what calls a command of ``pyraft members`` and returns its error's text."""
    places = free_ports(2)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(places, 1)}
    usual = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config(0.3)}

    def change(*typed, code=0):
        assert main(["members", *typed, "--servers", first.clients]) == code
        return capsys.readouterr().err

    with (
        Server(tmp_path / "n1", id="n1", address=members["n1"], **usual) as first,
        Server(tmp_path / "n2", id="n2", address=members["n2"], **usual),
    ):
        eventually(lambda: first.raft.leader_id, "somebody leads")
        change.clients = first.clients
        yield first.raft, members, change


def test_an_address_at_which_another_member_answers_is_named(pair, monkeypatch):
    """The leader tries for ten election timeouts, and a command's usual patience may end before."""
    _, members, change = pair
    monkeypatch.setattr(cluster, "DEFAULT_SECONDS", 0.5)
    address = members["n2"].replace("127.0.0.1", "localhost")
    said = change("add", "n3", address, code=3)
    assert f"expected n3 at {address}, but n2 responded" in said
    assert "Nothing was changed" in said
    assert "`pyraft members` to check whether" in change("add", "n3", address, "--timeout", "0.1", code=4)


def test_the_port_for_clients_in_the_place_of_that_for_members_is_named(pair):
    change = pair[2]
    assert "perhaps that is its client port" in change("add", "n3", change.clients, code=3)


def test_who_cannot_lead_is_refused_and_nothing_else(pair):
    change = pair[2]
    change("lead", "n1")
    change("demote", "n2")
    assert "it is not a voter; `pyraft members promote` first" in change("lead", "n2", code=1)


def test_a_voter_loses_its_vote_and_gets_the_address_that_was_typed(pair):
    raft, members, change = pair
    address = members["n2"].replace("127.0.0.1", "localhost")
    change("add", "n2", address, "--no-vote")
    member = raft.get_configuration().configuration.find("n2")
    assert (member.address, member.suffrage.name) == (address, "NONVOTER")
