"""Tests for comparing the initial configurations of servers that bootstrap a cluster together."""

import pytest

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.roles.discovery import Discovery
from pyraft.core.rules.bootstrap import (
    PeerInfo,
    cluster_exists,
    describe_mismatch,
    describe_peer_mismatch,
    is_non_member,
    sorted_by_id,
)
from tests.support.nodes import server

LOCAL = Configuration.of_voters({"n1": "127.0.0.1:1", "n2": "b:1", "n3": "c:1"})


def changed_configuration(**changed):
    """Return the local configuration with changed addresses. None removes a server."""
    members = {server.id: server.address for server in LOCAL.servers} | changed
    return Configuration.of_voters({id: address for id, address in members.items() if address})


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [
        (changed_configuration(n3=None), "'n3' is missing there"),
        (changed_configuration(n4="d:1"), "'n4' is missing here"),
        (changed_configuration(n3=None, n4="c:1"), "'n3' is missing there; 'n4' is missing here"),
        (changed_configuration(n2="b.new:1"), "'n2' is at 'b.new:1' there and at 'b:1' here"),
        (
            changed_configuration(n1="localhost:1"),
            "'n1' is at 'localhost:1' there and at '127.0.0.1:1' here (both are loopback addresses",
        ),
        (
            changed_configuration(n1="[::1]:1"),
            "'n1' is at '[::1]:1' there and at '127.0.0.1:1' here (both are loopback addresses",
        ),
        (
            Configuration((*LOCAL.servers[:2], Server("n3", "c:1", Suffrage.NONVOTER))),
            "'n3' is a nonvoter there and a voter here",
        ),
    ],
)
def test_mismatch_message_names_each_difference_and_both_configurations(theirs, expected):
    text = describe_mismatch(LOCAL, "n2", theirs)
    assert expected in text
    for members in (LOCAL, theirs):
        assert all(f"{server.id!r}: {server.address!r}" in text for server in members.servers)


def test_server_order_is_not_a_mismatch():
    theirs = Configuration(reversed(LOCAL.servers))
    assert describe_mismatch(LOCAL, "n2", theirs) is None
    assert sorted_by_id(theirs) == LOCAL


def test_peer_with_unknown_or_equal_configuration_does_not_disagree():
    for silent in (
        PeerInfo(0, 0),
        PeerInfo(1, None),
        PeerInfo(0, 0, initial_configuration=LOCAL),
        PeerInfo(1, 1, LOCAL),
    ):
        assert describe_peer_mismatch(LOCAL, "n2", silent) is None


def test_logged_configuration_is_compared_unless_cluster_is_already_running():
    assert describe_peer_mismatch(LOCAL, "n2", PeerInfo(1, 1, changed_configuration(n3=None)))
    assert describe_peer_mismatch(
        LOCAL, "n2", PeerInfo(0, 0, initial_configuration=changed_configuration(n3=None))
    )
    assert describe_peer_mismatch(LOCAL, "n2", PeerInfo(2, 2, changed_configuration(n3=None))) is None
    assert cluster_exists([PeerInfo(0, 0), PeerInfo(2, 2)])


def test_server_is_non_member_only_if_no_member_lists_it():
    without, with_it = PeerInfo(2, 5, changed_configuration(n1=None)), PeerInfo(2, 6, LOCAL)
    assert is_non_member("n1", [without, PeerInfo(0, 0, initial_configuration=LOCAL)])
    assert not is_non_member("n1", [without, with_it])
    assert not is_non_member("n1", [PeerInfo(5, None)])  # a Go server does not report its configuration
    assert not is_non_member("n1", [])


def test_no_waiting_message_once_all_peers_have_responded(caplog):
    """Other obstacles, such as a configuration mismatch, are logged separately."""
    caplog.set_level("INFO")
    node = server()
    node.spawn = lambda name, run: None
    waiting = Discovery(node, Configuration.of_voters({"s1": "s1", "s2": "s2"}))
    waiting._log_pending_voters()
    assert "waiting for responses from 1 more server(s), s2" in caplog.text
    caplog.clear()

    waiting._peer_info["s2"] = PeerInfo(0, 0)
    waiting._log_pending_voters()

    assert not caplog.text
