"""State verification while members run different versions of a ``Replicated`` class."""

from weakref import WeakKeyDictionary

import pytest

from pyraft import Replicated, Sessions, WrongStateError, command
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


class Priced(Replicated):
    def __init__(self, price):
        self.total = 0
        PRICES[self] = price

    @command
    def sell(self):
        self.total += cost(self)


PRICES = WeakKeyDictionary()


def cost(shop):
    """Stand for a helper that a release edits, which no pin covers."""
    return PRICES[shop]


class WithRefunds(Priced):
    def __init__(self, price):
        super().__init__(price)
        self.refunds = {}


def with_store(fsm):
    return Sessions(fsm, store=True)


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, with_store], ids=["plain", "sessions"])
def test_member_that_differs_in_a_common_attribute_refuses_calls_until_it_goes_back(wrap):
    with SimCluster(3, 1, fsm=lambda: wrap(Priced(250))) as cluster:
        cluster.checker.expects_divergence = True
        cluster.apply(encode_call(Priced.sell))
        edited = next(server for server in cluster.servers.values() if server is not cluster.leader())

        def deploy(fsm):
            cluster.make_fsm = lambda: wrap(fsm)
            cluster.crash(edited)
            cluster.restart(edited)
            cluster.apply(encode_call(Priced.sell))
            cluster.run(5.0)
            return cluster.leader().raft.verify_state(4.0).result(5.0)

        divergence = deploy(WithRefunds(300)).divergence
        assert (divergence.members, divergence.has_majority) == ((edited.id,), True)
        with pytest.raises(WrongStateError):
            edited.raft.read(lambda _: None).result(5.0)

        assert deploy(Priced(250)).divergence is None
        edited.raft.read(lambda _: None).result(5.0)
