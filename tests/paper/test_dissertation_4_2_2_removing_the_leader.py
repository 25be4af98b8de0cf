"""Dissertation §4.2.2: a leader that removes itself leads until the change commits, without counting itself."""

import pytest

from pyraft import Configuration
from pyraft.configuration import Server, encode_configuration
from pyraft.core.roles.base import RoleName
from pyraft.core.roles.candidate import Candidate
from pyraft.core.roles.follower import Follower
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.membership import Change
from pyraft.core.state.events import VoteReceived
from pyraft.log import Log, LogType
from pyraft.messages import RequestVoteResponse, RpcHeader
from tests.support.leader_steps import SteppedLeader
from tests.support.nodes import append_request, server, voters

REMOVALS = [Change.REMOVE_SERVER, Change.DEMOTE_VOTER]
S2_AND_S3 = voters("s2", "s3")


@pytest.fixture(params=REMOVALS, ids=lambda change: change.value)
def steps(request):
    """Return a leader of three voters that has appended, but not replicated, its own removal or demotion."""
    steps = SteppedLeader()
    steps.change(request.param, "s1")
    assert not steps.node.state.is_voter
    return steps


def test_leader_does_not_count_itself_toward_its_own_removal(steps):
    steps.hold("s2")  # counting s1 would make this two of three
    assert steps.commit_index < steps.last

    steps.hold("s3")
    assert steps.commit_index == steps.last


def test_leader_keeps_leading_until_its_removal_is_committed(steps):
    steps.pass_time(0.01)
    assert not steps.is_leaving

    written = steps.apply(b"a", b"b")
    removal = steps.last - len(written)
    assert all(not future.done() for future in written)
    assert not steps.is_leaving

    steps.hold("s2", removal)
    steps.hold("s3", removal)
    assert steps.commit_index == removal
    assert steps.is_leaving


def test_leader_does_not_count_itself_for_entries_after_its_removal(steps):
    steps.apply(b"a")

    steps.hold("s2")
    assert steps.commit_index < steps.last - 1
    steps.hold("s3")

    assert steps.commit_index == steps.last


@pytest.mark.parametrize(
    ("change", "role"), [(Change.REMOVE_SERVER, RoleName.STOP), (Change.DEMOTE_VOTER, RoleName.FOLLOWER)]
)
def test_leader_steps_down_once_its_removal_is_committed(change, role):
    steps = SteppedLeader()
    steps.change(change, "s1")

    steps.commit()

    assert steps.leader._step_down.role is role


def test_remaining_voter_of_two_commits_the_leaders_removal():
    steps = SteppedLeader(voters("s1", "s2"))
    steps.change(Change.REMOVE_SERVER, "s1")
    assert steps.commit_index < steps.last

    steps.hold("s2")

    assert steps.commit_index == steps.last
    assert steps.is_leaving


def removed(commit):
    """Return s1 with its own removal in the log and a commit index of ``commit``."""
    node = server("1", term=2)
    entry = Log(2, 2, LogType.CONFIGURATION, encode_configuration(S2_AND_S3))
    on_append_entries(node, append_request(2, prev=(1, 1), logs=[entry], commit=commit))
    return node


def test_server_may_campaign_while_its_removal_is_uncommitted():
    """Servers with the entry reject candidates without it, so this server may be the only electable one."""
    assert Follower(removed(commit=1))._campaign_blocker() is None


def test_server_does_not_campaign_once_its_removal_is_committed():
    assert "not a voter" in Follower(removed(commit=2))._campaign_blocker()


@pytest.mark.parametrize(("voters_for_it", "wins"), [(("s2",), False), (("s2", "s3"), True)])
def test_removed_candidate_needs_quorum_of_the_remaining_voters(voters_for_it, wins):
    node = removed(commit=1)
    node.spawn = lambda name, run: None
    candidate = Candidate(node, is_transfer=True)  # skips the pre-vote
    assert candidate._start_round() is None

    for voter in voters_for_it:
        vote = RequestVoteResponse(RpcHeader(voter, voter), candidate._term, True)
        won = candidate._on_vote(VoteReceived(candidate._election, voter, vote))

    assert (won is not None and won.role is RoleName.LEADER) is wins


def test_server_that_was_never_a_voter_does_not_campaign_on_uncommitted_change():
    members = Configuration(S2_AND_S3.servers)
    node = server("1", term=2, configuration=members)
    entry = Log(2, 2, LogType.CONFIGURATION, encode_configuration(voters("s2")))

    on_append_entries(node, append_request(2, prev=(1, 1), logs=[entry], commit=1))

    assert "not a voter" in Follower(node)._campaign_blocker()
    assert node.state.configuration.servers == (Server("s2", "s2"),)
