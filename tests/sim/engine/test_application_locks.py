"""State machines with locks run in the simulator, and a lock that is never released is reported."""

import threading
from threading import Lock

import pytest

from pyraft import FSM, FSMSnapshot
from pyraft.runtime.threads import ThreadRuntime
from pyraft.testing import SimCluster, SimulationError
from pyraft.testing.sim.scheduler import Scheduler


class Counter(FSM):
    def __init__(self, lock=None):
        self.lock, self.changed, self.count = lock or Lock(), threading.Event(), 0

    def apply(self, log):
        with self.lock:
            self.count += 1
        self.changed.set()

    def snapshot(self):
        with self.lock:
            return Snapshot(self.lock, self.count)

    def restore(self, source):
        with self.lock:
            self.count = int(source.read())


class Snapshot(FSMSnapshot):
    def __init__(self, lock, count):
        self.lock, self.count = lock, count

    def persist(self, sink):
        with self.lock:
            self.pause()
            sink.write(b"%d" % self.count)

    def pause(self):
        pass


@pytest.mark.parametrize("kind", ["Lock", "RLock", "Condition"])
def test_apply_and_the_test_wait_for_a_persist_that_holds_the_lock(kind, monkeypatch):
    with SimCluster(1, 1, fsm=lambda: Counter(getattr(threading, kind)())) as cluster:
        server = cluster.leader()
        server.raft.apply(b"a").result(1)
        with monkeypatch.context() as patch:
            patch.setattr(Snapshot, "pause", lambda _: cluster.scheduler.sleep(0.5))
            snapshot = server.raft.snapshot()
            cluster.run(0.1)
        applied = server.raft.apply(b"b")
        assert not server.fsm.lock.acquire(timeout=0.1)
        assert not applied.done()
        with server.fsm.lock:
            snapshot.result(1)
        applied.result(1)
        cluster.restart(server)
        cluster.check()
        assert server.fsm.count == 2


def test_a_lock_that_is_never_released_is_reported():
    with pytest.raises(SimulationError, match="n1-fsm cannot get a lock, because driver"):  # noqa: SIM117
        with SimCluster(1, 1, fsm=Counter) as cluster, cluster.leader().fsm.lock:
            cluster.leader().raft.apply(b"a").result()


@pytest.mark.parametrize("may_share_thread", [False, True])
def test_a_condition_is_reentrant_only_for_its_holder(may_share_thread):
    scheduler, taken = Scheduler(1, may_share_thread=may_share_thread), []

    def hold():
        with (condition := threading.Condition()), condition:
            condition.notify_all()
            scheduler.spawn("other", lambda: taken.extend([condition.acquire(False), condition.acquire()]))
            scheduler.sleep(1)

    scheduler.spawn("holder", hold)
    scheduler.sleep(2)
    scheduler.close()
    assert taken == [False, True]


def test_the_library_itself_may_not_create_a_real_lock():
    scheduler = Scheduler(1)
    scheduler.spawn("worker", ThreadRuntime().lock)
    with pytest.raises(SimulationError, match=r"threading\.Lock"):
        scheduler.sleep(1)
