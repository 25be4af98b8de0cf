"""Dissertation §4.2.1, figures 4.4 and 4.5: a new server catches up before it counts toward the quorum."""

import pytest

from pyraft import Configuration, EnqueueTimeoutError, Suffrage
from pyraft.configuration import Server
from pyraft.core.rules.membership import Change
from tests.support.leader_steps import SteppedLeader


@pytest.fixture
def steps():
    return SteppedLeader()


def run_round(steps, seconds):
    """Let s4 complete one catch-up round in ``seconds`` while s2 and s3 commit another command."""
    target = steps.last
    steps.apply(b"meanwhile")
    steps.commit()
    steps.pass_time(seconds)
    steps.hold("s4", target)


def test_figure_4_4_new_server_with_empty_log_does_not_block_commits(steps):
    steps.change(Change.ADD_VOTER, "s4")
    steps.apply(b"a")

    steps.hold("s2")  # s3 is down, and the log of s4 is still empty

    assert steps.commit_index == steps.last
    assert steps.members == ["s1", "s2", "s3"]


def test_figure_4_4_servers_added_in_quick_succession_do_not_block_commits(steps):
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
            steps.leader._peers.replication(later) is None for later in new[count + 1 :]
        )  # servers catch up one at a time
        steps.hold(id)
        assert id in steps.members
        for other in new[:count]:
            steps.hold(other)
        steps.hold("s2")  # commits the addition

    assert steps.members == ["s1", "s2", "s3", *new]


def test_acknowledgments_during_catch_up_do_not_count_toward_commit(steps):
    committed = steps.commit_index
    steps.apply(b"a", b"b")
    steps.change(Change.ADD_VOTER, "s4")

    steps.hold("s4", steps.last - 1)
    assert steps.commit_index == committed
    steps.hold("s2", steps.last - 1)

    assert steps.commit_index == steps.last - 1


def test_replication_to_new_server_starts_when_the_change_is_requested(steps):
    steps.change(Change.ADD_VOTER, "s4")

    assert "repl-s4" in steps.spawned
    assert steps.leader._peers.replication("s4").peer == Server("s4", "s4", Suffrage.NONVOTER)


def test_round_shorter_than_election_timeout_completes_catch_up(steps):
    steps.change(Change.ADD_VOTER, "s4")

    run_round(steps, steps.node.config.election_timeout * 0.9)

    assert steps.node.state.configuration.is_voter("s4")
    assert (
        steps.leader._peers.replication("s4").match_index < steps.last - 1
    )  # the remaining entries take no longer than this round did


def test_figure_4_5_each_round_covers_entries_appended_during_the_previous_one(steps):
    election_timeout = steps.node.config.election_timeout
    steps.apply(*[b"%d" % n for n in range(100)])
    steps.commit()
    steps.change(Change.ADD_VOTER, "s4")

    for seconds in (8 * election_timeout, 3 * election_timeout, 1.1 * election_timeout):
        run_round(steps, seconds)
        assert "s4" not in steps.members
    run_round(steps, 0.4 * election_timeout)

    assert steps.node.state.configuration.is_voter("s4")


def test_round_ends_at_the_last_index_recorded_at_its_start(steps):
    steps.apply(b"a", b"b", b"c")
    steps.commit()
    steps.change(Change.ADD_VOTER, "s4")

    steps.hold("s4", steps.last - 1)
    assert "s4" not in steps.members
    steps.hold("s4", steps.last)

    assert "s4" in steps.members


def test_server_that_is_too_slow_in_every_round_is_rejected(steps):
    rounds = steps.node.config.catch_up_rounds
    future = steps.change(Change.ADD_VOTER, "s4")

    for _ in range(rounds - 1):
        run_round(steps, 2 * steps.node.config.election_timeout)
    assert not future.done() and steps.leader._peers.replication("s4") is not None
    run_round(steps, 2 * steps.node.config.election_timeout)

    error = steps.error_of(future)
    assert isinstance(error, EnqueueTimeoutError)
    assert f"it is still too far behind after {rounds} rounds" in str(error)
    assert steps.members == ["s1", "s2", "s3"]
    assert steps.leader._peers.replication("s4") is None  # replication to s4 has stopped


def test_unreachable_new_server_does_not_block_other_changes_forever(steps):
    unreachable = steps.change(Change.ADD_VOTER, "s4")
    waiting = steps.change(Change.ADD_NONVOTER, "s9")

    for timeouts in range(1, 12):  # the leader checks once per election timeout
        steps.node.runtime.at += steps.node.config.election_timeout
        for id in ("s2", "s3"):
            steps.leader._peers.replication(id).contact = steps.node.runtime.now()
        steps.leader._on_timer()
        assert unreachable.done() is (timeouts > 10)

    assert "it is unreachable" in str(steps.error_of(unreachable))
    assert not waiting.done() and steps.members == ["s1", "s2", "s3", "s9"]


def test_nonvoter_catches_up_before_promotion():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = SteppedLeader(Configuration((Server("s1", "s1"), Server("s2", "s2"), Server("s3", "s3"), s4)))
    steps.change(Change.ADD_VOTER, "s4")
    assert not steps.node.state.configuration.is_voter("s4")

    steps.hold("s4")

    assert steps.node.state.configuration.is_voter("s4")


def test_nonvoter_is_added_without_catching_up(steps):
    steps.change(Change.ADD_NONVOTER, "s4")

    assert steps.members == ["s1", "s2", "s3", "s4"]
