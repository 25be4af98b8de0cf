"""Dissertation §4.2.3: removed or partitioned servers must not disrupt a healthy leader."""

import pytest

from pyraft.configuration import Configuration
from pyraft.core.roles.candidate import Candidate
from pyraft.core.roles.install_snapshot import on_install_snapshot
from pyraft.core.rpc_handlers import on_append_entries, on_request_pre_vote, on_request_vote
from pyraft.core.rules.election import CatchUpTarget, HardState, LogPosition, should_consider_candidate
from pyraft.core.rules.membership import Change
from pyraft.errors import CorruptStoreError, TransportError
from pyraft.messages import AppendEntriesRequest, InstallSnapshotRequest, RpcHeader
from pyraft.transport.base import IncomingRpc
from tests.support.leader_steps import SteppedLeader
from tests.support.logs import entries
from tests.support.nodes import (
    S1_TO_S3,
    append_request,
    pre_vote_request,
    scripted_cluster,
    server,
    vote_request,
    voters,
)


@pytest.mark.parametrize(
    ("leader", "candidate", "transfer", "heard"),
    [
        (None, "s2", False, True),
        ("s3", "s2", False, False),
        ("s2", "s2", False, True),
        ("s3", "s2", True, True),
        (None, "s9", False, False),
        (None, "s9", True, False),
    ],
    ids=[
        "no leader",
        "another server is leader",
        "request from the leader",
        "transfer target",
        "non-member",
        "non-member with transfer flag",
    ],
)
def test_vote_request_eligibility_depends_on_leader_membership_and_transfer(
    leader, candidate, transfer, heard
):
    assert should_consider_candidate(S1_TO_S3, leader, candidate, transfer) is heard


def test_server_without_configuration_considers_any_candidate():
    assert should_consider_candidate(Configuration(), None, "s9", False)


def following_s3():
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))
    return node


def test_candidate_does_not_raise_term_of_follower_with_live_leader():
    node = following_s3()

    answer = on_request_vote(node, vote_request(50, last=(9, 9), candidate="s2"))

    assert (answer.granted, answer.term) == (False, 2)
    assert node.state.hard_state.term == 2


def test_figure_4_6_server_being_removed_does_not_disrupt_followers():
    """s4 no longer receives heartbeats, has an up-to-date log, and campaigns in a later term."""
    node = server("12", term=2, configuration=voters("s1", "s2", "s3", "s4"))
    on_append_entries(node, append_request(2, leader="s3"))

    for term in (3, 4, 5):
        assert not on_request_pre_vote(node, pre_vote_request(term, last=(2, 2), candidate="s4")).granted
        assert not on_request_vote(node, vote_request(term, last=(2, 2), candidate="s4")).granted

    assert (node.state.hard_state.term, node.current_leader()) == (2, "s3")


def test_figure_4_6_server_being_removed_does_not_disrupt_the_leader():
    steps = SteppedLeader(voters("s1", "s2", "s3", "s4"))
    steps.change(Change.REMOVE_SERVER, "s4")
    term, last = steps.node.state.hard_state.term, steps.node.state.log.last

    rpc = RecordedRpc(vote_request(term + 5, last=(last.index + 5, term + 4), candidate="s4"))
    assert steps.leader._on_rpc(rpc) is None

    assert not rpc.answer.granted
    assert steps.node.state.hard_state.term == term


def test_vote_is_granted_once_leader_is_silent_for_the_heartbeat_timeout():
    node = following_s3()
    node.runtime.at += node.config.heartbeat_timeout

    assert on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2")).granted


def test_transfer_target_is_granted_a_vote_immediately():
    node = following_s3()

    assert on_request_vote(node, vote_request(3, last=(1, 1), candidate="s2", transfer=True)).granted


def test_removed_server_gets_no_vote_even_without_a_leader():
    node = server("1", term=2)

    answer = on_request_vote(node, vote_request(50, last=(1, 1), candidate="s9"))

    assert not answer.granted
    assert node.state.hard_state.term == 2


def test_unknown_candidate_with_a_newer_log_is_granted_a_vote():
    """The candidate may be a voter in a configuration that s1 lacks, and the only electable server (§4.1)."""
    node = server("1", term=2)

    assert on_request_pre_vote(node, pre_vote_request(3, last=(2, 1), candidate="s9")).granted
    assert on_request_vote(node, vote_request(3, last=(2, 1), candidate="s9")).granted
    assert node.state.hard_state == HardState(3, "s9")


def test_leader_ignores_higher_term_in_vote_request_from_partitioned_server():
    with scripted_cluster() as s:
        s.become_leader()
        term = s.raft.term

        answer = s.s3.sends(vote_request(term + 40, last=(9, term), candidate="s3"))

        assert not answer.granted
        assert s.raft.leader_id == "s1"
        assert s.raft.term == term


