"""A snapshot store declares whether it is local."""

import pytest

from pyraft.snapshots import DiscardSnapshotStore, FileSnapshotStore, InmemSnapshotStore


@pytest.mark.parametrize("base", [FileSnapshotStore, InmemSnapshotStore, DiscardSnapshotStore])
def test_a_subclass_is_local_only_if_it_says_so(base):
    class Uploading(base):
        pass

    class Counting(base):
        is_local = True

    assert (base.is_local, Uploading.is_local, Counting.is_local) == (True, False, True)
