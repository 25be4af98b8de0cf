"""What the default ``replace_suffix`` leaves in the store after each of its steps, where a crash can occur."""

import pytest

from pyraft import ConfigError, CorruptStoreError, Log, LogNotFoundError
from pyraft.logstore import LogCache, LogStore


class SteppingStore(LogStore):
    def __init__(self, logs):
        self.entries = {log.index: log for log in logs}
        self.steps = []

    def first_index(self):
        return min(self.entries, default=0)

    def last_index(self):
        return max(self.entries, default=0)

    def get_log(self, index):
        if index not in self.entries:
            raise LogNotFoundError(index)
        if self.entries[index] is None:
            raise CorruptStoreError(f"entry {index} is corrupt")
        return self.entries[index]

    def store_logs(self, logs):
        self._commit(self.entries | {log.index: log for log in logs})

    def delete_range(self, first, last):
        self._commit({index: log for index, log in self.entries.items() if not first <= index <= last})

    def _commit(self, entries):
        self.entries = entries
        self.steps.append([entries[index] for index in sorted(entries)])


def entries(terms):
    """Return an entry for each digit, which is its term. A dot skips an index."""
    return [Log(index, int(term)) for index, term in enumerate(terms, 1) if term != "."]


CASES = {
    "conflict": ("1111", "..2", ["11", "112"]),
    "conflict at the last entry": ("111", ".12", ["11", "112"]),
    "shared entries before a conflict": ("11111", ".112", ["111", "1112"]),
    "shared entries before new ones": ("111", ".112", ["1112"]),
    "shared entries only": ("111", ".11", []),
    "shorter log": ("1111", ".1", ["11"]),
    "append": ("11", "..2", ["112"]),
    "empty store": ("", "..2", ["..2"]),
    "empty batch": ("11", "", []),
    "whole log": ("..11", "..2", ["", "..2"]),
    "compacted entries": ("..11", ".112", ["..1", ".112"]),
    "gap in the batch": ("111", "1.2", ["1", "1.2"]),
    "gap in the store": ("1.1", "122", ["1", "122"]),
}


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize(("stored", "batch", "steps"), CASES.values(), ids=CASES)
def test_no_step_drops_a_shared_entry_or_mixes_the_logs(stored, batch, steps, is_cached):
    store = SteppingStore(entries(stored))
    (LogCache(8, store) if is_cached else store).replace_suffix(entries(batch))
    assert store.steps == [entries(step) for step in steps]


@pytest.mark.parametrize("stored", [None, Log(2, 1, data=b"other")], ids=["corrupt", "other data"])
def test_entry_of_the_same_term_is_replaced_unless_it_is_equal(stored):
    store = SteppingStore(entries("11"))
    store.entries[2] = stored
    store.replace_suffix(entries("11"))
    assert store.steps == [entries("1"), entries("11")]


def test_unordered_batch_is_rejected_before_the_deletion():
    store = SteppingStore(entries("111"))
    with pytest.raises(ConfigError, match="strictly increasing"):
        store.replace_suffix([Log(3, 2), Log(2, 2)])
    assert store.steps == []
