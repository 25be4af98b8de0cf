"""Dissertation §4.1, figures 4.1 to 4.3: members change one at a time, and any two majorities meet."""

from __future__ import annotations

from itertools import combinations

import pytest

from pyraft import Configuration, NotLeaderError, Suffrage
from pyraft.configuration import Server, encode_configuration
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.election import is_elected
from pyraft.core.rules.membership import Change, MembershipChange, next_configuration
from pyraft.errors import EnqueueTimeoutError
from pyraft.log import Log, LogType
from tests.support.leader_steps import Steps
from tests.support.logs import entries
from tests.support.nodes import (
    PATIENCE,
    S1_TO_S3,
    S1_TO_S5,
    append_request,
    eventually,
    server,
    stage,
    voters,
)


def ids_of(configuration):
    return [server.id for server in configuration.servers]


def deciding(configuration):
    """Every set of voters, as small as possible, that elects a leader."""
    names = [voter.id for voter in configuration.voters]
    for size in range(1, len(names) + 1):
        found = [set(group) for group in combinations(names, size) if is_elected(configuration, group)]
        if found:
            return found
    raise AssertionError("nobody can ever be elected")


def of_size(count):
    """A cluster of ``count`` voters and a server without a vote."""
    members = [Server(f"s{n}", f"s{n}") for n in range(1, count + 1)]
    return Configuration((*members, Server("s9", "s9", Suffrage.NONVOTER)))


ALL_CHANGES = [
    MembershipChange(Change.ADD_VOTER, "s8", "s8"),
    MembershipChange(Change.ADD_VOTER, "s9", "s9"),
    MembershipChange(Change.ADD_VOTER, "s1", "elsewhere"),
    MembershipChange(Change.ADD_NONVOTER, "s8", "s8"),
    MembershipChange(Change.ADD_NONVOTER, "s1", "elsewhere"),
    MembershipChange(Change.DEMOTE_VOTER, "s1"),
    MembershipChange(Change.REMOVE_SERVER, "s1"),
    MembershipChange(Change.REMOVE_SERVER, "s9"),
]


# -- figures 4.2 and 4.3: majorities -------------------------------------------------------------


def test_figure_4_2_two_servers_at_once_would_make_two_leaders_possible():
    """The danger itself, and that the check of the next test can see it."""
    old, new = deciding(S1_TO_S3), deciding(S1_TO_S5)

    assert any(not one & other for one in old for other in new)


@pytest.mark.parametrize("count", range(2, 7))
@pytest.mark.parametrize("change", ALL_CHANGES, ids=str)
def test_figure_4_3_any_majority_before_a_change_meets_any_majority_after_it(count, change):
    old = of_size(count)

    new = next_configuration(old, 1, change)

    assert all(one & other for one in deciding(old) for other in deciding(new))


def test_any_members_can_be_reached_one_by_one_with_never_fewer_than_there_were():
    members, changes = S1_TO_S3, []
    for old, new in [("s1", "s4"), ("s2", "s5"), ("s3", "s6")]:
        changes.append(MembershipChange(Change.ADD_VOTER, new, new))
        changes.append(MembershipChange(Change.REMOVE_SERVER, old))

    for change in changes:
        after = next_configuration(members, 1, change)
        assert all(one & other for one in deciding(members) for other in deciding(after))
        assert len(after.voters) >= 3
        members = after

    assert ids_of(members) == ["s4", "s5", "s6"]


# -- figure 4.1: what the leader does --------------------------------------------------------------


def test_figure_4_1_only_the_leader_changes_members():
    with stage() as s:
        s.s2.sends(append_request(2, leader="s2"))

        for future in (s.raft.add_voter("s4", "s4"), s.raft.remove_server("s3")):
            with pytest.raises(NotLeaderError) as refused:
                future.result(PATIENCE)
            assert refused.value.leader_id == "s2"


def test_whoever_asked_for_a_change_is_answered_once_it_is_committed():
    with stage() as s:
        s.make_it_lead()
        s.raft.barrier().result(PATIENCE)
        s.s2.holds_appends = s.s3.holds_appends = True

        future = s.raft.add_nonvoter("s4", "s4")
        eventually(lambda: s.s2.held and s.s3.held, "the entry is on its way")
        assert not future.done()
        s.s3.let_go()

        assert future.result(PATIENCE) is None
        assert future.index == s.raft.get_configuration().index


