"""Dissertation §4.1, figures 4.1 to 4.3: single-server membership changes keep quorums overlapping."""

from itertools import combinations

import pytest

from pyraft import Configuration, NotLeaderError, Suffrage
from pyraft.configuration import Server, encode_configuration
from pyraft.core.rpc_handlers import on_append_entries
from pyraft.core.rules.election import is_elected
from pyraft.core.rules.membership import Change, MembershipChange, next_configuration
from pyraft.errors import EnqueueTimeoutError
from pyraft.log import Log, LogType
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.leader_steps import SteppedLeader
from tests.support.logs import entries
from tests.support.nodes import S1_TO_S3, S1_TO_S5, append_request, scripted_cluster, server, voters


def ids_of(configuration):
    return [server.id for server in configuration.servers]


def minimal_quorums(configuration):
    """Return every minimal set of voters that can elect a leader."""
    names = [voter.id for voter in configuration.voters]
    for size in range(1, len(names) + 1):
        found = [set(group) for group in combinations(names, size) if is_elected(configuration, group)]
        if found:
            return found
    raise AssertionError("no set of voters is a quorum")


def configuration_of_size(count):
    """Return a configuration with ``count`` voters and one non-voter."""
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


# Figures 4.2 and 4.3: quorums


def test_figure_4_2_adding_two_servers_at_once_allows_disjoint_quorums():
    """Also shows that the overlap check in the next test can fail."""
    old, new = minimal_quorums(S1_TO_S3), minimal_quorums(S1_TO_S5)

    assert any(not one & other for one in old for other in new)


@pytest.mark.parametrize("count", range(2, 7))
@pytest.mark.parametrize("change", ALL_CHANGES, ids=str)
def test_figure_4_3_quorums_before_and_after_a_single_change_overlap(count, change):
    old = configuration_of_size(count)

    new = next_configuration(old, 1, change)

    assert all(one & other for one in minimal_quorums(old) for other in minimal_quorums(new))


def test_all_voters_can_be_replaced_one_at_a_time_without_shrinking_the_cluster():
    members, changes = S1_TO_S3, []
    for old, new in [("s1", "s4"), ("s2", "s5"), ("s3", "s6")]:
        changes.append(MembershipChange(Change.ADD_VOTER, new, new))
        changes.append(MembershipChange(Change.REMOVE_SERVER, old))

    for change in changes:
        after = next_configuration(members, 1, change)
        assert all(one & other for one in minimal_quorums(members) for other in minimal_quorums(after))
        assert len(after.voters) >= 3
        members = after

    assert ids_of(members) == ["s4", "s5", "s6"]


# Figure 4.1: leader behavior


def test_figure_4_1_follower_rejects_membership_changes():
    with scripted_cluster() as s:
        s.s2.sends(append_request(2, leader="s2"))

        for future in (s.raft.add_voter("s4", "s4"), s.raft.remove_server("s3")):
            with pytest.raises(NotLeaderError) as rejected:
                future.result(WAIT_TIMEOUT)
            assert rejected.value.leader_id == "s2"


def test_membership_change_resolves_once_committed():
    with scripted_cluster() as s:
        s.become_leader()
        s.raft.barrier().result(WAIT_TIMEOUT)
        s.s2.holds_appends = s.s3.holds_appends = True

        future = s.raft.add_nonvoter("s4", s.join("s4"))
        eventually(lambda: s.s2.held and s.s3.held, "the entry is in flight")
        assert not future.done()
        s.s3.let_go()

        assert future.result(WAIT_TIMEOUT) is None
        assert future.index == s.raft.get_configuration().index


def test_leader_uses_new_configuration_as_soon_as_it_is_appended():
    four = voters("s1", "s2", "s3", "s4")
    steps = SteppedLeader(four)
    steps.change(Change.REMOVE_SERVER, "s4")
    assert steps.members == ["s1", "s2", "s3"]
    assert steps.commit_index < steps.last

    steps.hold("s2")  # two of three is a quorum; two of four would not be

    assert steps.commit_index == steps.last


