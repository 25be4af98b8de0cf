"""Tests for the threading primitives: Inbox, NotifyChannel, Signal and Task."""

import asyncio
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from pyraft.errors import ForkedProcessError
from pyraft.runtime.process import ForkGuard
from pyraft.runtime.threads import NotifyChannel, ThreadInbox, ThreadRuntime, ThreadSignal
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.interrupting import interrupted_at_each_line
from tests.support.signals import signal_stream
from tests.support.threads import in_thread, on_pyraft_thread

RUNTIME = ThreadRuntime()
LONG_AGO = 0.0


def later(seconds=WAIT_TIMEOUT):
    return time.monotonic() + seconds


# -- inbox: order and deadline --


def test_events_are_delivered_in_fifo_order():
    inbox = ThreadInbox()
    for event in "abc":
        inbox.put(event)

    assert [inbox.take() for _ in range(3)] == ["a", "b", "c"]


def test_a_take_without_a_deadline_waits_for_the_next_event():
    inbox = ThreadInbox()
    joined = in_thread(inbox.take)

    inbox.put("a")

    assert joined() == "a"


def test_before_the_deadline_an_event_is_delivered():
    inbox = ThreadInbox()
    inbox.put("a")

    assert inbox.take(later()) == "a"


def test_empty_inbox_returns_none_at_deadline():
    inbox = ThreadInbox()
    deadline = later(0.01)

    assert inbox.take(deadline) is None
    assert time.monotonic() >= deadline


def test_an_event_that_wakes_the_owner_is_delivered_before_the_deadline():
    inbox = ThreadInbox()
    joined = in_thread(lambda: inbox.take(later()))

    inbox.put("a")

    assert joined() == "a"


def test_queued_events_are_delivered_before_expired_deadline_is_reported():
    # Time that the owner spent on other work must not be mistaken for a lack of events.
    inbox = ThreadInbox()
    for event in "abc":
        inbox.put(event)

    assert [inbox.take(LONG_AGO) for _ in range(4)] == ["a", "b", "c", None]


def test_a_flood_cannot_starve_a_timer():
    # Each event produces another, as with a busy client.
    inbox = ThreadInbox()
    inbox.put(0)
    inbox.put(0)
    seen = []

    for _ in range(10):
        event = inbox.take(LONG_AGO)
        if event is None:
            break
        seen.append(event)
        inbox.put(event + 1)

    assert seen == [0, 0]
    assert event is None


def test_delivery_resumes_after_deadline_is_reported():
    inbox = ThreadInbox()
    inbox.put("a")
    assert inbox.take(LONG_AGO) == "a"
    inbox.put("b")
    assert inbox.take(LONG_AGO) is None

    assert inbox.take(LONG_AGO) == "b"


def test_moving_expired_deadline_resets_it():
    # A follower moves its deadline for each queued heartbeat.
    inbox = ThreadInbox()
    for event in "abc":
        inbox.put(event)
    assert inbox.take(LONG_AGO) == "a"

    assert inbox.take(later()) == "b"
    assert inbox.take(later()) == "c"
    assert inbox.take(LONG_AGO + 1) is None


# -- inbox: closing --


def test_close_disposes_of_queued_and_later_events():
    inbox = ThreadInbox()
    disposed = []
    inbox.put("a")

    inbox.close(disposed.append)
    inbox.put("b")

    assert disposed == ["a", "b"]


class ClosedDuringPut:
    """A queue in which close() runs at a chosen moment of put()."""

    def __init__(self, inner, close, when):
        self._inner = inner
        self._close = close
        self._when = when

    def put(self, event):
        if self._when == "before":
            self._close()
        self._inner.put(event)
        if self._when == "after":
            self._close()

    def __getattr__(self, name):
        return getattr(self._inner, name)


@pytest.mark.parametrize("when", ["before", "after"])
def test_an_event_put_while_the_inbox_closes_is_disposed_of_exactly_once(when):
    inbox = ThreadInbox()
    disposed = []
    inbox._queue = ClosedDuringPut(inbox._queue, lambda: inbox.close(disposed.append), when)

    inbox.put("a")

    assert disposed == ["a"]


