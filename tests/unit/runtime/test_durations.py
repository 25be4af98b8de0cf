"""Durations as people write them."""

from datetime import timedelta

import pytest

from pyraft.runtime.durations import to_seconds


@pytest.mark.parametrize("value", [5400, timedelta(minutes=90), "1h30m"])
def test_each_form_gives_seconds(value):
    assert to_seconds(value) == 5400
