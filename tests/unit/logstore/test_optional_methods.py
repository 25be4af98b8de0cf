"""The defaults of the optional store methods, and the ways in which a custom store can replace them."""

import pytest

from pyraft.configuration import Configuration
from pyraft.core.monitors.files import file_checks
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore, LogCache, LogStore
from pyraft.snapshots import InmemSnapshotStore


class Checking(InmemStore):
    def check_files(self):
        return "checked"


WRAPPERS = {
    "unwrapped": lambda store: store,
    "cached": lambda store: LogCache(8, store),
    "nested": lambda store: LogCache(8, LogCache(8, store)),
}


@pytest.mark.parametrize("wrap", WRAPPERS.values(), ids=WRAPPERS)
@pytest.mark.parametrize(("kind", "results"), [(Checking, ["checked"]), (InmemStore, [])])
def test_the_default_check_neither_runs_nor_hides_that_of_a_store(kind, results, wrap):
    assert [check() for check in file_checks(wrap(kind()))] == results


def test_default_configuration_indexes_scans_a_log_with_gaps():
    store = InmemStore()
    assert LogStore.configuration_indexes(store) == ()

    store.store_logs([Log(2, 1, LogType.CONFIGURATION), Log(3, 1), Log(6, 1, LogType.CONFIGURATION)])

    assert LogStore.configuration_indexes(store) == (2, 6)


def test_defaults_of_a_snapshot_store_find_its_snapshot():
    store = InmemSnapshotStore()
    with store.create(1, 5, 1, Configuration(), 0, None) as sink:
        sink.write(b"state")

    assert store.still_reaches(5)
    assert store.open_unverified(sink.id)[1].read() == b"state"
