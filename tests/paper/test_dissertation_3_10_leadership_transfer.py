"""Dissertation §3.10: a leader hands over, in an orderly way and without losing anything."""

from __future__ import annotations

import pytest

from pyraft import (
    Configuration,
    LeadershipTransferInProgressError,
    NotAppliedError,
    RaftState,
    Suffrage,
    TransferFailedError,
)
from pyraft.configuration import Server
from pyraft.core.rpc_handlers import on_append_entries, on_request_vote
from pyraft.messages import (
    RequestPreVoteRequest,
    RequestVoteRequest,
    RpcHeader,
    TimeoutNowRequest,
)
from tests.support.leader_steps import Steps
from tests.support.nodes import PATIENCE, S1_TO_S3, append_request, eventually, server, stage, vote_request


@pytest.fixture
def steps():
    return Steps()


def is_told(steps, target):
    """Whether TimeoutNow is on its way to ``target``."""
    return f"transfer-{target}" in steps.spawned


# -- step 1: no new commands -------------------------------------------------------------------------


def test_while_it_hands_over_a_leader_takes_no_commands_and_puts_none_into_its_log(steps):
    steps.transfer("s2")
    end = steps.last

    future = steps.apply(b"a")[0]

    error = steps.error_of(future)
    assert isinstance(error, LeadershipTransferInProgressError) and isinstance(error, NotAppliedError)
    assert steps.last == end


def test_what_it_had_taken_before_is_committed_all_the_same(steps):
    future = steps.apply(b"a")[0]
    steps.transfer("s2")
    assert not is_told(steps, "s2")

    steps.hold("s3")

    assert steps.commit_index == steps.last
    assert not future.done()  # it goes its way through the state machine
    assert not is_told(steps, "s2")


# -- step 2: the target gets the whole log -------------------------------------------------------------


def test_the_target_is_told_once_it_holds_the_whole_log_and_not_before(steps):
    steps.apply(b"a", b"b")
    steps.transfer("s2")

    steps.hold("s2", steps.last - 1)
    assert not is_told(steps, "s2")
    steps.hold("s2", steps.last)

    assert is_told(steps, "s2")


def test_a_target_that_holds_everything_is_told_at_once(steps):
    steps.transfer("s3")

    assert is_told(steps, "s3")
    assert not is_told(steps, "s2")


def test_a_target_that_nobody_named_is_the_voter_whose_log_goes_furthest():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = Steps(Configuration((*S1_TO_S3.servers, s4)))
    steps.apply(b"a", b"b")
    steps.hold("s4")
    steps.hold("s3", steps.last - 1)

    steps.transfer()

    assert steps.leader._transfers._target.id == "s3"


# -- step 3: the target stands at once -------------------------------------------------------------------


def test_the_target_stands_without_waiting_and_without_a_pre_vote_and_says_why():
    never = 10 * PATIENCE  # whoever waits for a timeout misses the end of this test
    with stage(heartbeat_timeout=never, election_timeout=never, leader_lease_timeout=never) as s:
        s.s2.sends(append_request(2, leader="s2"))
        s.s2.votes = s.s3.votes = False

        s.s2.sends(TimeoutNowRequest(RpcHeader("s2", "s2"), 2))

        eventually(lambda: s.s3.received(RequestVoteRequest), "it asks for votes")
        assert s.s3.received(RequestVoteRequest)[0].leadership_transfer
        assert s.s3.received(RequestVoteRequest)[0].term == 3
        assert not s.s3.received(RequestPreVoteRequest)


def test_those_who_hear_from_a_leader_vote_for_whom_it_chose():
    """Otherwise the check of §4.2.3, which protects a working leader, would refuse the election."""
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert not on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2")).granted
    assert on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2", transfer=True)).granted


def test_a_target_whose_log_is_behind_is_not_elected_whoever_chose_it():
    node = server("12", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert not on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2", transfer=True)).granted


def test_the_old_leader_votes_too_and_steps_down():
    with stage() as s:
        s.make_it_lead()
        term = s.raft.term
        future = s.raft.leadership_transfer("s2")
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 is told")

        answer = s.s2.sends(
            vote_request(term + 1, last=(s.raft.last_index, term), candidate="s2", transfer=True)
        )

        assert answer.granted
        eventually(lambda: s.raft.state is RaftState.FOLLOWER, "it follows")
        assert not future.done()  # nobody leads yet
        s.s2.sends(append_request(term + 1, leader="s2"))
        assert future.result(PATIENCE) is None


def test_a_transfer_has_failed_when_another_one_leads_instead():
    with stage() as s:
        s.make_it_lead()
        term = s.raft.term
        future = s.raft.leadership_transfer("s2")
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 is told")

        s.s3.sends(append_request(term + 1, leader="s3"))

        with pytest.raises(TransferFailedError):
            future.result(PATIENCE)


# -- and if it does not work -------------------------------------------------------------------------------


@pytest.mark.parametrize("holds_all", [True, False], ids=["it does not stand", "it does not catch up"])
def test_after_an_election_timeout_the_leader_takes_commands_again(steps, holds_all):
    if not holds_all:
        steps.apply(b"before")
        steps.hold("s3")
    transfer = steps.transfer("s2")

    steps.pass_time(steps.node.config.election_timeout * 0.9)
    assert not transfer.done()
    assert steps.apply(b"too early")[0].done()
    steps.pass_time(steps.node.config.election_timeout * 0.2)

    end = steps.last
    steps.apply(b"a")
    assert steps.last == end + 1
    assert isinstance(steps.error_of(transfer), TransferFailedError)


def test_leadership_that_is_lost_before_the_target_was_told_is_no_transfer():
    with stage() as s:
        s.make_it_lead()
        term = s.raft.term
        s.s2.holds_appends = True
        s.raft.apply(b"a").result(PATIENCE)
        future = s.raft.leadership_transfer("s2")
        assert isinstance(s.raft.apply(b"b").exception(PATIENCE), LeadershipTransferInProgressError)

        s.s3.sends(append_request(term + 1, leader="s3"))

        with pytest.raises(TransferFailedError):
            future.result(PATIENCE)
        assert not s.s2.received(TimeoutNowRequest)


def test_what_was_refused_while_it_handed_over_is_nowhere():
    with stage() as s:
        s.make_it_lead()
        s.s2.holds_appends = True
        s.raft.apply(b"a").result(PATIENCE)
        s.raft.leadership_transfer("s2")
        assert isinstance(s.raft.apply(b"refused").exception(PATIENCE), LeadershipTransferInProgressError)
        s.s2.let_go()
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 is told")

        sent = [log.data for peer in (s.s2, s.s3) for log in peer.received_entries()]
        assert b"a" in sent and b"refused" not in sent
