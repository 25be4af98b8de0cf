"""Tests for lease grants: a voter votes for no other candidate until its grant expires, even after a restart."""

import threading
from dataclasses import replace

import pytest

from pyraft import Config, StorageError
from pyraft.core.context import NodeContext
from pyraft.core.reads.lease import begin_vote, end_vote, grant_lease
from pyraft.core.roles.base import handle_timeout_now
from pyraft.core.roles.candidate import Candidate
from pyraft.core.rpc_handlers import (
    handle_heartbeat_fast,
    on_append_entries,
    on_request_pre_vote,
    on_request_vote,
)
from pyraft.core.state.node_state import encode_hard_state, load_hard_state
from pyraft.messages import (
    ASKS_FOR_LEASE,
    GIVES_LEASE_BACK,
    RpcHeader,
    TimeoutNowRequest,
)
from pyraft.transport.base import IncomingRpc
from tests.support.nodes import FailingStore, append_request, pre_vote_request, server, vote_request, voters

ALONE = voters("s1")
LAST = (9, 9)  # the last entry of an up-to-date candidate


def asked(node: NodeContext, term: int = 2, leader: str = "s3", lease: int = ASKS_FOR_LEASE) -> float:
    """Send a heartbeat and return the lease duration that the response grants, in seconds."""
    request = replace(append_request(term, leader=leader), lease=lease)
    answer = handle_heartbeat_fast(node, request) or on_append_entries(node, request)
    return answer.promised_ms / 1000


def votes(node: NodeContext, candidate: str = "s2", transfer: bool = False, term: int = 3) -> bool:
    return on_request_vote(node, vote_request(term, LAST, candidate, transfer)).granted


@pytest.fixture
def node() -> NodeContext:
    """Return a follower that has just granted a lease to s3."""
    node = server("1", term=2, lease_reads=True)
    assert asked(node) == 1.0
    return node


def test_grant_lasts_one_heartbeat_timeout():
    assert (
        asked(server("1", term=2, lease_reads=True, heartbeat_timeout=0.7, leader_lease_timeout=0.1)) == 0.7
    )


def test_no_grant_when_not_requested_or_lease_reads_are_disabled():
    assert asked(server("1", term=2, lease_reads=True), lease=0) == 0
    assert asked(server("1", term=2)) == 0


def test_grant_blocks_votes_until_expiry_even_for_transfer_candidate(node):
    node.runtime.at += 0.99
    assert not votes(node)
    assert not votes(node, transfer=True)
    assert node.state.hard_state.term == 2

    node.runtime.at += 0.02
    assert votes(node, transfer=True)


def test_grant_allows_voting_for_the_lease_holder(node):
    assert votes(node, candidate="s3")


def test_appends_and_shorter_timeout_do_not_shorten_grant(node):
    on_append_entries(node, append_request(2, leader="s3"))
    node.config = Config(
        local_id="s1", lease_reads=True, heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1
    )
    assert asked(node) == 0.1
    node.runtime.at += 0.5

    assert not votes(node)


def test_leader_can_release_grant(node):
    assert asked(node, lease=GIVES_LEASE_BACK) == 0

    assert not votes(node)  # the leader was in contact just now
    assert votes(node, transfer=True)


def test_timeout_now_from_leader_releases_grant(node):
    rpc = IncomingRpc(TimeoutNowRequest(RpcHeader("s3", "s3"), 2), lambda answer: None)
    assert handle_timeout_now(node, rpc) is not None

    assert begin_vote(node, "s1")


# -- after a restart --


def restarted(node: NodeContext, **settings: object) -> NodeContext:
    return server(id=node.id, store=node.state._stable, **settings)


@pytest.mark.parametrize("setting", [True, False], ids=["as before", "with the setting off"])
def test_restarted_server_rejects_all_candidates_until_grant_expires(node, setting):
    again = restarted(node, lease_reads=setting)

    assert not votes(again)
    assert not votes(again, candidate="s3")
    assert not on_request_pre_vote(again, pre_vote_request(3, LAST)).granted
    again.runtime.at += 1.01
    assert votes(again)


