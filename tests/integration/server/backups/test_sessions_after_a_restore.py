"""A restore ends every client session, and nothing is granted while an earlier holder may still rely on it."""

import io

import pytest

from pyraft import Log, SessionEndedError, SnapshotFailedError
from pyraft.store import Sessions, Store, commands, extensions, read_answer
from pyraft.testing import KvFsm
from tests.support.disruptions import (
    LONG,
    Caller,
    backup_of,
    change_the_leader,
    nothing,
    restart_all,
    restore,
)
from tests.support.gateways import TTL, scenario


@pytest.mark.parametrize("then", [nothing, change_the_leader, restart_all, restore])
@pytest.mark.parametrize("is_in_backup", [False, True])
def test_a_lock_stays_held_for_the_ttl_of_its_holder(then, is_in_backup):
    with scenario() as sim:
        holder = Caller(sim, 3 * TTL)
        backup = backup_of(sim)
        _, token, *_ = holder.do(commands.acquire("payroll", 1))
        if is_in_backup:
            backup = backup_of(sim)
        restore(sim, backup)
        then(sim, backup)

        successor = Caller(sim, LONG)
        successor.do(commands.acquire("payroll", 1))

        assert successor.wait_for_grant().token > token
        assert holder.relies_until < sim.cluster.now < holder.relies_until + 2 * TTL


def test_a_lock_that_is_held_in_the_backup_of_another_cluster_stays_held_for_that_ttl():
    with scenario() as sim:
        Caller(sim, 3 * TTL).do(commands.acquire("payroll", 1))
        backup = backup_of(sim)
    with scenario() as sim:
        Caller(sim)  # same session id, but a shorter TTL
        sim.cluster.run(TTL / 2)
        restored_at = sim.cluster.now
        restore(sim, backup)

        successor = Caller(sim, LONG)
        successor.do(commands.acquire("payroll", 1))
        successor.wait_for_grant()

        assert sim.cluster.now > restored_at + 3 * TTL


def test_the_holder_in_the_backup_does_not_shorten_the_wait_for_a_later_one():
    with scenario() as sim:
        earlier, later = Caller(sim), Caller(sim, 4 * TTL)
        ticket, *_ = earlier.do(commands.acquire("payroll", 1))
        backup = backup_of(sim)
        earlier.do(commands.release("payroll", ticket))
        later.do(commands.acquire("payroll", 1))
        restore(sim, backup)

        successor = Caller(sim, LONG)
        successor.do(commands.acquire("payroll", 1))
        successor.wait_for_grant()

        assert sim.cluster.now > later.relies_until


def test_the_wait_covers_a_waiter_that_a_release_in_flight_may_have_served():
    with scenario() as sim:
        holder, waiter = Caller(sim), Caller(sim, 4 * TTL)
        backup = backup_of(sim)
        holder.do(commands.acquire("payroll", 1))
        waiter.do(commands.acquire("payroll", 1))
        restore(sim, backup)

        successor = Caller(sim, LONG)
        successor.do(commands.acquire("payroll", 1))
        successor.wait_for_grant()

        assert sim.cluster.now > waiter.relies_until


def test_a_lock_whose_name_is_a_queue_in_the_backup_is_not_granted_early():
    with scenario() as sim:
        holder = Caller(sim, 3 * TTL)
        holder.do(commands.enqueue("payroll", b"first"))
        holder.do(commands.enqueue("payroll", b"second"))
        backup = backup_of(sim)
        for _ in range(2):
            holder.do(commands.ack("payroll", holder.do(commands.acquire("payroll"))[0]))
        holder.do(commands.acquire("payroll", 1))
        restore(sim, backup)

        successor = Caller(sim, LONG)
        for item in b"first", b"second":
            successor.do(commands.acquire("payroll"))
            grant = successor.wait_for_grant()
            assert (grant.item, grant.attempt) == (item, 1)
            successor.do(commands.ack("payroll", grant.ticket))
        successor.do(commands.acquire("payroll", 1))
        successor.wait_for_grant()

        assert sim.cluster.now > holder.relies_until


def test_free_permits_and_other_locks_are_granted_at_once():
    with scenario() as sim:
        holder = Caller(sim, LONG)
        backup = backup_of(sim)
        holder.do(commands.acquire("pool", 3))
        holder.do(commands.acquire("pool", 3))
        restore(sim, backup)

        successor = Caller(sim)
        for command in (
            commands.acquire("pool", 3),
            commands.acquire("pool", 3),
            commands.acquire("other", 1),
        ):
            successor.do(command)

        assert [grant.shelf for grant in successor.grants] == ["other", "pool"]


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_an_item_in_progress_is_redelivered_after_the_ttl_and_the_others_at_once(is_in_backup):
    with scenario() as sim:
        worker = Caller(sim)
        worker.do(commands.enqueue("mails", b"to ann"))
        worker.do(commands.enqueue("mails", b"to bob"))
        backup = backup_of(sim)
        ticket, *_ = worker.do(commands.acquire("mails"))
        restore(sim, backup_of(sim) if is_in_backup else backup)

        second, third = Caller(sim, LONG), Caller(sim, LONG)
        assert second.do(commands.acquire("mails"))[2] == b"to bob"
        third.do(commands.acquire("mails"))

        redelivered = third.wait_for_grant()
        assert (redelivered.item, redelivered.attempt) == (b"to ann", 2)
        assert sim.cluster.now > worker.relies_until
        with pytest.raises(SessionEndedError):
            worker.do(commands.ack("mails", ticket))


