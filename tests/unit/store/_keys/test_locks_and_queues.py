"""Tests for granting locks, semaphores and queue items, including a comparison with a reference model."""

import io
import random

import pytest

from pyraft import CommandFailedError, ConflictError, StateFullError, Store
from pyraft.store import Grant, Holder, SemaphoreInfo, commands, read_answer
from pyraft.store._keys import locks_and_queues as semaphores
from pyraft.store._sessions.internals import StoreCursor, StoreInternals
from pyraft.store.extensions import do, end_session
from tests.support.sessions import Clients
from tests.unit.store.logs import state_of


@pytest.fixture
def clients():
    return Clients()


def test_lock_is_granted_in_fifo_order(clients):
    ann, bob, cid = clients.open(), clients.open(), clients.open()

    first = clients.send(ann, commands.acquire("door", 1, b"ann"))
    second = clients.send(bob, commands.acquire("door", 1, b"bob"))
    third = clients.send(cid, commands.acquire("door", 1, b"cid"))
    assert (first, second, third) == ([4, 4, b"", 1], [5, 0, b"", 0], [6, 0, b"", 0])
    assert clients.store.holders("door") == [Holder(b"ann", 4)]
    assert clients.store.waiting("door") == 2

    assert clients.send(ann, commands.release("door", 4)) is True
    assert clients.store.grants(bob) == [Grant("door", 5, 7, b"", 2)]
    assert clients.store.grants(ann) == clients.store.grants(cid) == []


def test_busiest_lists_most_contended_semaphores_first(clients):
    ann, bob = clients.open(), clients.open()
    for name in ("free", "busy", "wanted"):
        clients.send(ann, commands.acquire(name, 2, b"ann"))
    for _ in range(3):
        clients.send(bob, commands.acquire("busy", 2, b"bob"))
    clients.send(bob, commands.enqueue("queue", b"1"))

    busy, *others = clients.store.busiest(most_people=1)

    assert busy == SemaphoreInfo(
        "busy", 2, 0, 2, 2, [semaphores.Requester(ann, b"ann")], [semaphores.Requester(bob, b"bob")]
    )
    assert [(one.shelf, one.slots, one.free, one.lent) for one in others] == [
        ("free", 2, 1, 1),
        ("queue", 0, 1, 0),
        ("wanted", 2, 1, 1),
    ]
    assert [one.shelf for one in clients.store.busiest(limit=1)] == ["busy"]


def test_lock_is_not_reentrant_within_session(clients):
    ann = clients.open()

    clients.send(ann, commands.acquire("door", 1))

    assert clients.send(ann, commands.acquire("door", 1))[1] == 0


def test_semaphore_admits_up_to_slots_holders_and_slots_must_match(clients):
    sessions = [clients.open() for _ in range(3)]

    tokens = [clients.send(session, commands.acquire("pool", 2))[1] for session in sessions]

    assert [token > 0 for token in tokens] == [True, True, False]
    for command in (commands.acquire("pool", 3), commands.acquire("pool"), commands.enqueue("pool", b"x")):
        with pytest.raises(CommandFailedError, match="a lock with slots=2") as caught:
            clients.send(sessions[0], command)
        assert caught.value.kind == "WrongShelf"


def test_ending_session_cancels_its_waits_and_releases_its_grants(clients):
    ann, bob = clients.open(), clients.open()
    clients.send(ann, commands.acquire("a", 1))
    clients.send(ann, commands.acquire("a", 1))
    clients.send(bob, commands.acquire("a", 1))
    clients.send(bob, commands.acquire("b", 1))
    waiting = clients.send(ann, commands.acquire("b", 1))[0]

    clients.ask(end_session(ann))

    assert [loan.shelf for loan in clients.store.grants(bob)] == ["a", "b"]
    assert clients.store.waiting("a") == clients.store.waiting("b") == 0
    assert (
        clients.send(bob, commands.release("b", waiting)) is False
    )  # another session's ticket, already ended


def test_unused_lock_is_deleted(clients):
    ann = clients.open()
    empty = clients.store.sizes()
    ticket, *_ = clients.send(ann, commands.acquire("door", 1))
    clients.send(ann, commands.release("door", ticket))

    assert clients.store.sizes() == empty
    assert clients.send(ann, commands.acquire("door", 7))[1] > 0


