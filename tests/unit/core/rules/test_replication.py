"""The search for the entries that a follower already has, and the choice between entries and a snapshot."""

from itertools import combinations_with_replacement, product

import pytest

from pyraft import Config
from pyraft.core.rules.replication import count_already_stored, prefers_snapshot
from pyraft.log import Log
from pyraft.runtime.limits import Limits


def test_count_of_stored_entries_equals_a_comparison_of_each_entry():
    logs = [terms for length in range(6) for terms in combinations_with_replacement((1, 2, 3), length)]
    for own, sent, prev, snapshot in product(logs, logs, (0, 2), (0, 3)):
        term_at = dict(enumerate(own, 1)).get
        entries = [Log(index, term, encoded=b"") for index, term in enumerate(sent, prev + 1)]
        is_stored = [entry.index < snapshot or term_at(entry.index) == entry.term for entry in entries]

        assert count_already_stored(entries, len(own), term_at, snapshot) == [*is_stored, False].index(False)


def test_repeated_entries_are_not_looked_up_one_by_one():
    lookups = []

    def term_at(index):
        lookups.append(index)
        return 1 if index <= 900 else 2

    assert count_already_stored([Log(index, 1) for index in range(1, 1001)], 2000, term_at) == 900
    assert len(lookups) < 20


@pytest.mark.parametrize(
    ("peer_end", "changes", "expected"),
    [
        (0, {"is_versioned": False, "loaded_index": 0}, True),
        (1, {"is_versioned": False, "loaded_index": 0}, True),
        (2, {"is_versioned": False}, False),
        (2, {}, True),
        (50, {"loaded_index": 51}, True),
        (50, {"loaded_index": 50}, False),
        (50, {"last_index": 61}, True),
        (50, {"last_index": 60}, False),
        (50, {"snapshot_index": 51}, True),
        (50, {"snapshot_index": 50}, False),
        (0, {"snapshot_index": 0}, False),
        (0, {"last_index": 10, "snapshot_index": 10}, False),
        (0, {"trailing_logs": 11}, True),
        (0, {"trailing_logs": 10}, False),
        (0, {"is_on_disk": True}, False),
    ],
)
def test_boundaries_of_the_preference_for_a_snapshot(peer_end, changes, expected):
    leader = {
        "last_index": 100,
        "snapshot_index": 60,
        "loaded_index": 60,
        "trailing_logs": 1000,
        "max_lag": 10,
    }
    leader |= {"is_on_disk": False, "is_versioned": True}

    assert prefers_snapshot(peer_end, **leader | changes) is expected


def test_default_log_is_not_a_long_one():
    assert Limits().catch_up_entries == Config().trailing_logs
