"""A delayed queue item is never delivered early, and neither elections nor restarts postpone it for long."""

import pytest

from pyraft.store import commands
from tests.support.disruptions import backup_of, change_the_leader, nothing, restart_all, restore
from tests.support.gateways import scenario

DELAY = 12.0


def put(sim):
    sim.wait(sim.gateway().apply(commands.enqueue("q", b"job", delay=DELAY)))


def fail_with_a_backoff(sim):
    batch = [commands.enqueue("q", b"job"), commands._take_job("q", backoff=DELAY)]
    sim.wait(sim.gateway().do(sim.open_session(0.1), 1, 1, batch))  # The session expires with the item.


def is_ready(sim):
    return sim.gateway().store.queue_size("q").ready


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("disturb", "latest"), [(nothing, 1), (change_the_leader, 1), (restart_all, 2 * DELAY)]
)
@pytest.mark.parametrize("delay", [put, fail_with_a_backoff])
def test_delay_ends_despite_a_disturbance_every_three_seconds(delay, disturb, latest):
    with scenario() as sim:
        started = disturbed = sim.cluster.now
        delay(sim)
        while not is_ready(sim):
            assert sim.cluster.now < started + DELAY + latest
            sim.cluster.run(0.1)
            if sim.cluster.now > disturbed + 3:
                disturb(sim, None)
                disturbed = sim.cluster.now
        assert sim.cluster.now >= started + DELAY


def test_restore_continues_with_the_time_that_was_left_in_the_backup():
    with scenario() as sim:
        put(sim)
        sim.cluster.run(DELAY / 2)
        backup = backup_of(sim)
        sim.cluster.run_until(lambda: is_ready(sim))
        started = sim.cluster.now
        restore(sim, backup)
        sim.cluster.run_until(lambda: is_ready(sim))
        assert DELAY / 2 - 0.1 <= sim.cluster.now - started < DELAY - 2


def test_leader_stops_reporting_time_once_no_item_has_a_delay():
    with scenario() as sim:
        put(sim)
        sim.cluster.run(3)
        assert sim.wait(sim.gateway().apply(commands.purge("q"))) == 1
        sim.cluster.run(0.5)
        index = sim.gateway().store.index
        sim.cluster.run(DELAY)
        assert sim.gateway().store.index == index
