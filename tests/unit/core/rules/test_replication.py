"""The search for the entries of a request that a follower already has."""

from itertools import combinations_with_replacement, product

from pyraft.core.rules.replication import count_already_stored
from pyraft.log import Log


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
