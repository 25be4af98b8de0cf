"""State verification raises no false alarm while members run different versions of a ``Replicated`` class."""

import pytest

from pyraft import Replicated, Sessions, command
from pyraft.store import encode_call
from pyraft.testing import SimCluster


class Old(Replicated):
    def __init__(self):
        self.count = 0

    @command
    def add(self):
        self.count += 1


class New(Old):
    def __init__(self):
        super().__init__()
        self.limit = 10


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["plain", "sessions"])
def test_members_with_an_additional_attribute_are_compared_only_with_each_other(wrap):
    with SimCluster(3, 1, fsm=lambda: wrap(Old())) as cluster:
        cluster.apply(encode_call(Old.add))
        cluster.make_fsm = lambda: wrap(New())
        for id, unchecked in ("n1", ["n1"]), ("n2", ["n3"]), ("n3", []):
            cluster.crash(id)
            cluster.restart(id)
            cluster.run(10.0)
            result = cluster.leader().raft.verify_state(4.0).result(5.0)
            assert (result.divergence, list(result.unchecked)) == (None, unchecked)
            assert all("different attributes" in reason for reason in result.unchecked.values())
            assert len(result.digests) == 3 - len(unchecked)