def test_follower_with_live_leader_rejects_foreign_leader():
    node = following_s3()

    for request in (
        append_request(50, leader="s9"),
        append_request(2, (1, 1), entries("2", first=2), leader="s9"),
        append_request(1, leader="s9"),
    ):
        rejection = on_append_entries(node, request)
        assert isinstance(rejection, TransportError) and "two clusters use the address" in str(rejection)

    assert (node.state.hard_state.term, node.current_leader(), node.state.log.last.index) == (2, "s3", 1)


def test_member_with_uncommitted_removal_is_accepted_as_leader():
    node = following_s3()
    node.state.configurations = node.state.configurations.with_appended(voters("s1", "s3"), 2)

    assert on_append_entries(node, append_request(3, leader="s2")).success


def test_snapshot_from_foreign_leader_is_rejected_before_transfer():
    node = following_s3()
    request = InstallSnapshotRequest(RpcHeader("s9", "s9"), 50, 900, 40, S1_TO_S3, 1, 5)

    assert isinstance(on_install_snapshot(node, request, None), TransportError)
    assert (node.state.hard_state.term, node.current_leader()) == (2, "s3")


@pytest.mark.parametrize("header", [RpcHeader("s2", "elsewhere"), RpcHeader("", "s2"), RpcHeader("", "")])
def test_member_is_accepted_as_leader_with_new_address_or_incomplete_header(header):
    node = following_s3()

    assert on_append_entries(node, AppendEntriesRequest(header, 3)).success


def test_unknown_leader_is_accepted_once_current_leader_is_silent():
    """The leader may have been added by entries that s1 lacks (§4.1). A deposed leader soon stops sending."""
    node = following_s3()
    node.runtime.at += node.config.heartbeat_timeout

    assert on_append_entries(node, append_request(3, (1, 1), entries("3", first=2), leader="s9")).success
    assert node.current_leader() == "s9"


def test_non_member_that_conflicts_with_committed_entries_is_rejected_from_then_on():
    node = server("12", term=2)
    on_append_entries(node, append_request(2, (2, 2), commit=2, leader="s3"))
    node.runtime.at += node.config.heartbeat_timeout

    conflict = append_request(50, (1, 1), entries("3", first=2), leader="s9")
    assert isinstance(on_append_entries(node, conflict), TransportError)

    assert (node.state.log.last.index, node.state.log.last.term) == (2, 2)
    assert node.current_leader() is None  # so that this server can grant votes
    assert isinstance(on_append_entries(node, append_request(51, leader="s9")), TransportError)
    assert on_request_vote(node, vote_request(52, last=(2, 2), candidate="s2")).granted


def test_member_that_conflicts_with_committed_entries_stops_the_server():
    node = server("12", term=2)
    on_append_entries(node, append_request(2, (2, 2), commit=2, leader="s3"))

    with pytest.raises(CorruptStoreError, match="Raft forbids this"):
        on_append_entries(node, append_request(3, (1, 1), entries("3", first=2), leader="s2"))


def test_leader_does_not_step_down_for_foreign_leader():
    with scripted_cluster(("s2", "s3")) as s:
        s.become_leader()
        term = s.raft.term
        foreign = append_request(term + 40, leader="s9")

        with pytest.raises(TransportError, match="two clusters use the address"):
            s.s3.sends(foreign)

        assert (s.raft.leader_id, s.raft.term) == ("s1", term)


def test_empty_server_offered_a_snapshot_sets_catch_up_target_in_leaders_term():
    node = server("", configuration=Configuration())
    request = InstallSnapshotRequest(RpcHeader("s3", "s3"), 12, 144, 9, S1_TO_S3, 1, 5)

    assert on_install_snapshot(node, request, None) is None  # the transfer may proceed
    assert node.state.hard_state.catch_up == CatchUpTarget(12, 144, LogPosition(12, 144))


def compacted():
    """Return a server whose snapshot ends at its commit index and whose leader is silent."""
    node = server("1223", term=3)
    on_append_entries(node, append_request(3, (4, 3), commit=4, leader="s3"))
    node.state.log.snapshot = LogPosition(3, 4)
    node.runtime.at += node.config.heartbeat_timeout
    return node


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_foreign_leader_does_not_stop_a_server_that_has_a_snapshot(is_snapshot):
    node = compacted()
    snapshot = InstallSnapshotRequest(RpcHeader("s9", "s9"), 9, 3, 9, S1_TO_S3, 1, 5)

    answer = (
        on_install_snapshot(node, snapshot, None)
        if is_snapshot
        else on_append_entries(node, append_request(9, (3, 9), leader="s9"))
    )

    assert isinstance(answer, TransportError) and "(leader: unknown). Check whether two clusters" in str(
        answer
    )
    assert node.current_leader() is None


def test_candidate_does_not_step_down_for_foreign_leader():
    node = compacted()
    on_append_entries(node, append_request(9, (3, 9), leader="s9"))

    assert node.foreign_leader == ("s9", "s9")
    rpc = RecordedRpc(append_request(20, leader="s9"))
    assert Candidate(node)._on_rpc(rpc) is None
    assert isinstance(rpc.answer, TransportError)


class RecordedRpc(IncomingRpc):
    def __init__(self, request):
        super().__init__(request, lambda answer: setattr(self, "answer", answer))
