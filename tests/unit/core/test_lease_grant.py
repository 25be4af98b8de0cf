"""What a voter promises its leader: to elect nobody else for a while, whoever asks and whatever happens to it."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from pyraft import Config, StorageError
from pyraft.core.context import NodeContext
from pyraft.core.read_lease import begin_electing, end_electing, promise_for
from pyraft.core.roles.base import accept_timeout_now
from pyraft.core.roles.candidate import Candidate
from pyraft.core.rpc_handlers import answer_heartbeat, on_append_entries, on_request_pre_vote, on_request_vote
from pyraft.core.state.node_state import encode_ballot, load_ballot
from pyraft.messages import (
    ASKS_FOR_LEASE,
    GIVES_LEASE_BACK,
    RpcHeader,
    TimeoutNowRequest,
)
from pyraft.transport.base import IncomingRpc
from tests.support.nodes import FailingStore, append_request, pre_vote_request, server, vote_request, voters

ALONE = voters("s1")
LAST = (9, 9)  # of a candidate that lacks nothing


def asked(node: NodeContext, term: int = 2, leader: str = "s3", lease: int = ASKS_FOR_LEASE) -> float:
    """The seconds that a heartbeat's answer promises."""
    request = replace(append_request(term, leader=leader), lease=lease)
    answer = answer_heartbeat(node, request) or on_append_entries(node, request)
    return answer.promised_ms / 1000


def votes(node: NodeContext, candidate: str = "s2", transfer: bool = False, term: int = 3) -> bool:
    return on_request_vote(node, vote_request(term, LAST, candidate, transfer)).granted


@pytest.fixture
def node() -> NodeContext:
    """A follower of s3, asked for a promise a moment ago."""
    node = server("1", term=2, lease_reads=True)
    assert asked(node) == 1.0
    return node


def test_it_promises_as_long_as_it_waits_itself_for_a_leader():
    assert (
        asked(server("1", term=2, lease_reads=True, heartbeat_timeout=0.7, leader_lease_timeout=0.1)) == 0.7
    )


def test_it_promises_nothing_that_nobody_asked_for_or_where_the_setting_is_off():
    assert asked(server("1", term=2, lease_reads=True), lease=0) == 0
    assert asked(server("1", term=2)) == 0


def test_it_elects_nobody_else_until_the_promise_is_over_not_even_whom_somebody_told_to_stand(node):
    node.runtime.at += 0.99
    assert not votes(node)
    assert not votes(node, transfer=True)
    assert node.state.ballot.term == 2

    node.runtime.at += 0.02
    assert votes(node, transfer=True)


def test_the_leader_itself_may_be_elected_again_for_it_leads_no_more_when_it_stands(node):
    assert votes(node, candidate="s3")


def test_more_entries_do_not_end_a_promise_and_a_shorter_timeout_does_not_either(node):
    on_append_entries(node, append_request(2, leader="s3"))
    node.config = Config(
        local_id="s1", lease_reads=True, heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1
    )
    assert asked(node) == 0.1
    node.runtime.at += 0.5

    assert not votes(node)


def test_a_leader_gives_a_promise_back(node):
    assert asked(node, lease=GIVES_LEASE_BACK) == 0

    assert not votes(node)  # it has heard its leader just now
    assert votes(node, transfer=True)


def test_whom_its_leader_tells_to_stand_is_free(node):
    told = IncomingRpc(TimeoutNowRequest(RpcHeader("s3", "s3"), 2), lambda answer: None)
    assert accept_timeout_now(node, told) is not None

    assert begin_electing(node, "s1")


# -- after a restart ---------------------------------------------------------------------------------------


def restarted(node: NodeContext, **settings: object) -> NodeContext:
    return server(id=node.id, store=node.state._stable, **settings)


@pytest.mark.parametrize("setting", [True, False], ids=["as before", "with the setting off"])
def test_after_a_restart_it_keeps_what_it_may_have_promised_to_whomever(node, setting):
    again = restarted(node, lease_reads=setting)

    assert not votes(again)
    assert not votes(again, candidate="s3")
    assert not on_request_pre_vote(again, pre_vote_request(3, LAST)).granted
    again.runtime.at += 1.01
    assert votes(again)


def test_once_it_was_free_only_later_promises_count():
    """Or a server that once had a long timeout would be slow to vote after every start."""
    node = server("1", term=2, lease_reads=True, heartbeat_timeout=30.0, election_timeout=30.0)
    asked(node)
    off = restarted(node)
    off.runtime.at += 29.0
    assert not votes(off)
    off.runtime.at += 1.1
    assert votes(off)

    assert load_ballot(off.state._stable).bound_for == 0
    assert votes(restarted(off), candidate="s3", term=4)


