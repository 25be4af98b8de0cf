"""Dissertation §4.2.1, figures 4.4 and 4.5: a new server catches up before it counts."""

from __future__ import annotations

import pytest

from pyraft import Configuration, EnqueueTimeoutError, Suffrage
from pyraft.configuration import Server
from pyraft.core.rules.membership import Change
from tests.support.leader_steps import Steps


@pytest.fixture
def steps():
    return Steps()


def a_round_passes(steps, seconds):
    """s4 gets, in ``seconds``, what there was when the round began; s2 and s3 take a command meanwhile."""
    target = steps.last
    steps.apply(b"meanwhile")
    steps.commit()
    steps.pass_time(seconds)
    steps.hold("s4", target)


def test_figure_4_4_a_new_server_with_an_empty_log_keeps_nobody_waiting(steps):
    steps.change(Change.ADD_VOTER, "s4")
    steps.apply(b"a")

    steps.hold("s2")  # s3 is away, and s4 has nothing yet

    assert steps.commit_index == steps.last
    assert steps.members == ["s1", "s2", "s3"]


def test_figure_4_4_servers_that_are_added_one_right_after_the_other_keep_nobody_waiting_either(steps):
    new = ["s4", "s5", "s6"]
    for id in new:
        steps.change(Change.ADD_VOTER, id)

    for count, id in enumerate(new):
        steps.apply(b"a")
        steps.hold("s2")
        for other in new[:count]:
            steps.hold(other)
        assert steps.commit_index == steps.last
        assert steps.members == ["s1", "s2", "s3", *new[:count]]
        assert all(
            steps.leader._peers.session_of(later) is None for later in new[count + 1 :]
        )  # one at a time
        steps.hold(id)
        assert id in steps.members
        for other in new[:count]:
            steps.hold(other)
        steps.hold("s2")  # commits the addition

    assert steps.members == ["s1", "s2", "s3", *new]


def test_what_it_acknowledges_while_it_catches_up_commits_nothing(steps):
    committed = steps.commit_index
    steps.apply(b"a", b"b")
    steps.change(Change.ADD_VOTER, "s4")

    steps.hold("s4", steps.last - 1)
    assert steps.commit_index == committed
    steps.hold("s2", steps.last - 1)

    assert steps.commit_index == steps.last - 1


def test_it_is_replicated_to_from_the_moment_that_it_is_asked_for(steps):
    steps.change(Change.ADD_VOTER, "s4")

    assert "repl-s4" in steps.spawned
    assert steps.leader._peers.session_of("s4").peer == Server("s4", "s4", Suffrage.NONVOTER)


def test_a_round_that_is_shorter_than_an_election_timeout_is_good_enough(steps):
    steps.change(Change.ADD_VOTER, "s4")

    a_round_passes(steps, steps.node.config.election_timeout * 0.9)

    assert steps.node.state.configuration.is_voter("s4")
    assert (
        steps.leader._peers.session_of("s4").match_index < steps.last - 1
    )  # the rest takes no longer than that


def test_figure_4_5_each_round_is_for_what_came_in_during_the_one_before(steps):
    election_timeout = steps.node.config.election_timeout
    steps.apply(*[b"%d" % n for n in range(100)])
    steps.commit()
    steps.change(Change.ADD_VOTER, "s4")

    for seconds in (8 * election_timeout, 3 * election_timeout, 1.1 * election_timeout):
        a_round_passes(steps, seconds)
        assert "s4" not in steps.members
    a_round_passes(steps, 0.4 * election_timeout)

    assert steps.node.state.configuration.is_voter("s4")


def test_a_round_ends_with_what_was_there_when_it_began_and_not_before(steps):
    steps.apply(b"a", b"b", b"c")
    steps.commit()
    steps.change(Change.ADD_VOTER, "s4")

    steps.hold("s4", steps.last - 1)
    assert "s4" not in steps.members
    steps.hold("s4", steps.last)

    assert "s4" in steps.members


def test_a_server_that_is_too_slow_in_every_round_is_refused(steps):
    rounds = steps.node.config.catch_up_rounds
    future = steps.change(Change.ADD_VOTER, "s4")

    for _ in range(rounds - 1):
        a_round_passes(steps, 2 * steps.node.config.election_timeout)
    assert not future.done() and steps.leader._peers.session_of("s4") is not None
    a_round_passes(steps, 2 * steps.node.config.election_timeout)

    error = steps.error_of(future)
    assert isinstance(error, EnqueueTimeoutError)
    assert f"it is still too far behind after {rounds} rounds" in str(error)
    assert steps.members == ["s1", "s2", "s3"]
    assert steps.leader._peers.session_of("s4") is None  # nothing is sent to it any more


def test_a_server_that_cannot_be_reached_does_not_keep_other_changes_waiting_for_ever(steps):
    away = steps.change(Change.ADD_VOTER, "s4")
    waiting = steps.change(Change.ADD_NONVOTER, "s9")

    for timeouts in range(1, 12):  # the leader's loop looks once in an election timeout
        steps.node.runtime.at += steps.node.config.election_timeout
        for id in ("s2", "s3"):
            steps.leader._peers.session_of(id).contact = steps.node.runtime.now()
        steps.leader._on_timer()
        assert away.done() is (timeouts > 10)

    assert "it is unreachable" in str(steps.error_of(away))
    assert not waiting.done() and steps.members == ["s1", "s2", "s3", "s9"]


def test_a_member_without_a_vote_has_to_catch_up_as_well_before_it_gets_one():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = Steps(Configuration((Server("s1", "s1"), Server("s2", "s2"), Server("s3", "s3"), s4)))
    steps.change(Change.ADD_VOTER, "s4")
    assert not steps.node.state.configuration.is_voter("s4")

    steps.hold("s4")

    assert steps.node.state.configuration.is_voter("s4")


def test_a_server_without_a_vote_need_not_catch_up_to_become_a_member(steps):
    steps.change(Change.ADD_NONVOTER, "s4")

    assert steps.members == ["s1", "s2", "s3", "s4"]
