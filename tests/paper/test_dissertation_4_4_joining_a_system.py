"""Dissertation §4.4 and §4.1: bootstrapping a cluster, and joining one without knowing its members."""

import pytest

from pyraft import CantBootstrapError, Configuration, NotVoterError
from pyraft.configuration import encode_configuration
from pyraft.core.roles.follower import Follower
from pyraft.core.rpc_handlers import on_append_entries, on_request_vote
from pyraft.log import Log, LogType
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.nodes import S1_TO_S3, append_request, scripted_cluster, server, vote_request, voters


def empty_server():
    """Return a server with an empty disk and no configuration."""
    return server("", configuration=Configuration())


def first_entry(members):
    return Log(1, 1, LogType.CONFIGURATION, encode_configuration(members))


def test_bootstrap_writes_a_configuration_as_the_first_entry():
    with scripted_cluster() as s:
        entry = s.store.get_log(1)

        assert (entry.index, entry.term, entry.type) == (1, 1, LogType.CONFIGURATION)
        assert entry.data == encode_configuration(S1_TO_S3)


def test_unconfigured_server_never_campaigns():
    """If the server started its own cluster, its first entry could conflict with the existing cluster's."""
    node = empty_server()
    node.runtime.at += 1000 * node.config.heartbeat_timeout

    assert not Follower(node)._may_campaign()
    assert node.state.hard_state.term == 0


def test_unconfigured_server_rejects_explicit_campaign():
    with (
        scripted_cluster(bootstrapped=False) as s,
        pytest.raises(NotVoterError, match="not part of a cluster yet"),
    ):
        s.raft.campaign().result(WAIT_TIMEOUT)


def test_unconfigured_server_learns_configuration_from_unknown_leader():
    node = empty_server()

    response = on_append_entries(
        node, append_request(2, logs=[first_entry(voters("s7", "s8"))], commit=1, leader="s7")
    )

    assert response.success
    assert node.state.configuration == voters("s7", "s8")
    assert node.current_leader() == "s7"


@pytest.mark.parametrize("members", [S1_TO_S3, voters("s2", "s3")], ids=["voter", "non-member"])
def test_configuration_in_the_log_decides_whether_server_may_campaign(members):
    node = empty_server()
    on_append_entries(node, append_request(1, logs=[first_entry(members)], commit=1))

    assert (Follower(node)._campaign_blocker() is None) is members.is_voter("s1")


def test_unconfigured_server_grants_vote_to_any_candidate():
    """A quorum may need this server's vote before the server has received any configuration (§4.1)."""
    assert on_request_vote(empty_server(), vote_request(2, last=(1, 1), candidate="s7")).granted


def test_second_bootstrap_is_rejected():
    with scripted_cluster() as s, pytest.raises(CantBootstrapError):
        s.raft.bootstrap_cluster(S1_TO_S3).result(WAIT_TIMEOUT)