@pytest.mark.parametrize("when", ["before", "after"])
def test_an_event_put_right_before_or_after_close_drains_is_disposed_of_exactly_once(when):
    disposed = []

    class Interrupted(ThreadInbox):
        interrupted = False

        def _drain(self, dispose):
            is_closing, self.interrupted = not self.interrupted, True
            if is_closing and when == "before":
                self.put("a")
            super()._drain(dispose)
            if is_closing and when == "after":
                self.put("a")

    Interrupted().close(disposed.append)

    assert disposed == ["a"]


def test_events_racing_with_close_are_taken_or_disposed_of_exactly_once():
    for _ in range(20):
        inbox = ThreadInbox()
        disposed = []
        start = threading.Barrier(4)

        def put(base, inbox=inbox, start=start):
            start.wait(WAIT_TIMEOUT)
            for number in range(50):
                inbox.put(base + number)

        threads = [in_thread(lambda base=base, put=put: put(base)) for base in (0, 100, 200)]
        start.wait(WAIT_TIMEOUT)
        taken = [inbox.take(), inbox.take()]
        inbox.close(disposed.append)
        for joined in threads:
            joined()

        assert sorted(taken + disposed) == [base + n for base in (0, 100, 200) for n in range(50)]


def test_take_returns_none_after_another_thread_closes_inbox():
    inbox = ThreadInbox()
    inbox.put("a")
    inbox.put("b")
    assert inbox.take(LONG_AGO) == "a"

    inbox.close(lambda event: None)

    assert inbox.take(LONG_AGO) is None


# -- notify channel --


class Consumer:
    """Shared state and a consumer that reads it after each notification."""

    def __init__(self):
        self.inbox = ThreadInbox()
        self.channel = NotifyChannel(self.inbox, "look")
        self.produced = 0
        self.seen = 0

    def produce(self):
        self.produced += 1
        self.channel.poke()

    def consume_all(self):
        """Consume as the roles do: take the event, clear the flag, then read the state."""
        while self.inbox.take(LONG_AGO) is not None:
            self.channel.clear()
            self.seen = self.produced


def test_notifications_are_coalesced():
    c = Consumer()
    for _ in range(5):
        c.produce()

    assert c.inbox.take(LONG_AGO) == "look"
    assert c.inbox.take(LONG_AGO) is None


def test_notification_between_take_and_clear_is_not_lost():
    c = Consumer()
    c.produce()

    assert c.inbox.take(LONG_AGO) == "look"
    c.produce()  # dropped because the flag is still set
    c.channel.clear()
    c.seen = c.produced  # still seen, because the read follows the clear

    assert c.seen == 2


def test_notification_between_clear_and_read_wakes_consumer_again():
    c = Consumer()
    c.produce()

    assert c.inbox.take(LONG_AGO) == "look"
    c.channel.clear()
    c.produce()
    c.seen = c.produced

    assert c.inbox.take(later()) == "look"


def test_notification_after_read_wakes_consumer_again():
    c = Consumer()
    c.produce()
    c.consume_all()

    c.produce()
    c.consume_all()

    assert c.seen == 2


def test_clearing_flag_during_notification_loses_nothing():
    # A producer has set the flag but not yet queued its event. At that moment the consumer clears the flag
    # for another reason and reads the state, and a second producer updates it.
    c = Consumer()

    def middle(event):
        c.channel._inbox = c.inbox
        c.channel.clear()
        c.seen = c.produced
        c.produce()
        c.inbox.put(event)

    c.channel._inbox = type("Interrupted", (), {"put": staticmethod(middle)})()
    c.produce()
    c.consume_all()

    assert c.seen == c.produced == 2


def test_update_coalesced_with_pending_notification_is_seen():
    c = Consumer()

    def middle(event):
        c.channel._inbox = c.inbox
        c.produce()  # finds the flag set
        assert c.inbox.take(LONG_AGO) is None
        c.inbox.put(event)

    c.channel._inbox = type("Interrupted", (), {"put": staticmethod(middle)})()
    c.produce()
    c.consume_all()

    assert c.seen == c.produced == 2


