"""§5.1: terms act as a logical clock. Every message carries one, and servers persist it."""

import pytest

from pyraft.core.rpc_handlers import handle_request
from pyraft.core.rules.election import HardState
from pyraft.core.state.node_state import load_hard_state
from pyraft.errors import CorruptStoreError, StorageError
from pyraft.log import Log, LogType
from tests.support.nodes import (
    FailingStore,
    append_request,
    pre_vote_request,
    restarted,
    server,
    vote_request,
)


@pytest.mark.parametrize(
    "request_", [append_request(7), vote_request(7, last=(0, 0))], ids=["AppendEntries", "RequestVote"]
)
def test_higher_term_is_adopted_and_persisted_before_the_response(request_):
    store = FailingStore()
    node = server(term=3, store=store)

    response = handle_request(node, request_)

    assert response.term == 7
    assert load_hard_state(store).term == 7


@pytest.mark.parametrize(
    "request_", [append_request(2), vote_request(2, last=(9, 2)), pre_vote_request(2, last=(9, 2))], ids=str
)
def test_request_with_stale_term_is_rejected_with_the_current_term(request_):
    node = server("1", term=3)

    response = handle_request(node, request_)

    assert response.term == 3
    assert not getattr(response, "granted", False)
    assert not getattr(response, "success", False)
    assert node.state.hard_state == HardState(3)


def test_new_term_clears_the_vote():
    assert HardState(3, "s2").at_term(4) == HardState(4, None)


def test_same_or_lower_term_keeps_the_vote():
    assert HardState(3, "s2").at_term(3) == HardState(3, "s2")
    assert HardState(3, "s2").at_term(2) == HardState(3, "s2")


def test_the_term_survives_a_crash():
    store = FailingStore()
    node = server(store=store)
    handle_request(node, append_request(7))

    assert restarted(node, store).state.hard_state.term == 7


def test_a_term_that_cannot_be_stored_is_not_adopted():
    store = FailingStore()
    node = server(store=store, term=3)
    store.error = OSError("read-only file system")

    with pytest.raises(StorageError):
        handle_request(node, append_request(7))

    assert node.state.hard_state.term == 3


def test_current_term_never_decreases():
    node = server(term=3)

    with pytest.raises(CorruptStoreError, match="§5.1"):
        node.state.save_hard_state(HardState(2))

    assert node.state.hard_state.term == 3


@pytest.mark.parametrize(
    "request_",
    [
        append_request(0),
        append_request(0, logs=[Log(1, 0, LogType.NOOP)]),
        vote_request(0, last=(0, 0)),
        pre_vote_request(0, last=(0, 0)),
    ],
    ids=["no entries", "an entry", "vote", "pre-vote"],
)
def test_request_for_term_0_leaves_an_empty_server_empty(request_):
    node = server()

    handle_request(node, request_)

    assert (node.state.hard_state, node.state.log.last.index, node.state.leader) == (HardState(), 0, None)
