"""Dissertation §3.10: leadership transfer loses no entries and times out if the target does not take over."""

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
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.leader_steps import SteppedLeader
from tests.support.nodes import S1_TO_S3, append_request, scripted_cluster, server, vote_request


@pytest.fixture
def steps():
    return SteppedLeader()


def sent_timeout_now(steps, target):
    """Return whether the leader has started sending TimeoutNow to ``target``."""
    return f"transfer-{target}" in steps.spawned


# Step 1: the leader stops accepting commands


def test_leader_rejects_commands_during_transfer_without_appending_them(steps):
    steps.transfer("s2")
    end = steps.last

    future = steps.apply(b"a")[0]

    error = steps.error_of(future)
    assert isinstance(error, LeadershipTransferInProgressError) and isinstance(error, NotAppliedError)
    assert steps.last == end


def test_commands_accepted_before_transfer_are_still_committed(steps):
    future = steps.apply(b"a")[0]
    steps.transfer("s2")
    assert not sent_timeout_now(steps, "s2")

    steps.hold("s3")

    assert steps.commit_index == steps.last
    assert not future.done()  # still waiting for the state machine
    assert not sent_timeout_now(steps, "s2")


# Step 2: the leader brings the target's log up to date


def test_timeout_now_is_sent_only_once_target_has_caught_up(steps):
    steps.apply(b"a", b"b")
    steps.transfer("s2")

    steps.hold("s2", steps.last - 1)
    assert not sent_timeout_now(steps, "s2")
    steps.hold("s2", steps.last)

    assert sent_timeout_now(steps, "s2")


def test_up_to_date_target_gets_timeout_now_immediately(steps):
    steps.transfer("s3")

    assert sent_timeout_now(steps, "s3")
    assert not sent_timeout_now(steps, "s2")


def test_default_target_is_the_most_up_to_date_voter():
    s4 = Server("s4", "s4", Suffrage.NONVOTER)
    steps = SteppedLeader(Configuration((*S1_TO_S3.servers, s4)))
    steps.apply(b"a", b"b")
    steps.hold("s4")
    steps.hold("s3", steps.last - 1)

    steps.transfer()

    assert steps.leader._transfers._target.id == "s3"


# Step 3: the target starts an election immediately


def test_target_campaigns_immediately_with_transfer_flag_and_no_pre_vote():
    never = 10 * WAIT_TIMEOUT  # no election timeout can fire during this test
    with scripted_cluster(heartbeat_timeout=never, election_timeout=never, leader_lease_timeout=never) as s:
        s.s2.sends(append_request(2, leader="s2"))
        s.s2.votes = s.s3.votes = False

        s.s2.sends(TimeoutNowRequest(RpcHeader("s2", "s2"), 2))

        eventually(lambda: s.s3.received(RequestVoteRequest), "s1 requests votes")
        assert s.s3.received(RequestVoteRequest)[0].leadership_transfer
        assert s.s3.received(RequestVoteRequest)[0].term == 3
        assert not s.s3.received(RequestPreVoteRequest)


def test_follower_with_live_leader_votes_for_transfer_target():
    """Without this exception, the leader stickiness check of §4.2.3 would reject the vote request."""
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert not on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2")).granted
    assert on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2", transfer=True)).granted


def test_transfer_target_with_stale_log_gets_no_vote():
    node = server("12", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert not on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2", transfer=True)).granted


def test_old_leader_votes_for_target_and_steps_down():
    with scripted_cluster() as s:
        s.become_leader()
        term = s.raft.term
        future = s.raft.leadership_transfer("s2")
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 receives TimeoutNow")

        response = s.s2.sends(
            vote_request(term + 1, last=(s.raft.last_index, term), candidate="s2", transfer=True)
        )

        assert response.granted
        eventually(lambda: s.raft.state is RaftState.FOLLOWER, "the server is a follower")
        assert not future.done()  # there is no new leader yet
        s.s2.sends(append_request(term + 1, leader="s2"))
        assert future.result(WAIT_TIMEOUT) is None


def test_transfer_fails_if_another_server_becomes_leader():
    with scripted_cluster() as s:
        s.become_leader()
        term = s.raft.term
        future = s.raft.leadership_transfer("s2")
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 receives TimeoutNow")

        s.s3.sends(append_request(term + 1, leader="s3"))

        with pytest.raises(TransferFailedError):
            future.result(WAIT_TIMEOUT)


# Failed transfers


@pytest.mark.parametrize(
    "holds_all", [True, False], ids=["target does not campaign", "target does not catch up"]
)
def test_leader_accepts_commands_again_after_transfer_times_out(steps, holds_all):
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


def test_transfer_fails_if_leadership_is_lost_before_timeout_now_is_sent():
    with scripted_cluster() as s:
        s.become_leader()
        term = s.raft.term
        s.s2.holds_appends = True
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        future = s.raft.leadership_transfer("s2")
        assert isinstance(s.raft.apply(b"b").exception(WAIT_TIMEOUT), LeadershipTransferInProgressError)

        s.s3.sends(append_request(term + 1, leader="s3"))

        with pytest.raises(TransferFailedError):
            future.result(WAIT_TIMEOUT)
        assert not s.s2.received(TimeoutNowRequest)


def test_command_rejected_during_transfer_is_never_replicated():
    with scripted_cluster() as s:
        s.become_leader()
        s.s2.holds_appends = True
        s.raft.apply(b"a").result(WAIT_TIMEOUT)
        s.raft.leadership_transfer("s2")
        assert isinstance(s.raft.apply(b"refused").exception(WAIT_TIMEOUT), LeadershipTransferInProgressError)
        s.s2.let_go()
        eventually(lambda: s.s2.received(TimeoutNowRequest), "s2 receives TimeoutNow")

        sent = [log.data for peer in (s.s2, s.s3) for log in peer.received_entries()]
        assert b"a" in sent and b"refused" not in sent
