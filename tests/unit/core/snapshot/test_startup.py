"""A start that tries several unusable snapshots remembers each of them, whatever their order."""

import pytest

from pyraft import FSMFailedError
from pyraft.configuration import encode_configuration
from pyraft.core.snapshot.startup import restore_newest
from pyraft.errors import CorruptStoreError
from pyraft.log import Log, LogType
from pyraft.snapshots import FileSnapshotStore
from tests.support.logs import entries, stored
from tests.support.nodes import RecordingFSM, voters

OLD, RECOVERED = voters("s1", "s2", "s3"), voters("s1")


class PickyFSM(RecordingFSM):
    def restore(self, source):
        if source.read() == b"rejected":
            raise ValueError("unknown record")


@pytest.fixture
def store(tmp_path):
    return FileSnapshotStore(tmp_path, retain=5)


@pytest.fixture
def add(store, tmp_path):
    def add_snapshot(kind, index, members=OLD):
        """Store a snapshot that is "usable", "rejected" by the FSM or "damaged", and return its ID."""
        sink = store.create(1, index, 1, members, 1, None)
        sink.write(kind.encode())
        sink.close()
        if kind == "damaged":
            [path] = tmp_path.glob(f"**/{sink.id}/state.bin")
            path.write_bytes(b"DAMAGED")
        return sink.id

    return add_snapshot


def start(store, first=1, last=9):
    """Restore the newest usable snapshot of a server whose log begins with the configuration ``OLD``."""
    log = stored("")
    whole = [Log(1, 1, LogType.CONFIGURATION, encode_configuration(OLD)), *entries("1" * (last - 1), 2)]
    log.store_logs(whole[first - 1 :])
    return restore_newest(store, PickyFSM(), "s1", log)


def test_complete_log_replaces_damaged_snapshots(store, add):
    add("damaged", 3)
    add("damaged", 6)

    assert start(store) is None


@pytest.mark.parametrize(
    ("older", "newer"), [("damaged", "rejected"), ("rejected", "damaged"), ("rejected", "rejected")]
)
def test_start_fails_with_the_newest_snapshot_that_the_fsm_has_rejected(store, add, older, newer):
    """The FSM may hold half a state, so the log is no substitute. The data is intact, so nothing is corrupt."""
    ids = {older: add(older, 3), newer: add(newer, 6)}

    with pytest.raises(FSMFailedError, match=ids["rejected"]):
        start(store)


def test_error_names_every_damaged_snapshot(store, add):
    ids = add("damaged", 3), add("damaged", 6)

    with pytest.raises(CorruptStoreError) as failure:
        start(store, first=4)

    assert all(id in str(failure.value) for id in ids)


@pytest.mark.parametrize(("older", "newer"), [(OLD, RECOVERED), (RECOVERED, OLD)])
def test_log_does_not_replace_snapshots_if_it_lacks_the_members_of_one(store, add, older, newer):
    add("damaged", 3, older)
    add("damaged", 6, newer)

    with pytest.raises(CorruptStoreError):
        start(store)


@pytest.mark.parametrize("other", ["a second copy", "a later snapshot"])
def test_members_from_before_a_recovery_stay_lost_beside_another_unusable_snapshot(store, add, other):
    add("usable", 3)
    if other == "a second copy":
        add("usable", 3)
    add("damaged", 3, RECOVERED)
    if other == "a later snapshot":
        add("damaged", 6, RECOVERED)

    with pytest.raises(CorruptStoreError, match="members that no longer exist"):
        start(store, first=4)