def test_a_session_from_the_backup_is_rejected_at_once_and_its_keys_expire_after_its_ttl():
    with scenario() as sim:
        owner = Caller(sim)
        owner.do(commands.write({"ephemeral": b"1"}, bound=True))
        sim.wait(sim.gateway().apply(commands.write({"cached": b"1"}, bound=True), ttl=3 * TTL))
        restore(sim, backup_of(sim))

        for _ in range(6):  # neither keepalives nor commands extend it
            assert not sim.is_alive(owner.id)
            with pytest.raises(SessionEndedError):
                owner.do(commands.write({"late": b"1"}))
            sim.cluster.run(TTL / 4)

        assert sim.ends[owner.id][0] > owner.relies_until
        assert [entry.key for entry in sim.gateway().store.page().entries] == ["cached"]
        sim.cluster.run(2 * TTL)
        assert sim.gateway().store.get("cached") is None


def test_a_session_of_another_cluster_with_the_same_id_gets_its_own_ttl():
    with scenario() as sim:
        foreign = Caller(sim, 3 * TTL)
        backup = backup_of(sim)
    with scenario() as sim:
        assert Caller(sim).id == foreign.id
        sim.cluster.run(TTL / 2)
        restore(sim, backup)

        sim.cluster.run(2 * TTL)
        assert foreign.id not in sim.ends
        sim.cluster.run(2 * TTL)
        assert foreign.id in sim.ends


def test_all_members_have_the_same_state_afterwards():
    with scenario() as sim:
        holder = Caller(sim, LONG)
        holder.do(commands.enqueue("mails", b"to ann"))
        holder.do(commands.acquire("mails"))
        backup = backup_of(sim)
        holder.do(commands.acquire("payroll", 1))
        restore(sim, backup)
        sim.cluster.run(TTL)

        states = set()
        for server in sim.cluster.servers.values():
            sink = io.BytesIO()
            server.fsm.snapshot().persist(sink)
            states.add(sink.getvalue())
        assert len(states) == 1


def test_nothing_changes_if_the_rewritten_backup_cannot_be_stored(monkeypatch):
    with scenario() as sim:
        holder = Caller(sim)
        backup = backup_of(sim)
        holder.do(commands.acquire("payroll", 1))
        snapshot, calls = Store.snapshot, []

        def failing_once(store):
            captured = snapshot(store)
            calls.append(store)
            if len(calls) == 2:  # the first call captures the state to roll back to
                captured.persist = lambda sink: 1 / 0
            return captured

        monkeypatch.setattr(Store, "snapshot", failing_once)
        with pytest.raises(SnapshotFailedError, match="ZeroDivisionError"):
            restore(sim, backup)

        assert sim.is_alive(holder.id) and holder.grants


def test_another_state_machine_keeps_a_closed_session_until_it_expires():
    sessions, sink = Sessions(KvFsm()), io.BytesIO()
    sessions.apply(Log(5, 1, extensions=extensions.open_session(TTL)))
    sessions.snapshot().persist(sink)

    assert sessions.restore_backup(io.BytesIO(sink.getvalue()), 10)

    assert sessions.open == {5: pytest.approx(TTL)}
    assert not sessions.is_open(5, ttl=TTL)
    with pytest.raises(SessionEndedError):
        read_answer(sessions.apply(Log(12, 1, extensions=extensions.do(5, 1, 1))))


def test_adjusting_the_current_state_equals_restoring_its_snapshot():
    def adjusted(is_in_place):
        sessions, sink = Sessions(store := Store()), io.BytesIO()
        sessions.apply(Log(5, 1, extensions=extensions.open_session(TTL)))
        sessions.apply(Log(6, 1, data=commands.write({"key": b"1"}), extensions=extensions.do(5, 1, 1)))
        sessions.snapshot().persist(sink)
        assert sessions.restore_backup(None if is_in_place else io.BytesIO(sink.getvalue()), 10)
        sessions.snapshot().persist(after := io.BytesIO())
        return after.getvalue(), sessions._epoch, store._epoch, store._replaced_index

    assert adjusted(True) == adjusted(False)


def test_a_session_without_a_client_cannot_be_kept_alive():
    with scenario() as sim:
        session = sim.wait(sim.gateway().apply(commands.write({"cached": b"1"}, bound=True), ttl=TTL))
        for _ in range(5):
            assert not sim.is_alive(session)
            sim.cluster.run(TTL / 4)

        assert session in sim.ends
