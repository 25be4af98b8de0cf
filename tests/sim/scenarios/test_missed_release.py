"""A member that applies acknowledged commands for the first time under a later release."""

import itertools

import pytest

from pyraft import Config, Log, LogType, Replicated, command
from pyraft.store import Sessions, SqliteFSM, encode_call
from pyraft.store.versions import MAX_VERSION, raise_version
from pyraft.testing import SimCluster

pytestmark = pytest.mark.usefixtures("hidden_sessions")  # A manifest would refuse these edits at the start.

# Without an interval, a restart alone starts no verification.
CONFIG = Config(heartbeat_timeout=0.5, election_timeout=0.5, leader_lease_timeout=0.25, verify_interval=0)


class InMemory(Replicated, types=[]):
    limit = 100

    def __init__(self):
        self.orders = []

    @command
    def place(self, id: int, units: int) -> None:
        self.orders.append(min(units, self.limit))


class InSqlite(SqliteFSM):
    schema = "CREATE TABLE orders (units)"
    limit = 100

    @command
    def place(self, id: int, units: int) -> None:
        self.db.execute("INSERT INTO orders VALUES (?)", (min(units, self.limit),))


class Shop:
    def __init__(self, cls):
        self.cls, self._ids = cls, itertools.count()
        self.cluster = SimCluster(3, 1, lambda: Sessions(self.cls()), CONFIG)
        self.cluster.checker.expects_divergence = True
        self.cluster.apply(Log(extensions=raise_version(MAX_VERSION)))
        self.place(5)
        self.cluster.run(1)
        self.first = self.cluster.leader()
        self.second, self.late = (s for s in self.cluster.servers.values() if s is not self.first)

    def release(self, limit):
        self.cls = type(self.cls.__name__, (self.cls,), {"limit": limit})

    def place(self, units):
        self.cluster.apply(encode_call(self.cls.place, next(self._ids), units))

    def stop(self, server):
        self.cluster.run(0.3)
        self.cluster.scheduler.spawn("snapshot", server.raft.snapshot, server.group)
        self.cluster.run(0.3)
        self.cluster.crash(server)

    def diverged(self):
        self.cluster.run(4)
        return {tuple(d.members for d in s.raft.status().divergences) for s in self.cluster.servers.values()}

    def verifications(self):
        log = self.cluster.leader().raft._state.log
        return sum(log.stored(index).type is LogType.BARRIER for index in range(1, log.last.index + 1))


@pytest.fixture(params=[InMemory, InSqlite])
def shop(request):
    shop = Shop(request.param)
    yield shop
    shop.cluster.close()


@pytest.mark.parametrize("limit", [50, 90])
def test_follower_is_verified_once_and_reported_if_it_differs(shop, limit):
    shop.cluster.crash(shop.late)
    shop.place(80)
    shop.release(limit)
    for server in shop.second, shop.first:
        shop.stop(server)
        shop.cluster.restart(server)
    shop.cluster.leader()
    shop.cluster.restart(shop.late)

    assert shop.diverged() == {((shop.late.id,),) if limit < 80 else ()}
    shop.cluster.run(10)
    assert (shop.verifications() == 1) == (limit >= 80)  # A member that refuses calls keeps asking.


def test_leader_that_had_not_applied_an_entry_is_compared_with_the_member_that_had(shop):
    cluster = shop.cluster
    cluster.crash(shop.second)
    shop.place(80)
    assert shop.late.raft.applied_index < shop.late.raft.last_index
    cluster.crash(shop.late)
    shop.stop(shop.first)
    shop.release(50)
    for server in shop.late, shop.second:
        cluster.restart(server)
    assert cluster.leader() is shop.late
    cluster.run(3)
    cluster.restart(shop.first)

    assert shop.diverged() == {((shop.first.id,),)}  # The two that missed the entry are the majority.


def test_inconclusive_verification_is_repeated(shop):
    shop.cluster.crash(shop.late)
    shop.place(80)
    shop.release(50)
    for server in shop.second, shop.first:
        shop.stop(server)
        shop.cluster.restart(server)
    leader = shop.cluster.leader()
    shop.cluster.restart(shop.late)
    shop.cluster.run_until(lambda: leader.raft._node.verifier._runs)
    shop.cluster.restart(leader)
    shop.cluster.run(5)

    assert shop.diverged() == {((shop.late.id,),)}


def test_rolling_restart_needs_no_verification(shop):
    for server in shop.late, shop.second, shop.first:
        shop.place(7)
        shop.stop(server)
        shop.place(7)
        shop.cluster.restart(server)
        shop.cluster.run(2)

    assert (shop.diverged(), shop.verifications()) == ({()}, 0)