def test_addition_is_committed_by_quorum_of_new_configuration():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = SteppedLeader(Configuration((*S1_TO_S3.servers, s4)))
    steps.hold("s4")
    steps.change(Change.ADD_VOTER, "s4")
    assert steps.node.state.configuration.is_voter("s4")

    steps.hold("s2")  # two of three would be a quorum; two of four is not
    assert steps.commit_index < steps.last
    steps.hold("s4")

    assert steps.commit_index == steps.last


def test_nonvoters_do_not_count_toward_quorum():
    nonvoters = [Server(id, id, Suffrage.NONVOTER) for id in ("s4", "s5")]
    steps = SteppedLeader(Configuration((*S1_TO_S3.servers, *nonvoters)))
    steps.apply(b"a")

    steps.hold("s4")
    steps.hold("s5")

    assert steps.commit_index < steps.last


def test_change_waits_until_previous_change_is_committed():
    steps = SteppedLeader()
    steps.change(Change.ADD_NONVOTER, "s8")
    steps.change(Change.ADD_NONVOTER, "s9")
    first = steps.last
    assert steps.members == ["s1", "s2", "s3", "s8"]

    steps.hold("s2")

    assert steps.members == ["s1", "s2", "s3", "s8", "s9"]
    assert (steps.commit_index, steps.last) == (first, first + 1)


def test_change_that_times_out_in_the_queue_has_no_effect():
    steps = SteppedLeader()
    steps.change(Change.ADD_NONVOTER, "s8")
    second = steps.change(Change.ADD_NONVOTER, "s9", timeout=1)

    steps.pass_time(2)
    steps.commit()

    assert isinstance(steps.error_of(second), EnqueueTimeoutError)
    assert steps.members == ["s1", "s2", "s3", "s8"]


def test_new_leader_defers_changes_until_it_commits_an_entry_of_its_term():
    """Otherwise two leaders could commit competing changes with disjoint quorums.

    Source: D. Ongaro, "bug in single-server membership changes", raft-dev, 2015, which corrects §4.1.
    """
    steps = SteppedLeader(is_new=True)
    steps.change(Change.ADD_NONVOTER, "s9")
    assert steps.members == ["s1", "s2", "s3"]
    no_op = steps.last

    steps.hold("s2")

    assert "s9" in steps.members
    assert (steps.commit_index, steps.last) == (no_op, no_op + 1)


def test_competing_changes_to_four_voters_allow_disjoint_quorums():
    """The smallest case of the 2015 bug that the previous test guards against."""
    four = voters("s1", "s2", "s3", "s4")
    of_s1 = next_configuration(four, 1, MembershipChange(Change.ADD_VOTER, "s5", "s5"))
    of_s2 = next_configuration(four, 1, MembershipChange(Change.REMOVE_SERVER, "s1"))

    assert any(not one & other for one in minimal_quorums(of_s1) for other in minimal_quorums(of_s2))


# Follower behavior


def configuration_entry(index, term, configuration):
    return Log(index, term, LogType.CONFIGURATION, encode_configuration(configuration))


def test_follower_uses_latest_configuration_even_if_uncommitted():
    node = server("1", term=2)
    two = voters("s1", "s2")

    on_append_entries(node, append_request(2, prev=(1, 1), logs=[configuration_entry(2, 2, two)], commit=0))

    assert node.state.configuration == two
    assert node.state.configurations.committed == S1_TO_S3


def test_follower_reverts_configuration_when_its_entry_is_overwritten():
    node = server("1", term=2)
    change = [configuration_entry(2, 2, S1_TO_S5)]
    on_append_entries(node, append_request(2, prev=(1, 1), logs=change, leader="s2"))

    on_append_entries(node, append_request(3, prev=(1, 1), logs=entries("3", first=2), leader="s3"))

    assert node.state.configuration == S1_TO_S3
