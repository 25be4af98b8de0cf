"""With a state on disk, the main thread deletes large entries in steps that delay commands only briefly."""

from dataclasses import replace

from pyraft.logstore import LMDBStore
from tests.support.disk_recorder import CHECKPOINTS, leading, wait_until_compacted, write
from tests.support.orders import Orders


def test_large_entries_are_compacted_a_few_at_a_time(tmp_path, monkeypatch):
    steps, delete_range = [], LMDBStore.delete_range

    def record(store, first, last):
        steps.append(last - first + 1)
        delete_range(store, first, last)

    monkeypatch.setattr(LMDBStore, "delete_range", record)
    with leading(tmp_path, Orders()) as raft:
        write(raft, *[b"x" * 500_000] * 20)
        raft.reload_config(replace(raft.reloadable_config(), **CHECKPOINTS))
        wait_until_compacted(raft)

    assert sum(steps) > 20
    assert max(steps) <= 8  # Four commands, and the small entries that start the log.