def test_no_notification_is_lost_between_real_threads():
    c = Consumer()
    total = 2000

    def produce():
        for _ in range(total):
            c.produced += 1
            c.channel.poke()

    def consume():
        while c.seen < total:
            if c.inbox.take(later()) is None:
                return
            c.channel.clear()
            c.seen = c.produced

    consumer = in_thread(consume)
    in_thread(produce)()
    consumer()

    assert c.seen == total


def test_interrupted_notification_clears_flag(monkeypatch):
    class Interrupting(ThreadInbox):
        def put(self, event):
            if not interrupted:
                interrupted.append(event)
                raise KeyboardInterrupt
            super().put(event)

    interrupted, inbox = [], Interrupting()
    channel = NotifyChannel(inbox, "news")
    with pytest.raises(KeyboardInterrupt):
        channel.poke()

    channel.poke()

    assert inbox.take(0) == "news"


# -- signals --


def test_signal_stays_set():
    signal = ThreadSignal()
    signal.set()
    signal.set()

    assert signal.wait(0)
    assert signal.wait()


@pytest.mark.parametrize("timeout", [0, -5, 0.001])
def test_wait_on_unset_signal_times_out(timeout):
    assert not ThreadSignal().wait(timeout)


def test_signal_wakes_waiter():
    signal = ThreadSignal()
    joined = in_thread(lambda: signal.wait(sys.float_info.max))  # exceeds the platform's maximum timeout

    signal.set()

    assert joined()


def test_two_threads_may_set_a_signal_at_once():
    # Both threads have seen the signal as unset.
    signal = ThreadSignal()
    signal._is_set = False
    signal.set()
    signal._is_set = False

    signal.set()

    assert signal.wait(0)


# -- threads --


def test_task_can_be_joined_and_reports_its_stack():
    leave = threading.Event()

    def wait_in_here():
        leave.wait(WAIT_TIMEOUT)

    task = RUNTIME.spawn("pyraft-n1-fsm", wait_in_here)

    assert not task.join(0)
    assert "wait_in_here" in task.stack() or not task.join(0)
    leave.set()
    assert task.join(WAIT_TIMEOUT)
    assert task.stack() == ""


def test_pyrafts_own_threads_must_not_wait():
    assert RUNTIME.must_not_wait() is None
    assert "pyraft-n1-fsm" in on_pyraft_thread(RUNTIME.must_not_wait)


def test_thread_with_running_event_loop_must_not_wait():
    async def main():
        return RUNTIME.must_not_wait()

    assert "asyncio" in asyncio.run(main())
    assert RUNTIME.must_not_wait() is None


def test_fork_guard_rejects_use_in_forked_child(monkeypatch):
    guard = ForkGuard()
    guard.check("server n1")

    monkeypatch.setattr("pyraft.runtime.process.process_identity", [0])

    with pytest.raises(ForkedProcessError, match="server n1"):
        guard.check("server n1")


def test_inbox_honors_a_deadline_that_passes_just_as_the_wait_begins(monkeypatch):
    monkeypatch.setattr("pyraft.runtime.threads.time", SimpleNamespace(monotonic=lambda: 0.0))
    for _ in range(20_000):
        assert ThreadInbox().take(1e-9) is None


# -- timed waits --


@pytest.mark.parametrize(
    "wait",
    [
        lambda seconds: ThreadInbox().take(later(seconds)),
        lambda seconds: RUNTIME.signal().wait(seconds),
        lambda seconds: RUNTIME.caller_signal().wait(seconds),
        lambda seconds: threading.main_thread().join(seconds),
    ],
    ids=["inbox", "signal", "caller", "join"],
)
def test_timed_waits_end_despite_handled_signals(wait):
    with signal_stream():
        assert in_thread(lambda: any(wait(seconds) for seconds in [0.003] * 20 + [0.05]))() is False


def test_event_put_at_any_point_of_a_timed_take_wakes_the_owner():
    def make():
        inbox, taken, deadline = ThreadInbox(), [], later()

        def check():
            assert taken == ["a"]
            assert time.monotonic() < deadline

        return lambda: taken.append(inbox.take(deadline)), lambda: inbox.put("a"), check

    interrupted_at_each_line(ThreadInbox.take, make)
