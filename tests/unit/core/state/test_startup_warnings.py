"""What a start warns of: the settings, and what the directory says."""

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.state.problems import contradictions

KNOWN = Configuration.of_voters({"n1": "a:1", "n2": "b:1", "n3": "c:1"})


def warned(known=KNOWN, listed=None, at="a:1"):
    return contradictions("n1", at, known, listed)


def test_what_agrees_or_is_not_known_is_none():
    assert warned() == []
    assert warned(listed=Configuration(reversed(KNOWN.servers))) == []
    assert warned(Configuration(), KNOWN, "elsewhere:1") == []


def test_a_voter_that_the_list_lacks_is_named():
    (said,) = warned(listed=Configuration(KNOWN.servers[:2]))
    assert "it omits 'n3', which the cluster has" in said


def test_servers_without_a_vote_need_not_be_in_the_list():
    watched = Configuration((*KNOWN.servers, Server("n4", "d:1", Suffrage.NONVOTER)))
    assert warned(watched, KNOWN) == []


def test_a_whole_cluster_at_new_addresses():
    moved = Configuration.of_voters({server.id: f"new.{server.address}" for server in KNOWN.servers})
    own, others = warned(listed=moved, at="new.a:1")
    assert "add_voter('n1', 'new.a:1')" in own
    assert "recover_cluster" in own
    assert "add_voter('n2', 'new.b:1')" in others
    assert "add_voter('n3', 'new.c:1')" in others


def test_a_server_that_was_removed_is_a_stranger():
    (said,) = warned(Configuration(KNOWN.servers[1:]), KNOWN)
    assert "add_voter('n1', 'a:1')" in said
