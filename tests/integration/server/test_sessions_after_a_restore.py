"""A restore ends every client session, and nothing is granted while an earlier holder may still rely on it."""

from __future__ import annotations

import io

import pytest

from pyraft import Log, SessionEndedError, SnapshotFailedError
from pyraft.store import Sessions, Store, commands, extensions, read_answer
from pyraft.testing import KvFsm
from tests.integration.server.test_session_expiry import BELIEF, TTL, story

LONG = 1000.0


class Caller:
    """A session that sends commands in order."""

    def __init__(self, told, ttl=TTL):
        self.told, self.ttl, self.id, self.number = told, ttl, told.open_session(ttl), 0

    def do(self, command):
        self.number += 1
        sent_at = self.told.cluster.now
        response = self.told.wait(self.told.gateway().do(self.id, self.number, self.number, [command]))
        self.relies_until = sent_at + self.ttl * BELIEF
        return read_answer(response.answers[0])

    @property
    def grants(self):
        return self.told.gateway().store.loans(self.id)

    def wait_for_grant(self):
        self.told.cluster.run_until(lambda: self.grants)
        return self.grants[0]


def backup_of(told):
    file = io.BytesIO()
    told.wait(told.cluster.leader().raft.backup(file))
    return file.getvalue()


def restore(told, backup):
    told.wait(told.cluster.leader().raft.restore(io.BytesIO(backup)))


def nothing(told, backup):
    pass


def change_the_leader(told, backup):
    told.wait(told.cluster.leader().raft.leadership_transfer())


def restart_all(told, backup):
    for server in told.cluster.servers.values():
        told.gateway(server).close()
        told.cluster.crash(server.id)
    for server in told.cluster.servers.values():
        told.cluster.restart(server.id)
    told.cluster.run(0.5)
    told.cluster.leader()
    told.open_all()


@pytest.mark.parametrize("then", [nothing, change_the_leader, restart_all, restore])
@pytest.mark.parametrize("is_in_backup", [False, True])
def test_a_lock_stays_held_for_the_ttl_of_its_holder(then, is_in_backup):
    with story() as told:
        holder = Caller(told, 3 * TTL)
        backup = backup_of(told)
        _, token, *_ = holder.do(commands.take("payroll", 1))
        if is_in_backup:
            backup = backup_of(told)
        restore(told, backup)
        then(told, backup)

        successor = Caller(told, LONG)
        successor.do(commands.take("payroll", 1))

        assert successor.wait_for_grant().token > token
        assert holder.relies_until < told.cluster.now < holder.relies_until + 2 * TTL


def test_a_lock_that_is_held_in_the_backup_of_another_cluster_stays_held_for_that_ttl():
    with story() as told:
        Caller(told, 3 * TTL).do(commands.take("payroll", 1))
        backup = backup_of(told)
    with story() as told:
        Caller(told)  # same session id, but a shorter TTL
        told.cluster.run(TTL / 2)
        restored_at = told.cluster.now
        restore(told, backup)

        successor = Caller(told, LONG)
        successor.do(commands.take("payroll", 1))
        successor.wait_for_grant()

        assert told.cluster.now > restored_at + 3 * TTL


def test_the_holder_in_the_backup_does_not_shorten_the_wait_for_a_later_one():
    with story() as told:
        earlier, later = Caller(told), Caller(told, 4 * TTL)
        ticket, *_ = earlier.do(commands.take("payroll", 1))
        backup = backup_of(told)
        earlier.do(commands.back("payroll", ticket))
        later.do(commands.take("payroll", 1))
        restore(told, backup)

        successor = Caller(told, LONG)
        successor.do(commands.take("payroll", 1))
        successor.wait_for_grant()

        assert told.cluster.now > later.relies_until


def test_the_wait_covers_a_waiter_that_a_release_in_flight_may_have_served():
    with story() as told:
        holder, waiter = Caller(told), Caller(told, 4 * TTL)
        backup = backup_of(told)
        holder.do(commands.take("payroll", 1))
        waiter.do(commands.take("payroll", 1))
        restore(told, backup)

        successor = Caller(told, LONG)
        successor.do(commands.take("payroll", 1))
        successor.wait_for_grant()

        assert told.cluster.now > waiter.relies_until


