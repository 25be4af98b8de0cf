"""A queue item that keeps failing backs off, so that it does not starve the others."""

import io

import pytest

from pyraft import Log, NotAppliedError, RaftFuture
from pyraft.store import Sessions, Store, commands
from pyraft.store._duties.queue_backoff import backoff_seconds
from pyraft.store.versions import QUEUE_BACKOFF, raise_version
from tests.support.disruptions import (
    LONG,
    Caller,
    backup_of,
    change_the_leader,
    nothing,
    restart_all,
    restore,
)
from tests.support.gateways import scenario
from tests.support.sessions import Clients
from tests.unit.store.logs import state_of


def take(worker):
    worker.do(commands.acquire("q"))
    return worker.wait_for_grant()


def fail(worker):
    grant = take(worker)
    worker.do(commands.release("q", grant.ticket))
    return grant.item, grant.attempt


def start_worker(sim, *items):
    sim.wait(sim.cluster.leader().raft.apply_log(Log(extensions=raise_version(QUEUE_BACKOFF))))
    worker = Caller(sim, LONG)
    for item in items:
        worker.do(commands.enqueue("q", item))
    return worker


def test_first_retry_is_immediate_and_later_ones_wait_longer_each_time():
    with scenario() as sim:
        worker = start_worker(sim, b"bad")
        for attempt, delay in enumerate([0, 0, 0.5, 1, 2], 1):
            started = sim.cluster.now
            assert fail(worker) == (b"bad", attempt)
            assert delay <= sim.cluster.now - started < (delay + 0.6 if delay else 0.1)
    assert backoff_seconds(10**6) == 30


def test_item_returns_behind_the_others_after_its_backoff():
    with scenario() as sim:
        worker = start_worker(sim, b"bad", b"good")
        assert [fail(worker), fail(worker)] == [(b"bad", 1), (b"bad", 2)]
        sim.cluster.run(1)
        assert [fail(worker)[0] for _ in range(3)] == [b"good", b"good", b"bad"]


def reject_one_proposal(sim, backup):
    raft = sim.cluster.leader().raft

    def reject(*_):
        del raft.apply
        future = RaftFuture(raft._runtime)
        future.set_exception(NotAppliedError("the leader is busy"))
        return future

    raft.apply = reject


@pytest.mark.parametrize("then", [nothing, change_the_leader, restart_all, restore, reject_one_proposal])
def test_item_that_is_backing_off_is_delivered_again(then):
    with scenario() as sim:
        worker = start_worker(sim, b"bad")
        fail(worker)
        fail(worker)
        then(sim, backup_of(sim))
        assert fail(Caller(sim)) == (b"bad", 3)


def test_restore_does_not_deliver_a_moved_item_while_a_worker_holds_it():
    with scenario() as sim:
        worker = start_worker(sim, b"bad")
        backup = backup_of(sim)
        fail(worker)
        fail(worker)
        holder = Caller(sim)
        take(holder)
        sim.wait(sim.gateway().end_session(worker.id))
        restore(sim, backup)
        assert take(Caller(sim, LONG)).item == b"bad"
        assert sim.cluster.now >= holder.relies_until


@pytest.mark.parametrize("version", [1, QUEUE_BACKOFF])
def test_only_queue_items_back_off_and_only_from_cluster_version_2(version):
    clients = Clients()
    clients.ask(raise_version(version))
    ann = clients.open()
    clients.send(ann, commands.enqueue("q", b"bad"))
    for name, slots in [("q", 0), ("door", 1)] * 2:
        clients.send(ann, commands.release(name, clients.send(ann, commands.acquire(name, slots))[0]))
    sizes, copy = clients.store.sizes(), Sessions(Store())
    copy.restore(io.BytesIO(state_of(clients.fsm)))
    assert (state_of(copy), copy.fsm.sizes()) == (state_of(clients.fsm), sizes)

    clients.send(ann, commands.acquire("q"))
    clients.send(ann, commands.acquire("door", 1))

    assert [grant.shelf for grant in clients.store.grants(ann)] == (
        ["door", "q"] if version == 1 else ["door"]
    )