def test_expired_grant_duration_is_cleared_from_disk():
    """Otherwise a server that once had a long timeout would be slow to vote after every restart."""
    node = server("1", term=2, lease_reads=True, heartbeat_timeout=30.0, election_timeout=30.0)
    asked(node)
    off = restarted(node)
    off.runtime.at += 29.0
    assert not votes(off)
    off.runtime.at += 1.1
    assert votes(off)

    assert load_hard_state(off.state._stable).max_lease_s == 0
    assert votes(restarted(off), candidate="s3", term=4)


def test_disabling_lease_reads_restores_old_hard_state_format(node):
    off = restarted(node)
    on_append_entries(off, append_request(2, leader="s3"))
    assert load_hard_state(off.state._stable).max_lease_s == 1.0
    off.runtime.at += 1.01
    on_append_entries(off, append_request(2, leader="s3"))

    assert encode_hard_state(load_hard_state(off.state._stable))[0] == 1


def test_server_without_grants_votes_immediately_after_restart():
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert votes(restarted(node))


def test_no_grant_is_made_unless_its_duration_is_persisted():
    store = FailingStore()
    node = server("", term=1, store=store, lease_reads=True)
    store.error = OSError("gone")

    with pytest.raises(StorageError):
        asked(node, term=1)

    assert node.lease_grant is not None and not node.lease_grant.forbids("s2")


def test_hard_state_keeps_grant_duration_across_terms(node):
    later = node.state.hard_state.at_term(5).with_vote("s2")

    assert later.max_lease_s == 1.0
    node.state._stable.set(b"Ballot", encode_hard_state(later))
    assert load_hard_state(node.state._stable) == later


# -- campaigning --


def test_candidate_does_not_vote_for_itself_during_grant(node):
    """campaign() can start an election just after a heartbeat, while the other voters have lost the leader."""
    candidate = Candidate(node)
    candidate._start_round()
    election = candidate._election
    candidate._votes = {"s1", "s2"}

    assert candidate._check_result() is None

    assert node.state.hard_state.term == 2
    assert candidate._deadline == node.runtime.now() + 1.0
    assert candidate._election is not election  # otherwise more pre-vote responses would elect it
    node.runtime.at += 1.01
    candidate._start_round()
    assert node.state.hard_state.voted_for == "s1"


def test_single_voter_ignores_grant_after_restart(node):
    again = server(id="s1", store=node.state._stable, configuration=ALONE)

    candidate = Candidate(again)

    assert candidate._start_round() is not None


# -- heartbeats handled on transport threads --


def test_no_grant_is_made_while_vote_is_being_persisted(node):
    node.runtime.at += 1.01
    answers = []
    save = node.state.save_hard_state

    def save_slowly(ballot):
        heartbeat = threading.Thread(target=lambda: answers.append(asked(node)))
        heartbeat.start()
        heartbeat.join()
        save(ballot)

    node.state.save_hard_state = save_slowly
    assert votes(node)

    assert answers == [0]


def test_heartbeat_checked_before_vote_gets_no_grant_afterward(node):
    node.runtime.at += 1.01
    heard_at = node.runtime.now()
    assert votes(node)

    assert node.lease_grant.grant("s3", 2, heard_at, 1.0) == 0


def test_late_release_from_former_leader_does_not_cancel_new_grant(node):
    late = replace(append_request(2, leader="s3"), lease=GIVES_LEASE_BACK)
    assert asked(node, term=3, leader="s2") == 1.0

    grant_lease(node, late)  # this thread saw s3 as leader and was then paused

    assert not votes(node, candidate="s3", transfer=True, term=4)


def test_stale_last_contact_update_does_not_shorten_grant(node):
    read_by_main = node.runtime.now()
    node.runtime.at += 0.8
    node.state.last_contact = read_by_main  # the main thread was paused after reading the clock

    assert grant_lease(node, replace(append_request(2, leader="s3"), lease=ASKS_FOR_LEASE)) == 1000
    node.runtime.at += 0.99
    assert not votes(node, transfer=True)


def test_grant_never_exceeds_currently_persisted_duration(node):
    class Contended:
        def __enter__(self):
            node.state.save_hard_state(replace(node.state.hard_state, max_lease_s=0.25))

        def __exit__(self, *_):
            pass

    node.lease_grant._lock = Contended()

    assert asked(node) == 0.25


def test_grants_resume_after_vote_is_denied(node):
    node.runtime.at += 1.01
    assert begin_vote(node, "s2")
    assert asked(node) == 0
    end_vote(node)

    assert asked(node) == 1.0
