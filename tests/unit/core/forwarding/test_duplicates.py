"""Tests for the record by which a member recognizes a repeated request."""

import pytest

from pyraft.core.forwarding.duplicates import _MAX_RESPONSE_BYTES, _MAX_SENDERS, DuplicateFilter
from pyraft.errors import OutcomeUnknownError
from pyraft.futures import RaftFuture
from pyraft.runtime import ThreadRuntime


@pytest.fixture
def respond():
    return DuplicateFilter(ThreadRuntime()).respond


def test_a_large_response_reaches_the_waiting_copies_but_is_not_kept(respond):
    result, large = RaftFuture(ThreadRuntime()), bytes(_MAX_RESPONSE_BYTES + 1)
    copies = respond("a", 1, lambda: result), respond("a", 1, pytest.fail)
    result.set_result(large)
    assert [copy.result(0) for copy in copies] == [large, large]
    assert isinstance(respond("a", 1, pytest.fail).exception(0), OutcomeUnknownError)


def test_an_overtaken_request_is_not_executed(respond):
    respond("a", 2, lambda: b"second")
    assert isinstance(respond("a", 1, pytest.fail).exception(0), OutcomeUnknownError)
    assert respond("a", 2, pytest.fail).result(0) == b"second"


def test_a_request_that_raised_is_not_executed_again(respond):
    with pytest.raises(ZeroDivisionError):
        respond("a", 1, lambda: 1 / 0)
    assert isinstance(respond("a", 1, pytest.fail).exception(0), OutcomeUnknownError)


def test_only_the_sender_that_has_been_idle_longest_is_forgotten(respond):
    for sender in [*range(_MAX_SENDERS), 0, "new"]:
        respond(sender, 1, lambda: b"first")
    responses = [respond(sender, 1, lambda: b"again").result(0) for sender in (0, 2, 1)]
    assert responses == [b"first", b"first", b"again"]
