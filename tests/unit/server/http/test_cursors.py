"""Tests for watch cursors, including compatibility with servers and clients of other versions."""

import pytest

from pyraft.client.recipes.watch import checked_cursor
from pyraft.server.http.watch import Cursor, decode_cursor, encode_cursor, short_history


@pytest.mark.parametrize("history", [0, 1, 2**32 - 1, 999_998, 999_999, 1_000_000])
@pytest.mark.parametrize("index", [0, 7, 10**12 - 1])
def test_cursor_round_trips(index, history):
    cursor = Cursor(index, short_history(history))
    text = encode_cursor(cursor)
    assert decode_cursor(text) == cursor
    assert checked_cursor(text) == text


def test_plain_index_is_a_valid_cursor():
    assert decode_cursor("4711") == Cursor(4711)
    assert encode_cursor(Cursor(10**12, 1)) == "1000000000000"  # too large to include a history
    assert decode_cursor("9" * 19) == Cursor(int("9" * 19))
    assert [decode_cursor(text) for text in ("", "now", "-1", "٣", "1" * 20)] == [None] * 5
