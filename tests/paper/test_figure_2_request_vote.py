"""Figure 2, RequestVote RPC: receiver steps 1 and 2, and persisting the vote before responding."""

import pytest

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.roles.follower import Follower
from pyraft.core.rpc_handlers import handle_request, on_request_vote
from pyraft.core.rules.election import CatchUpTarget, HardState, LogPosition, decide_vote, grants_vote
from pyraft.core.state.node_state import load_hard_state
from pyraft.errors import StorageError
from tests.support.logs import last_position
from tests.support.nodes import S1_TO_S3, FailingStore, restarted, server, vote_request


def decide(ballot, own_log, candidate, term, candidate_log, configuration=S1_TO_S3):
    return decide_vote(
        ballot, last_position(own_log), configuration, candidate, term, last_position(candidate_log)
    )


# The voting rule


def test_step_1_candidate_with_stale_term_gets_no_vote():
    ballot = HardState(term=5)

    after = decide(ballot, "1", "s2", 4, "1")

    assert after == ballot
    assert not grants_vote(after, "s2", 4)


def test_step_2_up_to_date_candidate_gets_the_vote():
    after = decide(HardState(5), "115", "s2", 5, "115")

    assert after == HardState(5, "s2")
    assert grants_vote(after, "s2", 5)


def test_step_2_second_candidate_in_the_same_term_is_rejected():
    after = decide(HardState(5, "s2"), "1", "s3", 5, "11")

    assert after == HardState(5, "s2")
    assert not grants_vote(after, "s3", 5)


def test_step_2_repeated_request_from_same_candidate_is_granted():
    after = decide(HardState(5, "s2"), "1", "s2", 5, "1")

    assert grants_vote(after, "s2", 5)


def test_step_2_candidate_with_stale_log_is_rejected_but_its_term_is_adopted():
    after = decide(HardState(5), "12", "s2", 6, "1")

    assert after == HardState(6)


def test_server_may_vote_again_in_a_new_term():
    after = decide(HardState(5, "s2"), "1", "s3", 6, "1")

    assert after == HardState(6, "s3")


def test_vote_is_valid_only_in_its_own_term():
    assert not grants_vote(HardState(5, "s2"), "s2", 4)
    assert not grants_vote(HardState(5, "s2"), "s2", 6)


@pytest.mark.parametrize("suffrage", [Suffrage.NONVOTER, Suffrage.STAGING])
def test_nonvoter_candidate_is_rejected_but_its_term_is_adopted(suffrage):
    configuration = Configuration((Server("s1", "s1"), Server("s2", "s2", suffrage)))

    after = decide(HardState(5), "1", "s2", 6, "1", configuration)

    assert after == HardState(6)


def test_server_without_configuration_grants_vote():
    after = decide(HardState(), "", "s2", 1, "1", Configuration())

    assert grants_vote(after, "s2", 1)


def test_server_that_is_catching_up_adopts_the_term_but_does_not_vote():
    newborn = CatchUpTarget(term=3, index=9)

    after = decide(HardState(3, "s1", newborn), "", "s2", 4, "1")

    assert after == HardState(4, None, newborn)


# The handler: decide, persist, respond


def test_vote_is_persisted_before_the_response():
    store = FailingStore()
    node = server(term=1, store=store)

    response = on_request_vote(node, vote_request(2, last=(0, 0)))

    assert response.granted
    assert load_hard_state(store) == HardState(2, "s2")


def test_vote_that_cannot_be_persisted_is_not_granted():
    store = FailingStore()
    node = server(term=1, store=store)
    store.error = OSError("disk on fire")

    with pytest.raises(StorageError):
        on_request_vote(node, vote_request(2, last=(0, 0)))

    assert node.state.hard_state == HardState(1)


def test_vote_survives_a_crash():
    store = FailingStore()
    on_request_vote(server(store=store, term=1), vote_request(2, last=(0, 0), candidate="s2"))

    again = restarted(server(store=store), store)

    assert on_request_vote(again, vote_request(2, last=(0, 0), candidate="s2")).granted
    assert not on_request_vote(again, vote_request(2, last=(0, 0), candidate="s3")).granted


def test_rejection_without_state_change_writes_nothing():
    store = FailingStore()
    node = server(term=5, store=store)
    written = list(store.writes)

    response = on_request_vote(node, vote_request(4, last=(9, 4)))

    assert (response.granted, response.term) == (False, 5)
    assert store.writes == written


def test_response_to_stale_candidate_carries_the_current_term():
    response = handle_request(server("11", term=7), vote_request(3, last=(2, 1)))

    assert response.term == 7


def election_timer_start(node):
    """Return the time from which the follower measures its election timeout."""
    return Follower(node)._election_at()


def test_granting_a_vote_resets_the_election_timer():
    node = server(term=1)
    node.state.last_contact = node.runtime.at - 60

    on_request_vote(node, vote_request(2, last=(0, 0)))

    assert election_timer_start(node) == node.runtime.at


def test_rejecting_a_vote_does_not_reset_the_election_timer():
    node = server("12", term=2)
    node.state.last_contact = heard = node.runtime.at - 60

    on_request_vote(node, vote_request(3, last=(1, 1)))

    assert election_timer_start(node) == heard


def test_candidate_without_id_is_identified_by_address():
    node = server(term=1)
    request = vote_request(2, last=(0, 0))
    nameless = type(request)(type(request.header)("", "s2"), 2, 0, 0)

    assert on_request_vote(node, nameless).granted
    assert node.state.hard_state == HardState(2, "s2")


def test_log_positions_compare_by_term_then_index():
    assert LogPosition(term=1, index=9) < LogPosition(term=2, index=1) < LogPosition(term=2, index=2)