def test_queue_items_are_delivered_in_order_and_requeued_in_place(clients):
    ann, bob = clients.open(), clients.open()
    for item in (b"one", b"two", b"three"):
        clients.send(0, commands.enqueue("mails", item))
    one = clients.send(ann, commands.acquire("mails"))
    two = clients.send(bob, commands.acquire("mails"))
    assert (one[2:], two[2:]) == ([b"one", 1], [b"two", 1])

    assert clients.send(ann, commands.release("mails", one[0])) is True
    assert clients.send(bob, commands.ack("mails", two[0])) is True
    assert clients.send(bob, commands.ack("mails", two[0])) is False
    assert clients.send(bob, commands.ack("mails", one[0])) is False

    again = clients.send(bob, commands.acquire("mails"))
    assert again[2:] == [b"one", 2]
    clients.ask(end_session(bob))
    assert clients.send(ann, commands.acquire("mails"))[2:] == [b"one", 3]


def test_released_item_is_not_granted_to_the_ending_session(clients):
    ann, bob = clients.open(), clients.open()
    clients.send(0, commands.enqueue("mails", b"one"))
    for session in (ann, ann, bob):
        clients.send(session, commands.acquire("mails"))

    clients.ask(end_session(ann))

    assert [loan.attempt for loan in clients.store.grants(bob)] == [2]


def test_waiter_on_empty_queue_gets_next_item(clients):
    ann = clients.open()
    ticket = clients.send(ann, commands.acquire("mails"))[0]

    index = clients.send(0, commands.enqueue("mails", b"one"))

    assert clients.store.grants(ann) == [Grant("mails", ticket, index, b"one", 1)]


def test_acquire_requires_session(clients):
    with pytest.raises(CommandFailedError) as caught:
        clients.send(0, commands.acquire("door", 1))
    assert caught.value.kind == "NeedsSession"


def test_ticket_count_is_limited(clients, monkeypatch):
    monkeypatch.setattr("pyraft.store._keys.store.MAX_TICKETS", 3)
    ann = clients.open()
    for _ in range(3):
        clients.send(ann, commands.acquire("door", 1))

    with pytest.raises(StateFullError, match="tickets"):
        clients.send(ann, commands.acquire("other", 1))


def test_state_size_does_not_depend_on_slot_count(clients):
    ann = clients.open()
    clients.send(ann, commands.acquire("door", commands.MOST_SLOTS))

    assert len(state_of(clients.fsm)) < 300


class Model:
    """A minimal reference model of locks and one queue."""

    def __init__(self):
        self.locks, self.queue, self.line, self.lent = {}, [], [], {}
        self.token = {}

    def settle(self, index):
        for name, (slots, line, lent) in list(self.locks.items()):
            while line and len(lent) < slots:
                lent[line.pop(0)] = index
            if not line and not lent:
                del self.locks[name]
        while self.line and self.queue:
            place, content, attempt = min(self.queue)
            self.queue.remove((place, content, attempt))
            self.lent[self.line.pop(0)] = (place, content, attempt, index)
            assert self.token.get(place, 0) < index, "the fencing tokens of an item must increase"
            self.token[place] = index

    def end(self, name, ticket, is_done):
        if name == "q":
            if ticket in self.line:
                self.line.remove(ticket)
            elif ticket in self.lent:
                place, content, attempt, _ = self.lent.pop(ticket)
                if not is_done:
                    self.queue.append((place, content, attempt + 1))
        elif name in self.locks:
            _, line, lent = self.locks[name]
            if ticket in line:
                line.remove(ticket)
            lent.pop(ticket, None)

    def loans(self, owner):
        found = [("q", ticket, one[3], one[1], one[2]) for ticket, one in self.lent.items()]
        for name, (_, _, lent) in self.locks.items():
            found += [(name, ticket, token) for ticket, token in lent.items()]
        table = {}
        for loan in sorted(found):
            table.setdefault(owner[loan[1]], []).append(loan)
        return table


