"""What a leader counts as a copy of an entry, including responses that no healthy follower would send."""

from itertools import product
from queue import Queue

import pytest

from pyraft.core.replication.append_entries import (
    PipelineFailed,
    RequestBuilder,
    ResponseHandler,
    ResponseReady,
)
from pyraft.core.replication.flow_control import PipelineState, SentRequest
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.membership import Change
from pyraft.core.state.events import ForeignLogFound, HigherTermSeen, PeerMatched
from pyraft.messages import AppendEntriesResponse, RpcHeader, TimeoutNowRequest
from pyraft.transport.base import IncomingRpc
from tests.support.leader_steps import SteppedLeader
from tests.support.logs import entries, indexes
from tests.support.nodes import S1_TO_S5, append_request


def peer(leader, id="s2"):
    return leader.node.leadership.peers[id]


def respond(leader, request, term, success, **fields):
    """Let the leader handle a response from s2, and return the types of the resulting events."""
    node, events = leader.node, []
    handler = ResponseHandler(node.runtime, peer(leader), node.state.log, events.append, None)
    response = AppendEntriesResponse(RpcHeader("s2", "s2"), term, 99, success, **fields)
    is_routine = handler.report(request, response, 0.0, 0.0)
    for event in events:
        leader.serve(event)
    assert is_routine == (success and term == 1 and not response.foreign)
    return [type(event) for event in events]


@pytest.mark.parametrize("is_probe", [False, True])
def test_only_a_success_in_the_leaders_term_commits_and_only_what_the_request_covers(is_probe):
    request = append_request(1, (3, 1)) if is_probe else append_request(1, (2, 1), entries("1", 3))
    for term, success, foreign in product([0, 1, 2], [False, True], [False, True]):
        leader = SteppedLeader()
        leader.apply(b"sent", b"unsent")
        events = respond(leader, request, term, success, foreign=foreign)
        assert leader.commit_index == (3 if (term, success, foreign) == (1, True, False) else 2)
        assert (HigherTermSeen in events) == (term == 2 and not foreign)


def test_peer_is_foreign_only_if_it_claims_entries_of_this_term_that_the_leader_never_wrote():
    for term, hint_term, hint_index in product([0, 1, 2], [0, 1, 2], [2, 3]):
        events = respond(
            SteppedLeader(), append_request(1), term, False, hint_term=hint_term, hint_index=hint_index
        )
        assert (ForeignLogFound in events) == ((term, hint_term, hint_index) == (1, 1, 3))


def test_copy_on_a_disk_that_was_swapped_for_a_foreign_one_no_longer_counts():
    leader = SteppedLeader(S1_TO_S5)
    leader.apply(b"a")
    leader.hold("s2")
    leader.serve(ForeignLogFound(peer(leader), "s2"))
    leader.hold("s2", 0)
    leader.hold("s3")
    assert leader.commit_index == 2 and peer(leader).is_foreign
    leader.hold("s2")
    assert leader.commit_index == 3 and not peer(leader).is_foreign


def test_events_from_a_stopped_replicator_are_ignored():
    leader = SteppedLeader()
    leader.apply(b"a")
    peer(leader).invalidate()
    leader.serve(PeerMatched(peer(leader), 3))
    leader.serve(ForeignLogFound(peer(leader), "s2"))
    assert leader.commit_index == 2 and not peer(leader).is_foreign


def test_late_acknowledgment_does_not_cancel_a_newer_one():
    leader = SteppedLeader(S1_TO_S5)
    leader.apply(b"a")
    leader.hold("s2", 3)
    leader.hold("s2", 2)
    leader.hold("s3", 3)
    assert leader.commit_index == 3


