"""Dissertation §9.6: a server checks that it could win an election before it increments its term."""

import pytest

from pyraft import RaftState
from pyraft.core.rpc_handlers import on_append_entries, on_request_pre_vote
from pyraft.core.rules.election import CatchUpTarget, HardState, would_vote
from pyraft.errors import TransportError, UnsupportedProtocolError
from pyraft.messages import RequestPreVoteRequest, RequestPreVoteResponse, RequestVoteRequest
from pyraft.transport import InmemTransport
from tests.support.clusters import eventually, shorten_timers
from tests.support.logs import last_position
from tests.support.nodes import (
    S1_TO_S3,
    FailingStore,
    append_request,
    pre_vote_request,
    scripted_cluster,
    server,
)

SHORT_TIMEOUTS = dict(heartbeat_timeout=0.02, election_timeout=0.02, leader_lease_timeout=0.02)


@pytest.mark.parametrize(
    ("ballot", "own", "term", "candidate", "yes"),
    [
        (HardState(3), "12", 4, "12", True),
        (HardState(3), "12", 4, "122", True),
        (HardState(3), "12", 4, "1", False),
        (HardState(5), "12", 4, "12", False),
        (HardState(4, "s3"), "12", 4, "12", True),
        (HardState(3, None, CatchUpTarget(3, 9)), "", 4, "12", False),
    ],
    ids=[
        "an equal log",
        "a longer log",
        "a log that is behind",
        "a stale term",
        "a vote is not spent by pre-voting",
        "a voter that is catching up",
    ],
)
def test_pre_vote_decision(ballot, own, term, candidate, yes):
    assert would_vote(ballot, last_position(own), S1_TO_S3, "s2", term, last_position(candidate)) is yes


def test_non_member_gets_no_pre_vote():
    assert not would_vote(HardState(3), last_position("1"), S1_TO_S3, "s9", 4, last_position("1"))


def test_granting_a_pre_vote_leaves_voter_state_unchanged():
    store = FailingStore()
    node = server(term=3, store=store)
    store.writes.clear()

    answer = on_request_pre_vote(node, pre_vote_request(9, last=(0, 0)))

    assert answer.granted
    assert answer.term == 9  # the proposed term
    assert node.state.hard_state == HardState(3)
    assert node.state.last_contact is None
    assert store.writes == []


def test_pre_vote_rejection_carries_the_voters_term():
    answer = on_request_pre_vote(server("12", term=7), pre_vote_request(3, last=(0, 0)))

    assert (answer.granted, answer.term) == (False, 7)


def test_follower_with_live_leader_rejects_pre_vote():
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert not on_request_pre_vote(node, pre_vote_request(3, last=(1, 1))).granted

    node.runtime.at += node.config.heartbeat_timeout
    assert on_request_pre_vote(node, pre_vote_request(3, last=(1, 1))).granted


def test_server_that_loses_pre_vote_does_not_increment_its_term():
    with scripted_cluster(votes=False, **SHORT_TIMEOUTS) as s:
        eventually(lambda: len(s.s2.received(RequestPreVoteRequest)) >= 3)

        assert s.raft.term == 1
        assert not s.s2.received(RequestVoteRequest)


def test_server_that_wins_pre_vote_campaigns_in_the_proposed_term():
    with scripted_cluster() as s:
        s.s3.mute = True
        s.raft.campaign()
        eventually(lambda: s.raft.state is RaftState.LEADER)

        pre_vote = s.s2.received(RequestPreVoteRequest)[-1]
        vote = s.s2.received(RequestVoteRequest)[-1]
        assert pre_vote.term == vote.term == s.raft.term


def test_server_adopts_higher_term_from_pre_vote_rejection():
    with scripted_cluster(votes=False, **SHORT_TIMEOUTS) as s:
        s.s2.term = 9

        eventually(lambda: s.raft.term == 9)


def test_voter_without_pre_vote_support_counts_as_granting():
    with scripted_cluster() as s:
        for old in (s.s2, s.s3):
            original = old.answer

            def answer(rpc, original=original):
                if isinstance(rpc.request, RequestPreVoteRequest):
                    rpc.respond(TransportError("unexpected command"))
                else:
                    original(rpc)

            old.answer = answer

        s.raft.campaign()
        eventually(lambda: s.raft.state is RaftState.LEADER)


def test_voter_whose_transport_lacks_pre_vote_counts_as_granting(monkeypatch):
    call = InmemTransport.call

    def call_without_pre_vote(self, peer, request, timeout):
        if isinstance(request, RequestPreVoteRequest):
            raise UnsupportedProtocolError("that server does not know this call")
        return call(self, peer, request, timeout)

    monkeypatch.setattr(InmemTransport, "call", call_without_pre_vote)
    with scripted_cluster() as s:
        s.raft.campaign()
        eventually(lambda: s.raft.state is RaftState.LEADER)


def test_late_pre_vote_grants_do_not_count_in_a_later_election():
    # s1 proposes term 2, but the responses carry the term of an earlier election.
    with scripted_cluster() as s:
        for peer in (s.s2, s.s3):
            original = peer.answer

            def answer(rpc, peer=peer, original=original):
                if isinstance(rpc.request, RequestPreVoteRequest):
                    rpc.respond(RequestPreVoteResponse(rpc.request.header, rpc.request.term - 1, True))
                else:
                    original(rpc)

            peer.answer = answer

        shorten_timers(s.raft)
        eventually(lambda: len(s.s2.received(RequestPreVoteRequest)) >= 3)

        assert not s.s2.received(RequestVoteRequest)
