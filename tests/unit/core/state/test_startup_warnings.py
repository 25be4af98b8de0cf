"""Tests for startup warnings about settings that contradict the stored configuration."""

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.state.problems import startup_warnings

KNOWN = Configuration.of_voters({"n1": "a:1", "n2": "b:1", "n3": "c:1"})


def warned(known=KNOWN, listed=None, at="a:1"):
    return startup_warnings("n1", at, known, listed)


def test_matching_or_unknown_configuration_gives_no_warning():
    assert warned() == []
    assert warned(listed=Configuration(reversed(KNOWN.servers))) == []
    assert warned(Configuration(), KNOWN, "elsewhere:1") == []


def test_warning_names_voter_missing_from_bootstrap_configuration():
    (warning,) = warned(listed=Configuration(KNOWN.servers[:2]))
    assert "it omits 'n3', which the cluster has" in warning


def test_nonvoters_may_be_omitted_from_bootstrap_configuration():
    watched = Configuration((*KNOWN.servers, Server("n4", "d:1", Suffrage.NONVOTER)))
    assert warned(watched, KNOWN) == []


def test_warning_explains_how_to_move_all_servers_to_new_addresses():
    moved = Configuration.of_voters({server.id: f"new.{server.address}" for server in KNOWN.servers})
    own, others = warned(listed=moved, at="new.a:1")
    assert "add_voter('n1', 'new.a:1')" in own
    assert "recover_cluster" in own
    assert "add_voter('n2', 'new.b:1')" in others
    assert "add_voter('n3', 'new.c:1')" in others


def test_removed_server_is_advised_to_rejoin_with_add_voter():
    (warning,) = warned(Configuration(KNOWN.servers[1:]), KNOWN)
    assert "add_voter('n1', 'a:1')" in warning
