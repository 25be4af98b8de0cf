"""Dissertation §4.4, and §4.1 for servers that do not know each other yet: how a cluster begins and grows."""

from __future__ import annotations

import pytest

from pyraft import CantBootstrapError, Configuration, NotVoterError
from pyraft.configuration import encode_configuration
from pyraft.core.roles.follower import Follower
from pyraft.core.rpc_handlers import on_append_entries, on_request_vote
from pyraft.log import Log, LogType
from tests.support.nodes import PATIENCE, S1_TO_S3, append_request, server, stage, vote_request, voters


def newcomer():
    """A server with an empty disk that was told nothing."""
    return server("", configuration=Configuration())


def first_entry(members):
    return Log(1, 1, LogType.CONFIGURATION, encode_configuration(members))


def test_a_cluster_begins_with_a_configuration_as_its_first_entry():
    with stage() as s:
        entry = s.store.get_log(1)

        assert (entry.index, entry.term, entry.type) == (1, 1, LogType.CONFIGURATION)
        assert entry.data == encode_configuration(S1_TO_S3)


def test_a_server_that_was_told_nothing_waits_and_never_stands():
    """Were it to begin a cluster of its own, its first entry could contradict the other's."""
    node = newcomer()
    node.runtime.at += 1000 * node.config.heartbeat_timeout

    assert not Follower(node)._may_stand()
    assert node.state.ballot.term == 0


def test_a_server_that_was_told_nothing_does_not_stand_when_it_is_asked_to_either():
    with stage(bootstrapped=False) as s, pytest.raises(NotVoterError, match="not part of a cluster yet"):
        s.raft.campaign().result(PATIENCE)


def test_it_learns_of_the_members_from_the_leader_whom_it_does_not_know():
    node = newcomer()

    answer = on_append_entries(
        node, append_request(2, logs=[first_entry(voters("s7", "s8"))], commit=1, leader="s7")
    )

    assert answer.success
    assert node.state.configuration == voters("s7", "s8")
    assert node.current_leader() == "s7"


@pytest.mark.parametrize("members", [S1_TO_S3, voters("s2", "s3")], ids=["it votes", "it has no vote"])
def test_whether_it_may_stand_is_what_the_log_says(members):
    node = newcomer()
    on_append_entries(node, append_request(1, logs=[first_entry(members)], commit=1))

    assert (Follower(node)._why_not_stand() is None) is members.is_voter("s1")


def test_a_server_that_knows_no_members_grants_votes_to_whoever_asks():
    """It may be needed for a majority before it has the entry that says who else votes (§4.1)."""
    assert on_request_vote(newcomer(), vote_request(2, last=(1, 1), candidate="s7")).granted


def test_a_cluster_begins_only_once():
    with stage() as s, pytest.raises(CantBootstrapError):
        s.raft.bootstrap_cluster(S1_TO_S3).result(PATIENCE)
