"""Tests for the wait for an event loop's commands, with real loops and a manual clock."""

import asyncio
import gc
import weakref
from types import SimpleNamespace

import pytest

from pyraft import Config
from pyraft.core.forwarding.gathering import GatherEstimate
from pyraft.core.state.loop_bursts import LoopBursts
from tests.support.nodes import ManualClockRuntime, server
from tests.support.threads import in_loop, in_thread


class Callers:
    def __init__(self, **settings):
        self.runtime = ManualClockRuntime()
        self.bursts = LoopBursts(self.runtime, Config(**settings))
        self.wakeups = []

    def submit(self, count=1, size=1):
        for _ in range(count):
            self.bursts.on_command(size)

    def wait_ms(self):
        """Return how long a batch would wait now, or None if it would not."""
        burst = self.bursts.try_wait(lambda: self.wakeups.append(self.runtime.at))
        return burst and round(1000 * (burst.wait_until() - self.runtime.at), 3)


async def iterations(count):
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize(("count", "wait_ms"), [(0, None), (1, None), (2, 2), (19, 19), (64, 20)])
@in_loop
async def test_wait_grows_with_the_commands_up_to_a_limit(count, wait_ms):
    c = Callers()
    c.submit(count)
    assert c.wait_ms() == wait_ms


@in_loop
async def test_end_of_the_iteration_wakes_each_waiter_once():
    c = Callers()
    c.submit(2)
    assert (c.wait_ms(), c.wait_ms(), c.wakeups) == (2, 2, [])

    await iterations(1)
    assert (c.wait_ms(), len(c.wakeups)) == (None, 2)

    in_thread(c.submit)()
    assert len(c.wakeups) == 2


@in_loop
async def test_burst_waits_for_as_many_commands_as_the_previous_one_had():
    c = Callers()
    c.submit(5)
    await iterations(1)
    c.submit()
    await iterations(2)
    assert c.wait_ms() == 5

    c.submit(4)
    await iterations(1)
    assert c.wait_ms() is None


@in_loop
async def test_callers_that_do_not_return_are_awaited_briefly_and_once():
    c = Callers()
    c.submit(5)
    await iterations(1)
    c.submit()
    await iterations(4)
    assert c.wait_ms() == 5

    await iterations(1)
    assert c.wait_ms() is None
    c.submit()
    assert c.wait_ms() is None


@pytest.mark.parametrize(("idle_s", "wait_ms"), [(0.24, 5), (0.25, None)])
@in_loop
async def test_previous_burst_is_forgotten_after_an_idle_period(idle_s, wait_ms):
    c = Callers()
    c.submit(5)
    await iterations(1)
    c.runtime.at += idle_s
    c.submit()
    assert c.wait_ms() == wait_ms


@in_loop
async def test_blocked_loop_is_awaited_only_once():
    c = Callers()
    c.submit(2)
    c.runtime.at += 0.002
    assert c.wait_ms() is None

    for _ in range(3):
        c.runtime.at += 0.02
        c.submit(30)
        assert c.wait_ms() is None


@pytest.mark.parametrize("other", ["thread", "loop", "short timeout"])
@in_loop
async def test_another_caller_ends_the_wait_and_briefly_prevents_the_next(other):
    c = Callers()

    @in_loop
    async def from_loop():
        c.submit()

    c.submit(2)
    assert c.wait_ms() == 2
    if other == "short timeout":
        c.bursts.suspend(0.02)
    else:
        in_thread(c.submit if other == "thread" else from_loop)()
    assert c.wakeups

    await iterations(1)
    c.runtime.at += 0.019
    c.submit(10)
    assert c.wait_ms() is None
    c.runtime.at += 0.002
    assert c.wait_ms() == 8


@in_loop
async def test_shorter_suspension_does_not_end_a_longer_one():
    c = Callers()
    c.bursts.suspend(0.1)
    c.bursts.suspend(0.001)
    c.runtime.at += 0.09
    c.submit(2)
    assert c.wait_ms() is None


@pytest.mark.parametrize(
    ("settings", "count", "size"),
    [
        ({}, 128, 1),
        ({"max_append_entries": 10}, 10, 1),
        ({"max_proposals": 80}, 20, 1),
        ({"max_append_bytes": 1 << 20}, 16, 1 << 14),
        ({"max_proposal_bytes": 1 << 18, "max_command_bytes": 1 << 14}, 16, 1 << 12),
    ],
)
@in_loop
async def test_wait_ends_long_before_a_queue_is_full(settings, count, size):
    c = Callers(**settings)
    c.submit(count - 1, size)
    assert c.wait_ms()

    c.submit(1, size)
    assert (c.wait_ms(), len(c.wakeups)) == (None, 1)


@in_loop
async def test_callbacks_do_not_accumulate_in_a_blocked_loop_beside_another():
    c = Callers()

    @in_loop
    async def from_loop():
        c.submit()

    for _ in range(5):
        c.submit()
        in_thread(from_loop)()

    assert len(asyncio.get_running_loop()._ready) == 1


@pytest.mark.parametrize("fate", ["idle", "stopped", "collected"])
@in_loop
async def test_another_loop_takes_over(fate):
    c = Callers()

    def stop_inside_a_burst():
        loop = asyncio.new_event_loop()
        loop.call_soon(lambda: (c.submit(9), loop.stop()))
        loop.run_forever()
        loop.close()
        return loop

    @in_loop
    async def successor():
        c.submit(2)
        first = c.wait_ms()  # The commands of the former loop may still be queued.
        await iterations(1)
        c.runtime.at += 1
        c.submit(2)
        return first, c.wait_ms()

    if fate == "idle":
        c.submit(9)
        await iterations(1)
    else:
        former = in_thread(stop_inside_a_burst)()
    if fate == "collected":
        former = weakref.ref(former)
        gc.collect()
        assert former() is None

    assert in_thread(successor)() == (None, 2)


@in_loop
async def test_commands_may_go_unrecorded_only_while_the_next_batch_cannot_wait():
    c, decided = Callers(), []
    for step in lambda: in_thread(c.submit)(), c.submit, lambda: c.submit(127), c.wait_ms:
        step()
        decided.append(c.bursts.is_decided)
    assert decided == [True, False, True, False]


def test_threads_are_never_awaited():
    c = Callers()
    c.submit(5)
    assert c.wait_ms() is None


@in_loop
async def test_runtime_without_real_threads_ignores_the_loop():
    bursts = LoopBursts(SimpleNamespace(now=lambda: 0.0), Config())
    for _ in range(5):
        bursts.on_command(1)
    assert bursts.try_wait(print) is None


@pytest.mark.parametrize(("expires_in", "expected"), [(1, [0.002, 0.003]), (0.001, [0.001])])
@in_loop
async def test_forwarder_waits_while_commands_arrive_and_none_expires(expires_in, expected):
    node, arrivals, waits = server(), [3, 0], []

    def submit(count):
        for _ in range(count):
            node.loop_bursts.on_command(1)

    def wait(seconds):
        waits.append(seconds)
        node.runtime.at += seconds
        submit(arrivals.pop(0))

    node.runtime.signal = lambda: SimpleNamespace(wait=wait, set=lambda: None)
    submit(2)
    GatherEstimate(node).wait_for_callers([], node.runtime.at + expires_in)

    assert waits == pytest.approx(expected)
