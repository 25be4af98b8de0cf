"""Tests for a server that starts with an empty disk: discovery, initial hard state and catch-up."""

from dataclasses import replace

import pytest

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.rules.bootstrap import (
    UNKNOWN_TARGET,
    PeerInfo,
    bounded_by_leader,
    is_caught_up,
    state_after_discovery,
    state_after_rejection,
    voters_to_query,
    waits_for_target_index,
)
from pyraft.core.rules.election import (
    CatchUpTarget,
    HardState,
    LogPosition,
    decide_vote,
    grants_vote,
    would_vote,
)

SIZES = range(1, 8)


def members(*ids, at=""):
    return Configuration.of_voters({id: f"{id}{at}" for id in ids})


@pytest.mark.parametrize("n", SIZES)
def test_discovery_contacts_every_other_voter(n):
    others = {f"s{number}" for number in range(1, n)}

    assert voters_to_query("s0", members("s0", *others), []).keys() == others


def test_discovery_includes_voters_reported_by_peers():
    listed = members("s1", "s2", "s3")
    reported = PeerInfo(4, 90, members("s1", "s2", "s3", "s4"))

    assert voters_to_query("s1", listed, [PeerInfo(4, 80, listed), reported]).keys() == {"s2", "s3", "s4"}


def test_voter_with_changed_address_is_probed_at_both_addresses():
    reported = PeerInfo(4, 90, members("s1", "s2", at="-new"))

    assert voters_to_query("s1", members("s1", "s2"), [reported]) == {"s2": {"s2", "s2-new"}}


def test_discovery_skips_nonvoters():
    reported = PeerInfo(4, 90, Configuration((Server("s9", "s9", Suffrage.NONVOTER),)))

    assert voters_to_query("s1", members("s1", "s2"), [reported]).keys() == {"s2"}


def test_responses_from_one_member_of_every_quorum_are_not_enough():
    # Leader y has entry 100, which x acknowledged before it was wiped. z, w and v end at 99. They intersect
    # every quorum, yet none of them knows about x's acknowledgment.
    ballot, _ = discover(PeerInfo(5, 99), PeerInfo(5, 99), PeerInfo(5, 99))
    without_y = is_caught_up(ballot.catch_up, LogPosition(5, 99), LogPosition(5, 100))
    ballot, _ = discover(PeerInfo(5, 99), PeerInfo(5, 99), PeerInfo(5, 99), PeerInfo(5, 100))
    with_y = is_caught_up(ballot.catch_up, LogPosition(5, 99), LogPosition(5, 100))

    assert (without_y, with_y) == (True, False)


def discover(*heard, own=HardState()):  # noqa: B008  (a value)
    standings = {f"s{n}": standing for n, standing in enumerate(heard, 2)}
    return state_after_discovery(own, "s1", standings)


def test_cluster_is_new_when_all_peers_are_empty():
    assert discover(PeerInfo(0, 0), PeerInfo(0, 0)) == (HardState(1, "s1"), True)


def test_cluster_is_new_when_peers_have_only_bootstrap_entry():
    assert discover(PeerInfo(1, 1), PeerInfo(0, 0)) == (HardState(1, "s1"), True)


def test_vote_in_highest_reported_term_is_treated_as_already_cast():
    # A candidate campaigned in term 7, possibly with this server's vote, but no entry has been appended yet.
    ballot, is_new = discover(PeerInfo(1, 1), PeerInfo(7, 1))

    assert is_new
    assert ballot == HardState(7, "s1")


def test_catch_up_target_is_set_when_peer_is_past_bootstrap_entry():
    ballot, is_new = discover(PeerInfo(3, 40), PeerInfo(4, 12))

    assert not is_new
    assert ballot == HardState(4, "s1", CatchUpTarget(term=4, index=40))


def test_term_of_peer_with_unknown_last_index_shows_past_elections():
    assert discover(PeerInfo(1, None), PeerInfo(0, None)) == (HardState(1, "s1"), True)
    assert discover(PeerInfo(3, None), PeerInfo(3, 9)) == (
        HardState(3, "s1", CatchUpTarget(3, UNKNOWN_TARGET)),
        False,
    )


def test_single_server_bootstraps_immediately():
    assert discover() == (HardState(1, "s1"), True)


def test_discovery_never_lowers_the_term():
    ballot, _ = discover(PeerInfo(3, 9), own=HardState(8))

    assert ballot.term == 8


@pytest.mark.parametrize(
    ("held", "caught_up"),
    [
        (LogPosition(4, 39), False),
        (LogPosition(4, 40), True),
        (LogPosition(4, 41), True),
        (LogPosition(5, 12), True),
        (LogPosition(3, 12), False),
        (LogPosition(3, 40), False),
    ],
    ids=[
        "one short of the target",
        "at the target",
        "past it",
        "an entry of a later term",
        "an entry of an older term",
        "an entry of an older term at the target: another may have been acknowledged there",
    ],
)
def test_catch_up_depends_on_term_and_index_of_committed_entry(held, caught_up):
    assert is_caught_up(CatchUpTarget(4, 40), committed=held, last=LogPosition(9, 99)) is caught_up


