"""Tests for the membership changes and error messages of ``pyraft members``."""

import pytest

from pyraft.cli import cluster, main
from pyraft.server import Server
from tests.support.clusters import EXPIRING_TIMEOUT, STABLE_TIMEOUT, config
from tests.support.http_clusters import agreed_leader
from tests.support.ports import free_ports


@pytest.fixture
def pair(tmp_path, capsys, monkeypatch):
    """Start n1 and n2. Yield n1's Raft, the addresses, and a function that runs ``pyraft members``.

    The function returns the command's standard error.
    """
    monkeypatch.setattr("pyraft.core.leader.membership._UNREACHABLE_AFTER", 1)  # election timeouts
    ports = free_ports(2)
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(ports, 1)}
    options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config()}

    def change(*arguments, code=0):
        assert main(["members", *arguments, "--servers", first.clients]) == code
        return capsys.readouterr().err

    with (
        Server(tmp_path / "n1", id="n1", address=members["n1"], **options) as first,
        Server(tmp_path / "n2", id="n2", address=members["n2"], **options) as second,
    ):
        agreed_leader([first, second])
        change.clients = first.clients
        yield first.raft, members, change


def test_add_reports_that_the_address_belongs_to_another_member(pair, monkeypatch):
    """The leader tries for ten election timeouts, which can exceed the CLI's default timeout."""
    _, members, change = pair
    monkeypatch.setattr(cluster, "DEFAULT_SECONDS", EXPIRING_TIMEOUT)
    address = members["n2"].replace("127.0.0.1", "localhost")
    stderr = change("add", "n3", address, code=3)
    assert f"expected n3 at {address}, but n2 responded" in stderr
    assert "Nothing was changed" in stderr
    monkeypatch.undo()  # The leader must still be trying when the next command times out.
    assert "`pyraft members` to check whether" in change(
        "add", "n3", address, "--timeout", str(EXPIRING_TIMEOUT), code=4
    )


def test_add_with_a_client_port_points_out_the_wrong_port(pair, monkeypatch):
    monkeypatch.setattr(cluster, "DEFAULT_SECONDS", STABLE_TIMEOUT)  # The CLI retries for this long.
    change = pair[2]
    assert "perhaps that is its client port" in change("add", "n3", change.clients, code=3)


def test_lead_accepts_a_voter_and_rejects_a_non_voter(pair):
    change = pair[2]
    change("lead", "n1")
    change("demote", "n2")
    assert "it is not a voter; `pyraft members promote` first" in change("lead", "n2", code=1)


def test_add_with_no_vote_demotes_a_voter_and_updates_its_address(pair):
    raft, members, change = pair
    address = members["n2"].replace("127.0.0.1", "localhost")
    change("add", "n2", address, "--no-vote")
    member = raft.get_configuration().configuration.find("n2")
    assert (member.address, member.suffrage.name) == (address, "NONVOTER")