def test_free_permits_and_other_locks_are_granted_at_once():
    with story() as told:
        holder = Caller(told, LONG)
        backup = backup_of(told)
        holder.do(commands.take("pool", 3))
        holder.do(commands.take("pool", 3))
        restore(told, backup)

        successor = Caller(told)
        for command in (commands.take("pool", 3), commands.take("pool", 3), commands.take("other", 1)):
            successor.do(command)

        assert [grant.shelf for grant in successor.grants] == ["other", "pool"]


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_an_item_in_progress_is_redelivered_after_the_ttl_and_the_others_at_once(is_in_backup):
    with story() as told:
        worker = Caller(told)
        worker.do(commands.stock("mails", b"to ann"))
        worker.do(commands.stock("mails", b"to bob"))
        backup = backup_of(told)
        ticket, *_ = worker.do(commands.take("mails"))
        restore(told, backup_of(told) if is_in_backup else backup)

        second, third = Caller(told, LONG), Caller(told, LONG)
        assert second.do(commands.take("mails"))[2] == b"to bob"
        third.do(commands.take("mails"))

        redelivered = third.wait_for_grant()
        assert (redelivered.item, redelivered.attempt) == (b"to ann", 2)
        assert told.cluster.now > worker.relies_until
        with pytest.raises(SessionEndedError):
            worker.do(commands.done("mails", ticket))


def test_a_session_from_the_backup_is_rejected_at_once_and_its_keys_expire_after_its_ttl():
    with story() as told:
        owner = Caller(told)
        owner.do(commands.write({"ephemeral": b"1"}, bound=True))
        told.wait(told.gateway().apply(commands.write({"cached": b"1"}, bound=True), ttl=3 * TTL))
        restore(told, backup_of(told))

        for _ in range(6):  # neither keepalives nor commands extend it
            assert not told.lives(owner.id)
            with pytest.raises(SessionEndedError):
                owner.do(commands.write({"late": b"1"}))
            told.cluster.run(TTL / 4)

        assert told.ends[owner.id][0] > owner.relies_until
        assert [entry.key for entry in told.gateway().store.page().entries] == ["cached"]
        told.cluster.run(2 * TTL)
        assert told.gateway().store.get("cached") is None


def test_a_session_of_another_cluster_with_the_same_id_gets_its_own_ttl():
    with story() as told:
        foreign = Caller(told, 3 * TTL)
        backup = backup_of(told)
    with story() as told:
        assert Caller(told).id == foreign.id
        told.cluster.run(TTL / 2)
        restore(told, backup)

        told.cluster.run(2 * TTL)
        assert foreign.id not in told.ends
        told.cluster.run(2 * TTL)
        assert foreign.id in told.ends


def test_all_members_have_the_same_state_afterwards():
    with story() as told:
        holder = Caller(told, LONG)
        holder.do(commands.stock("mails", b"to ann"))
        holder.do(commands.take("mails"))
        backup = backup_of(told)
        holder.do(commands.take("payroll", 1))
        restore(told, backup)
        told.cluster.run(TTL)

        states = set()
        for server in told.cluster.servers.values():
            sink = io.BytesIO()
            server.fsm.snapshot().persist(sink)
            states.add(sink.getvalue())
        assert len(states) == 1


def test_nothing_changes_if_the_rewritten_backup_cannot_be_stored(monkeypatch):
    with story() as told:
        holder = Caller(told)
        backup = backup_of(told)
        holder.do(commands.take("payroll", 1))
        snapshot, calls = Store.snapshot, []

        def failing_once(store):
            captured = snapshot(store)
            calls.append(store)
            if len(calls) == 2:  # the first call captures the state to roll back to
                captured.persist = lambda sink: 1 / 0
            return captured

        monkeypatch.setattr(Store, "snapshot", failing_once)
        with pytest.raises(SnapshotFailedError, match="ZeroDivisionError"):
            restore(told, backup)

        assert told.lives(holder.id) and holder.grants


def test_another_state_machine_keeps_a_closed_session_until_it_expires():
    sessions, sink = Sessions(KvFsm()), io.BytesIO()
    sessions.apply(Log(5, 1, extensions=extensions.open_session(TTL)))
    sessions.snapshot().persist(sink)

    assert sessions.restore_backup(io.BytesIO(sink.getvalue()), 10)

    assert sessions.open == {5: pytest.approx(TTL)}
    assert not sessions.is_open(5, ttl=TTL)
    with pytest.raises(SessionEndedError):
        read_answer(sessions.apply(Log(12, 1, extensions=extensions.do(5, 1, 1))))


def test_a_session_without_a_client_cannot_be_kept_alive():
    with story() as told:
        session = told.wait(told.gateway().apply(commands.write({"cached": b"1"}, bound=True), ttl=TTL))
        for _ in range(5):
            assert not told.lives(session)
            told.cluster.run(TTL / 4)

        assert session in told.ends