@pytest.mark.parametrize(
    ("last", "caught_up"),
    [(LogPosition(3, 29), False), (LogPosition(3, 30), True), (LogPosition(4, 7), True)],
    ids=["one short of the target", "there", "in a later term"],
)
def test_joining_server_may_campaign_once_its_own_log_would_get_its_vote(last, caught_up):
    newborn = CatchUpTarget(4, 40, LogPosition(3, 30))

    assert newborn.may_vote_for(last) is caught_up
    assert is_caught_up(newborn, committed=LogPosition(1, 1), last=last) is caught_up


@pytest.mark.parametrize(
    ("ballot", "committed", "waits"),
    [
        pytest.param(
            HardState(4, "s1", CatchUpTarget(4, 40)),
            LogPosition(4, 12),
            True,
            id="committed in the target term",
        ),
        pytest.param(
            HardState(4, "s1", CatchUpTarget(4, 40)),
            LogPosition(3, 11),
            False,
            id="not committed in the target term",
        ),
        pytest.param(
            HardState(5, None, CatchUpTarget(4, 40)), LogPosition(4, 12), False, id="a later term has begun"
        ),
        pytest.param(
            HardState(4, "s1", CatchUpTarget(4, UNKNOWN_TARGET)),
            LogPosition(4, 12),
            False,
            id="unknown target from a Go peer",
        ),
        pytest.param(
            HardState(4, None, CatchUpTarget(4, 40, LogPosition(4, 40))),
            LogPosition(4, 12),
            False,
            id="joining server",
        ),
        pytest.param(HardState(4), LogPosition(4, 12), False, id="already caught up"),
    ],
)
def test_target_is_refreshed_only_after_commit_in_the_target_term(ballot, committed, waits):
    assert waits_for_target_index(ballot, committed) is waits


@pytest.mark.parametrize(
    ("leader", "target"),
    [
        pytest.param(PeerInfo(4, 12), 12, id="leader at the local commit index"),
        pytest.param(PeerInfo(4, 13), 13, id="one more"),
        pytest.param(PeerInfo(4, 90), 40, id="more than could have been acknowledged"),
        pytest.param(PeerInfo(4, 11), 40, id="less than is committed"),
        pytest.param(PeerInfo(0, 0), 40, id="leader was wiped"),
        pytest.param(PeerInfo(5, 12), 40, id="log may have been truncated in a later term"),
        pytest.param(PeerInfo(3, 20), 40, id="response from an earlier term"),
        pytest.param(PeerInfo(4, None), 40, id="unknown last index"),
    ],
)
def test_catch_up_target_is_bounded_by_leaders_last_index(leader, target):
    assert bounded_by_leader(CatchUpTarget(4, 40), LogPosition(4, 12), leader) == CatchUpTarget(4, target)


NEW = HardState(3, "s2")


@pytest.mark.parametrize(
    ("leader", "commit", "prev", "expected"),
    [
        (3, 0, LogPosition(1, 1), None),
        (3, 40, LogPosition(3, 60), CatchUpTarget(3, 40, LogPosition(3, 40))),
        (3, 40, LogPosition(2, 60), CatchUpTarget(3, 40, LogPosition(2, 60))),
        (3, 0, LogPosition(2, 60), CatchUpTarget(3, 0, LogPosition(2, 60))),
    ],
    ids=[
        "a new cluster",
        "a leader that has committed in its term",
        "a newly elected leader",
        "a leader without a commit index",
    ],
)
def test_pristine_server_targets_leaders_commit_index(leader, commit, prev, expected):
    ballot = state_after_rejection(NEW, True, leader, commit, prev)

    assert ballot == replace(NEW, catch_up=expected)


def test_later_rejection_never_lowers_catch_up_target():
    once = state_after_rejection(NEW, True, 3, 40, LogPosition(3, 60))

    assert state_after_rejection(once, False, 4, 30, LogPosition(3, 50)).catch_up == CatchUpTarget(
        4, 40, LogPosition(3, 50)
    )
    assert state_after_rejection(once, False, 3, 20, LogPosition(2, 20)) == once


def test_rejection_does_not_change_target_of_lagging_or_wiped_server():
    wiped = HardState(3, "s2", CatchUpTarget(3, 9))

    assert state_after_rejection(NEW, False, 5, 40, LogPosition(4, 60)) == NEW
    assert state_after_rejection(wiped, True, 5, 40, LogPosition(4, 60)) == wiped


def test_joining_server_votes_only_for_candidates_that_reach_its_target():
    ballot = HardState(4, None, CatchUpTarget(3, 40, LogPosition(2, 60)))
    empty_configuration = Configuration()

    for last, granted in ((LogPosition(2, 59), False), (LogPosition(2, 60), True), (LogPosition(3, 1), True)):
        after = decide_vote(ballot, LogPosition(0, 0), empty_configuration, "s3", 4, last)
        assert grants_vote(after, "s3", 4) is granted
        assert would_vote(ballot, LogPosition(0, 0), empty_configuration, "s3", 5, last) is granted
