"""Members whose dicts differ only in their order are reported, and keep serving."""

from collections import OrderedDict
from dataclasses import dataclass
from functools import partial
from uuid import UUID

import pytest

from pyraft import Replicated, Sessions, command
from pyraft.store.domain import attribute_digests, replicated
from tests.support.class_releases import Shops

ORDERS = "SML", "MLS", "LSM"
"""The orders that one set has in three processes."""


@dataclass
class Shelf:
    stock: dict


class Shop(Replicated, types=[Shelf]):
    def __init__(self, stock, price=5):
        self.stock, self.price = stock, price

    @command
    def sell(self):
        pass


class Telling(Shop):
    @command
    def sell(self):
        return next(iter(self.stock))


SHAPES = {
    "attribute": dict.fromkeys,
    "tuple": lambda sizes: [(1, dict.fromkeys(sizes))],
    "record": lambda sizes: Shelf({UUID(int=ord(size)): 0 for size in sizes}),
    "tuple keys": lambda sizes: {(size, 1): 0 for size in sizes},
}


def shops(shape=dict.fromkeys, orders=ORDERS, prices=(5, 5, 5), kind=Shop, **options):
    def make(order, price):
        return kind(shape(order), price)

    return Shops(*(partial(make, *each) for each in zip(orders, prices, strict=True)), **options)


def recorded_schemas(cluster):
    cluster.run(0.5)
    hashes = (server.raft._node.context.fsm.replay.states.verified for server in cluster.servers.values())
    return [each and each.schema for each in hashes]


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
@pytest.mark.parametrize("orders", [ORDERS, ("SML", "SML", "LSM")], ids=["no majority", "majority"])
def test_other_order_is_reported_and_stops_nobody(shape, orders):
    with shops(shape, orders) as cluster:
        assert "n3" in cluster.verify().divergence.members
        assert cluster.refusing() == []
        assert cluster.leader().raft.status().divergences
        # A replay in a new process may have yet another order.
        assert recorded_schemas(cluster) == ["price stock Shelf(stock) (unordered)"] * 3


def test_leader_logs_the_cause_also_with_sessions(caplog):
    with shops(wrap=Sessions) as cluster:
        assert cluster.verify().divergence and cluster.refusing() == []
    assert "differ only in the order of a dict" in caplog.text


def test_equal_states_need_one_round():
    with shops(orders=["SML"] * 3) as cluster:
        assert cluster.verify().index == cluster.leader().raft.status().last_index


def test_other_value_stops_only_its_member():
    with shops(prices=(5, 5, 6)) as cluster:
        cluster.verify()
        assert cluster.refusing() == ["n3"]


def test_right_members_keep_the_hash_for_their_replay_beside_a_wrong_one():
    with shops(orders=["SML"] * 3, prices=(5, 5, 6)) as cluster:
        cluster.verify()
        assert recorded_schemas(cluster) == ["price stock Shelf(stock)"] * 2 + [None]


@pytest.mark.parametrize(
    "options", [{"shape": OrderedDict.fromkeys}, {"kind": Telling}], ids=["OrderedDict", "result"]
)
def test_order_that_matters_is_a_difference(options):
    with shops(**options) as cluster:
        cluster.run(5)
        cluster.verify()
        assert len(cluster.refusing()) == 2


def test_large_state_has_no_second_round(monkeypatch):
    monkeypatch.setattr(attribute_digests, "_MAX_BYTES", 10)
    with shops(orders=("SML", "SML", "LSM")) as cluster:
        assert cluster.verify().index == cluster.leader().raft.status().last_index
        assert cluster.refusing() == ["n3"]


def test_member_that_lags_delays_neither_the_caller_nor_the_second_round(monkeypatch):
    with shops(orders=["SML"] * 3) as cluster:
        monkeypatch.setattr(replicated, "sort_dicts", lambda packed: cluster.scheduler.sleep(1.5) or packed)
        leader = cluster.leader()
        wrong, slow = (server for server in cluster.servers.values() if server is not leader)
        wrong.fsm.price, slow.fsm_delay = 6, 60
        cluster.sell()
        began = cluster.now
        assert [*cluster.verify(4.0).unchecked] == [slow.id] and cluster.now - began <= 4.0
        cluster.run(2)
        assert wrong.raft._node.context.fsm.refusal.is_active