def test_request_for_one_peer_is_not_reused_for_a_peer_that_needs_another(monkeypatch):
    leader = SteppedLeader()
    leader.apply(b"a", b"b", b"c")
    node = leader.node
    builder = RequestBuilder(node.runtime, node.header, peer(leader), node.state.log, None)
    # A log without checksums, which would otherwise tell the requests apart.
    monkeypatch.setattr(type(node.state.log.checksum), "encode_at", lambda self, position: b"")
    for first in 4, 3, 5:
        assert indexes(builder.build(first).entries) == list(range(first, 6))
    assert builder.build(5) is builder.build(5)
    leader.commit()
    assert builder.build(5).leader_commit_index == 5
    for index in 6, 7:
        leader.apply(b"d")
        assert indexes(builder.build(index).entries) == [index]


def test_leader_steps_down_for_a_second_leader_in_its_term():
    rpc = IncomingRpc(append_request(1), lambda response: None)
    assert SteppedLeader().leader._on_rpc(rpc).pending_rpc is rpc


def test_leader_rejects_a_late_order_to_campaign():
    responses = []
    SteppedLeader().serve(IncomingRpc(TimeoutNowRequest(RpcHeader("s2", "s2")), responses.append))
    assert "it is the leader" in str(responses[0])


def test_commit_does_not_allow_reads_again_while_a_restore_forbids_them():
    leader = SteppedLeader()
    leader.apply(b"a")
    leader.node.leadership.is_readable = False
    leader.commit()
    assert not leader.node.leadership.is_readable


def test_leader_that_removes_itself_stays_until_that_entry_is_committed():
    leader = SteppedLeader()
    leader.apply(b"a")
    leader.change(Change.REMOVE_SERVER, "s1")
    for id in "s2", "s3":
        leader.hold(id, 3)
    assert leader.commit_index == 3 and not leader.is_leaving
    leader.commit()
    assert leader.is_leaving


def test_new_server_with_a_foreign_log_is_rejected_at_once():
    leader = SteppedLeader()
    change = leader.change(Change.ADD_VOTER, "s4")
    assert not change.done()
    leader.serve(ForeignLogFound(peer(leader, "s4"), "s4"))
    assert change.exception(0) and "s4" not in leader.members
    leader.change(Change.REMOVE_SERVER, "s3")
    assert leader.members == ["s1", "s2"]


def test_leader_is_silent_while_it_stores_a_higher_term(monkeypatch):
    leader, may_send = SteppedLeader(), []
    monkeypatch.setattr("pyraft.logstore.InmemStore.set", lambda *_: may_send.append(peer(leader).may_send()))
    leader.serve(HigherTermSeen(peer(leader), 2))
    assert may_send == [False]


def test_request_carries_the_checksum_that_exposes_a_foreign_log():
    leader = SteppedLeader()
    leader.apply(b"a")
    node = leader.node
    request = RequestBuilder(node.runtime, node.header, peer(leader), node.state.log, None).build(3)
    assert request.lineage == node.state.log.checksum.encode_at(LogPosition(1, 2)) != b""


@pytest.mark.parametrize("is_leading", [False, True])
def test_only_a_current_leader_sends_a_snapshot_for_missing_entries(is_leading):
    leader = SteppedLeader()
    node = leader.node
    builder = RequestBuilder(node.runtime, node.header, peer(leader), node.state.log, None)
    node.leadership.alive = is_leading
    node.state.log.reset(LogPosition(1, 9))
    assert builder.build(3) is None and builder.needs_snapshot == is_leading


def test_idle_replicator_is_woken_by_a_rejection_or_a_surplus_response():
    leader, stream = SteppedLeader(), PipelineState()
    node, inbox = leader.node, Queue()
    handler = ResponseHandler(node.runtime, peer(leader), node.state.log, node.inbox.put, inbox)
    handler.defers_wakeup = True
    stream.outstanding.extend([SentRequest(append_request(1, (2, 1)), 0.0, 0)] * 2)
    for success in True, False, True:
        handler.on_response(stream, AppendEntriesResponse(RpcHeader("s2", "s2"), 1, 2, success))
    assert [type(event) for event in inbox.queue] == [ResponseReady, PipelineFailed]