def test_with_the_setting_off_the_disk_forgets_it_and_older_versions_can_read_that_again(node):
    off = restarted(node)
    on_append_entries(off, append_request(2, leader="s3"))
    assert load_ballot(off.state._stable).bound_for == 1.0
    off.runtime.at += 1.01
    on_append_entries(off, append_request(2, leader="s3"))

    assert encode_ballot(load_ballot(off.state._stable))[0] == 1


def test_a_server_that_never_promised_votes_at_once_after_a_restart():
    node = server("1", term=2)
    on_append_entries(node, append_request(2, leader="s3"))

    assert votes(restarted(node))


def test_it_promises_nothing_that_its_disk_does_not_know_of():
    store = FailingStore()
    node = server("", store=store, lease_reads=True)
    store.error = OSError("gone")

    with pytest.raises(StorageError):
        asked(node, term=0)

    assert node.promise is not None and not node.promise.binds("s2")


def test_a_ballot_keeps_a_promise_through_later_terms(node):
    later = node.state.ballot.at_term(5).voting_for("s2")

    assert later.bound_for == 1.0
    node.state._stable.set(b"Ballot", encode_ballot(later))
    assert load_ballot(node.state._stable) == later


# -- its own candidacy -----------------------------------------------------------------------------------------


def test_a_candidate_does_not_vote_for_itself_against_its_promise(node):
    """campaign() makes a server stand that has just heard its leader; the others may not hear it any more."""
    candidate = Candidate(node)
    candidate._ask()
    election = candidate._election
    candidate._votes = {"s1", "s2"}

    assert candidate._elected() is None

    assert node.state.ballot.term == 2
    assert candidate._deadline == node.runtime.now() + 1.0
    assert candidate._election is not election  # else more answers to the pre-vote would make it leader
    node.runtime.at += 1.01
    candidate._ask()
    assert node.state.ballot.voted_for == "s1"


def test_a_server_alone_has_nobody_to_keep_a_promise_to(node):
    again = server(id="s1", store=node.state._stable, configuration=ALONE)

    candidate = Candidate(again)

    assert candidate._ask() is not None


# -- heartbeats are answered on threads of the transport --------------------------------------------------------


def test_no_promise_is_given_while_a_vote_is_on_its_way_to_the_disk(node):
    node.runtime.at += 1.01
    answers = []
    save = node.state.save_ballot

    def save_slowly(ballot):
        heartbeat = threading.Thread(target=lambda: answers.append(asked(node)))
        heartbeat.start()
        heartbeat.join()
        save(ballot)

    node.state.save_ballot = save_slowly
    assert votes(node)

    assert answers == [0]


def test_a_heartbeat_that_was_looked_at_before_a_vote_gets_no_promise_after_it(node):
    node.runtime.at += 1.01
    heard_at = node.runtime.now()
    assert votes(node)

    assert node.promise.give("s3", 2, heard_at, 1.0) == 0


def test_a_former_leader_whose_heartbeat_is_late_gives_nothing_back_that_the_next_one_has(node):
    late = replace(append_request(2, leader="s3"), lease=GIVES_LEASE_BACK)
    assert asked(node, term=3, leader="s2") == 1.0

    promise_for(node, late)  # its thread had seen that s3 leads, and was held

    assert not votes(node, candidate="s3", transfer=True, term=4)


def test_a_promise_lasts_as_long_as_was_said_whoever_notes_an_earlier_contact(node):
    read_by_main = node.runtime.now()
    node.runtime.at += 0.8
    node.state.last_contact = read_by_main  # that thread was held between its clock and this

    assert promise_for(node, replace(append_request(2, leader="s3"), lease=ASKS_FOR_LEASE)) == 1000
    node.runtime.at += 0.99
    assert not votes(node, transfer=True)


def test_no_promise_is_longer_than_the_disk_knows_of_when_it_is_given(node):
    class Contended:
        def __enter__(self):
            node.state.save_ballot(replace(node.state.ballot, bound_for=0.25))

        def __exit__(self, *_):
            pass

    node.promise._lock = Contended()

    assert asked(node) == 0.25


def test_after_a_refusal_promises_are_given_again(node):
    node.runtime.at += 1.01
    assert begin_electing(node, "s2")
    assert asked(node) == 0
    end_electing(node)

    assert asked(node) == 1.0
