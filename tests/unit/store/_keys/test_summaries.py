"""The summaries from which locks and queues are listed."""

from random import Random

import pytest

from pyraft.store._keys import locks_and_queues as semaphores
from pyraft.store._keys import table
from pyraft.store._keys.locks_and_queues import Semaphore, SemaphoreTable
from pyraft.store.semaphores import Requester


def listed(copies):
    return [summary for copy in copies for summary in copy.values()]


@pytest.mark.parametrize("seed", range(5))
def test_a_copy_keeps_showing_the_moment_at_which_it_was_made(seed, monkeypatch):
    monkeypatch.setattr(table, "_CHUNK_KEYS", 4)
    monkeypatch.setattr(semaphores, "_MAX_OUTDATED", 7)
    rng, state, tickets, copies = Random(seed), SemaphoreTable(), [], []
    for index in range(1, 600):
        name, session, roll = f"{rng.randrange(25)}", rng.randint(1, 3), rng.random()
        slots = state.slots(name)
        if roll < 0.3:
            slots = rng.randrange(3) if slots is None else slots
            state.acquire(name, slots, Requester(session, b""), index, 1)
            tickets.append((name, index, session))
        elif roll < 0.7 and tickets:
            state.end(*tickets.pop(rng.randrange(len(tickets))), index, rng.random() < 0.5, 7, "failed")
        elif roll < 0.73:
            state.end_session(session, index, 7)
        elif not slots and roll < 0.85:
            state.enqueue(name, b"", index, delay=rng.randrange(2))
        elif not slots:
            state.purge(name, index) if roll < 0.93 else state.remove_dead(name, 0, False, index)
        if rng.random() < 0.1:
            expected = [each.summarize(name, 10) for name, each in state.all()]
            expected.sort(key=lambda summary: (not summary.slots, summary.name))
            copies.append(([state.copy_locks(), state.copy_queues()], expected))
            assert state.grant_count() == sum(summary.size.in_progress for summary in expected)
    assert [listed(pair) for pair, _ in copies] == [expected for _, expected in copies]


def test_a_copy_visits_a_bounded_number_of_locks(monkeypatch):
    state = SemaphoreTable()
    for index in range(1, 3500):
        state.acquire(f"{index}", 1, Requester(1, b""), index)
    visited, summarize = [], Semaphore.summarize
    monkeypatch.setattr(Semaphore, "summarize", lambda *both: visited.append(None) or summarize(*both))
    assert len(state.copy_locks()) == 3499
    assert len(visited) < 1000