@pytest.mark.parametrize("seed", range(4))
def test_semaphores_match_reference_model(seed):
    rng, clients, model = random.Random(seed), Clients(), Model()
    slots, owner, sessions = {"a": 1, "b": 3}, {}, []
    for _ in range(700):
        if len(sessions) < 5:
            sessions.append(clients.open())
        session, kind = rng.choice(sessions), rng.random()
        mine = [ticket for ticket, who in owner.items() if who[0] == session]
        if kind < 0.35:
            name = rng.choice(["a", "b", "q"])
            answer = clients.send(session, commands.acquire(name, slots.get(name, 0)))
            ticket = clients.index
            assert answer[0] == ticket
            owner[ticket] = (session, name)
            if name == "q":
                model.line.append(ticket)
            else:
                model.locks.setdefault(name, (slots[name], [], {}))[1].append(ticket)
        elif kind < 0.5:
            clients.send(0, commands.enqueue("q", b"%d" % clients.index))
            model.queue.append((clients.index, b"%d" % (clients.index - 1), 1))
        elif kind < 0.95:
            if not owner:
                continue
            ticket = rng.choice(mine or list(owner))
            is_done = rng.random() < 0.5
            (whose, name), make = owner[ticket], commands.ack if is_done else commands.release
            assert clients.send(session, make(name, ticket)) is (whose == session)
            if whose == session:
                model.end(name, ticket, is_done)
                del owner[ticket]
        else:
            clients.ask(end_session(session))
            sessions.remove(session)
            for ticket in mine:
                model.end(owner[ticket][1], ticket, False)
                del owner[ticket]
        model.settle(clients.index)
        if rng.random() < 0.05:
            clients.fsm.restore(io.BytesIO(state_of(clients.fsm)))

        wanted = model.loans({ticket: whose for ticket, (whose, _) in owner.items()})
        for one in sessions:
            loans = [
                tuple(loan) if loan.shelf == "q" else tuple(loan)[:3] for loan in clients.store.grants(one)
            ]
            assert loans == wanted.get(one, [])
        assert clients.store.sizes().tickets == len(owner)


def test_state_is_empty_after_all_grants_end():
    clients = Clients()
    session = clients.open()
    for number in range(50):
        clients.send(0, commands.enqueue("q", b"x" * number))
        clients.send(session, commands.acquire("q"))
        clients.send(session, commands.acquire("door", 1))
    for loan in clients.store.grants(session):
        clients.send(session, commands.ack(loan.shelf, loan.ticket))
    clients.ask(end_session(session))

    assert clients.store.sizes() == Store().sizes()
    assert read_answer(clients.answer(do(), commands.write({}, ["none"]))) == 0
    assert semaphores.SemaphoreTable().capture() == []


def test_conflict_on_many_long_keys_is_truncated_and_still_a_conflict(clients):
    """The full result would be too large, and that error would wrongly say that the command was applied."""
    ann = clients.open()
    expect = {f"{number:04}".ljust(1024, "x"): 7 for number in range(2000)}
    with pytest.raises(ConflictError) as refused:
        clients.send(ann, commands.write({"x": b"1"}, expect=expect))
    assert refused.value.found == dict.fromkeys([*expect][:1000], 0)
    assert clients.store.get("x") is None


def test_finding_a_new_grant_visits_neither_waiters_nor_older_grants(clients, monkeypatch):
    ann = clients.open()
    tickets = [clients.send(ann, commands.acquire("door", 100))[0] for _ in range(300)]
    grants, cursor = StoreInternals(clients.store).new_grants(ann, StoreCursor())
    assert [grant.ticket for grant in grants] == tickets[:100]
    visited, get_grant = [], semaphores.SemaphoreTable.get_grant
    monkeypatch.setattr(
        semaphores.SemaphoreTable, "get_grant", lambda *args: visited.append(args[2]) or get_grant(*args)
    )

    clients.send(ann, commands.release("door", tickets[0]))
    grants, cursor = StoreInternals(clients.store).new_grants(ann, cursor)

    assert [grant.ticket for grant in grants] == visited == [tickets[100]]
    assert StoreInternals(clients.store).new_grants(ann, cursor)[0] == []


def test_grant_that_arrives_in_a_snapshot_is_reported_as_new(clients):
    ann = clients.open()
    clients.send(ann, commands.acquire("z", 1))
    _, cursor = StoreInternals(clients.store).new_grants(ann, StoreCursor())
    clients.send(ann, commands.acquire("a", 1))

    clients.fsm.restore(io.BytesIO(state_of(clients.fsm)))

    assert "a" in [grant.shelf for grant in StoreInternals(clients.store).new_grants(ann, cursor)[0]]
