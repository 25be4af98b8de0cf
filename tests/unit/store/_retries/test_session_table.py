"""Tests for the stored results of one session."""

import pytest

from pyraft.store._retries.session_table import _RECENT_RESULTS, MAX_RESULT_BYTES, SessionState


@pytest.mark.parametrize("size", [MAX_RESULT_BYTES - 1, MAX_RESULT_BYTES])
def test_restored_session_reaches_the_size_limit_with_the_original(size):
    results, original = [bytes(size), *[b""] * _RECENT_RESULTS], SessionState(10)
    for result in results:
        original.admit().result = result

    restored = SessionState(10, original.next, results)

    assert [state.admit() is None for state in (original, restored)] == [size == MAX_RESULT_BYTES] * 2