def test_a_change_counts_for_the_leader_as_soon_as_it_is_in_its_log():
    four = voters("s1", "s2", "s3", "s4")
    steps = Steps(four)
    steps.change(Change.REMOVE_SERVER, "s4")
    assert steps.members == ["s1", "s2", "s3"]
    assert steps.commit_index < steps.last

    steps.hold("s2")  # two of three: of four it would be too few

    assert steps.commit_index == steps.last


def test_the_majority_of_the_new_members_commits_an_addition():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = Steps(Configuration((*S1_TO_S3.servers, s4)))
    steps.hold("s4")
    steps.change(Change.ADD_VOTER, "s4")
    assert steps.node.state.configuration.is_voter("s4")

    steps.hold("s2")  # two of three would do, two of four do not
    assert steps.commit_index < steps.last
    steps.hold("s4")

    assert steps.commit_index == steps.last


def test_servers_without_a_vote_are_no_part_of_any_majority():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    steps = Steps(Configuration((*S1_TO_S3.servers, *nonvoters)))
    steps.apply(b"a")

    steps.hold("s4")
    steps.hold("s5")

    assert steps.commit_index < steps.last


def test_a_change_waits_until_the_one_before_is_committed():
    steps = Steps()
    steps.change(Change.ADD_NONVOTER, "s8")
    steps.change(Change.ADD_NONVOTER, "s9")
    first = steps.last
    assert steps.members == ["s1", "s2", "s3", "s8"]

    steps.hold("s2")

    assert steps.members == ["s1", "s2", "s3", "s8", "s9"]
    assert (steps.commit_index, steps.last) == (first, first + 1)


def test_a_change_that_waits_in_vain_has_changed_nothing():
    steps = Steps()
    steps.change(Change.ADD_NONVOTER, "s8")
    second = steps.change(Change.ADD_NONVOTER, "s9", timeout=1)

    steps.pass_time(2)
    steps.commit()

    assert isinstance(steps.error_of(second), EnqueueTimeoutError)
    assert steps.members == ["s1", "s2", "s3", "s8"]


def test_a_new_leader_changes_nothing_before_an_entry_of_its_own_term_is_committed():
    """Two leaders that each undo the other's change could otherwise commit by majorities that never meet.

    Source: D. Ongaro, "bug in single-server membership changes", raft-dev, 2015: it mends §4.1.
    """
    steps = Steps(is_new=True)
    steps.change(Change.ADD_NONVOTER, "s9")
    assert steps.members == ["s1", "s2", "s3"]
    no_op = steps.last

    steps.hold("s2")

    assert "s9" in steps.members
    assert (steps.commit_index, steps.last) == (no_op, no_op + 1)


def test_the_bug_of_2015_four_servers_and_two_leaders_each_with_a_change_of_its_own():
    """What the rule above is for, by the smallest numbers."""
    four = voters("s1", "s2", "s3", "s4")
    of_s1 = next_configuration(four, 1, MembershipChange(Change.ADD_VOTER, "s5", "s5"))
    of_s2 = next_configuration(four, 1, MembershipChange(Change.REMOVE_SERVER, "s1"))

    assert any(not one & other for one in deciding(of_s1) for other in deciding(of_s2))


# -- what every server does --------------------------------------------------------------------------


def configuration_entry(index, term, configuration):
    return Log(index, term, LogType.CONFIGURATION, encode_configuration(configuration))


def test_a_follower_uses_the_latest_members_in_its_log_committed_or_not():
    node = server("1", term=2)
    two = voters("s1", "s2")

    on_append_entries(node, append_request(2, prev=(1, 1), logs=[configuration_entry(2, 2, two)], commit=0))

    assert node.state.configuration == two
    assert node.state.configurations.committed == S1_TO_S3


def test_a_follower_goes_back_to_the_members_before_when_their_entry_is_replaced():
    node = server("1", term=2)
    change = [configuration_entry(2, 2, S1_TO_S5)]
    on_append_entries(node, append_request(2, prev=(1, 1), logs=change, leader="s2"))

    on_append_entries(node, append_request(3, prev=(1, 1), logs=entries("3", first=2), leader="s3"))

    assert node.state.configuration == S1_TO_S3
