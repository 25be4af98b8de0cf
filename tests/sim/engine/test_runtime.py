"""Tests for ``Scheduler.wait_until``."""

import pytest

from pyraft.testing.sim.scheduler import Scheduler


@pytest.fixture
def scheduler():
    scheduler = Scheduler(1)
    yield scheduler
    scheduler.kill(scheduler.world)


def test_a_task_waits_until_a_condition_is_true(scheduler):
    facts, seen = [], []

    def wait():
        seen.append((scheduler.wait_until(lambda: facts), scheduler.time))

    def work():
        scheduler.sleep(0.3)
        facts.append("so it is")

    scheduler.spawn("waiting", wait)
    scheduler.spawn("working", work)
    scheduler.sleep(10.0)

    came, when = seen[0]
    assert came
    assert when == pytest.approx(0.3, abs=0.01)


def test_wait_until_returns_false_at_its_deadline(scheduler):
    seen = []
    scheduler.spawn(
        "waiting", lambda: seen.append((scheduler.wait_until(lambda: False, 2.0), scheduler.time))
    )

    scheduler.sleep(10.0)

    assert seen == [(False, pytest.approx(2.0, abs=0.01))]


def test_waiting_for_a_condition_takes_no_steps_while_nothing_happens(scheduler):
    scheduler.spawn("waiting", lambda: scheduler.wait_until(lambda: False))
    scheduler.sleep(1.0)
    before = scheduler.steps

    scheduler.sleep(1000.0)

    assert scheduler.steps == before


def test_wait_until_rechecks_the_condition_when_the_task_resumes(scheduler):
    facts, seen = [], []

    def flicker():
        for _ in range(20):
            facts.append(1)
            scheduler.sleep(0.001)
            facts.clear()
            scheduler.sleep(0.1)

    def wait():
        if scheduler.wait_until(lambda: facts, 5.0):
            seen.append(list(facts))

    for _ in range(5):
        scheduler.spawn("waiting", wait)
    scheduler.spawn("flickering", flicker)
    scheduler.sleep(10.0)

    assert seen
    assert all(seen)


def test_exception_in_a_condition_is_raised_in_the_driver(scheduler):
    scheduler.spawn("waiting", lambda: scheduler.wait_until(lambda: scheduler.time > 1 and 1 / 0))
    scheduler.spawn("working", lambda: scheduler.sleep(2.0))

    with pytest.raises(ZeroDivisionError):
        scheduler.sleep(10.0)
