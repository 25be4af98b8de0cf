"""Tests for Waiters, which blocks callers' threads until a condition holds."""

import asyncio
from unittest.mock import Mock

import pytest

from pyraft.errors import WouldDeadlockError
from pyraft.runtime.threads import ThreadRuntime
from pyraft.runtime.waiters import Waiters
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.threads import in_thread, on_pyraft_thread

RUNTIME = ThreadRuntime()


def test_true_condition_returns_without_waiting():
    assert Waiters(RUNTIME).wait_until(lambda: True, timeout=None)
    assert on_pyraft_thread(lambda: Waiters(RUNTIME).wait_until(lambda: True, None)) is True


def test_notify_wakes_all_waiters():
    waiters, updates = Waiters(RUNTIME), []
    joined = [in_thread(lambda: waiters.wait_until(lambda: bool(updates), WAIT_TIMEOUT)) for _ in range(4)]
    eventually(lambda: len(waiters.signals) == 4, "all waiters are registered")

    updates.append(True)
    waiters.notify()

    assert [join() for join in joined] == [True] * 4


def test_wait_continues_while_condition_is_false():
    waiters, applied = Waiters(RUNTIME), [0]
    joined = in_thread(lambda: waiters.wait_until(lambda: applied[0] >= 3, WAIT_TIMEOUT))

    for index in (1, 2, 3):
        eventually(lambda: waiters.signals, "the waiter is registered")
        applied[0] = index
        waiters.notify()

    assert joined() is True


def test_notification_between_check_and_wait_is_not_lost():
    # The condition becomes true right after the first check, before the waiter is registered.
    runtime = Mock(wraps=RUNTIME)
    runtime.signal.return_value = Mock(wait=lambda _: pytest.fail("no notification would end this wait"))
    waiters = Waiters(runtime)
    checks = []

    def holds():
        checks.append(True)
        return len(checks) > 1

    assert waiters.wait_until(holds, timeout=None)


@pytest.mark.parametrize("timeout", [0, -1, 0.001])
def test_timed_out_wait_returns_false_and_unregisters(timeout):
    waiters = Waiters(RUNTIME)

    assert not waiters.wait_until(lambda: False, timeout)
    assert waiters.signals == []


def test_condition_is_checked_once_more_at_timeout():
    waiters = Waiters(RUNTIME)
    checks = iter([False, False, True])

    assert waiters.wait_until(lambda: next(checks), timeout=0)


def test_waiting_on_pyraft_thread_or_in_event_loop_is_rejected():
    async def main():
        Waiters(RUNTIME).wait_until(lambda: False, 1)

    assert isinstance(
        on_pyraft_thread(lambda: Waiters(RUNTIME).wait_until(lambda: False, 1)), WouldDeadlockError
    )
    with pytest.raises(WouldDeadlockError):
        asyncio.run(main())


def test_notify_terminates_when_waiter_registers_again_immediately():
    waiters = Waiters(RUNTIME)
    woken = []

    class Eager:
        """A waiter that registers again as soon as it is woken."""

        def set(self):
            woken.append(self)
            assert len(woken) < 100, "notify() does not end"
            waiters.signals.append(self)

    first, second = Eager(), Eager()
    waiters.signals += [first, second]

    waiters.notify()

    assert woken == [first, second]
