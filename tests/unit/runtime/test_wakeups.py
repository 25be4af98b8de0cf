"""Tests for the wakeup chain, which wakes a few threads at a time to avoid a thundering herd and loses none."""

import random
import sys
import threading
from contextlib import suppress
from functools import partial

import pytest

from pyraft.futures import ApplyFuture, RaftFuture
from pyraft.runtime.threads import CallerSignal, ThreadRuntime
from pyraft.runtime.wakeups import _STALL_TIMEOUT, _WIDE_WAKEUPS, WIDTH, WakeupChain
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.interrupting import interrupted_at_each_line
from tests.support.threads import in_thread


@pytest.fixture(autouse=True)
def no_fallback_polling(monkeypatch):
    """Disable fallback polling, which would hide a lost wakeup by merely delaying it."""
    monkeypatch.setattr(CallerSignal, "LOOKS_EVERY", 10 * WAIT_TIMEOUT)


def are_all_free(lanes):
    return len(lanes._free) >= WIDTH  # two threads releasing at once may both add a lane


class Sleeper:
    def __init__(self, is_asleep=True):
        self.is_asleep = is_asleep
        self.times_woken = 0

    def wake(self):
        self.times_woken += 1
        return self.is_asleep


def crowd(count):
    lanes, sleepers = WakeupChain(), [Sleeper() for _ in range(count)]
    for sleeper in sleepers:
        lanes.wake(sleeper)
    return lanes, sleepers


def woken(sleepers):
    return [sleeper.times_woken for sleeper in sleepers]


@pytest.mark.parametrize("count", [1, WIDTH, WIDTH + 1, 100])
def test_one_waiter_per_lane_is_woken_at_once(count):
    _, sleepers = crowd(count)

    assert woken(sleepers) == [1] * min(count, WIDTH) + [0] * (count - WIDTH)


def test_each_woken_waiter_wakes_the_next_exactly_once():
    lanes, sleepers = crowd(100)

    for done in range(100):
        assert sum(woken(sleepers)) == min(done + WIDTH, 100)
        lanes.wake_next()

    assert woken(sleepers) == [1] * 100
    _, again = lanes, [Sleeper() for _ in range(WIDTH + 1)]
    for sleeper in again:
        lanes.wake(sleeper)
    assert woken(again) == [1] * WIDTH + [0]  # all lanes are free again, with no extras


def test_waiter_that_already_left_is_skipped():
    lanes, _ = crowd(WIDTH)
    gone, next = Sleeper(is_asleep=False), Sleeper()
    lanes.wake(gone)
    lanes.wake(next)

    lanes.wake_next()

    assert woken([gone, next]) == [1, 1]


def test_lane_is_freed_when_no_waiter_is_asleep():
    lanes = WakeupChain()
    for _ in range(3 * WIDTH):
        lanes.wake(Sleeper(is_asleep=False))
    sleeper = Sleeper()

    lanes.wake(sleeper)

    assert sleeper.times_woken == 1


def test_lost_lanes_are_restored():
    lanes, sleepers = crowd(3 * WIDTH)  # none of the woken waiters passes its lane on

    lanes.reset_lanes()
    assert woken(sleepers) == [1] * 2 * WIDTH + [0] * WIDTH
    for _ in range(3 * WIDTH):  # now all of them do
        lanes.wake_next()

    assert woken(sleepers) == [1] * 3 * WIDTH
    assert len(lanes._free) == WIDTH


@pytest.mark.parametrize(
    ("function", "is_freed_first"),
    [(WakeupChain.wake_next, True), (WakeupChain.wake, False)],
)
def test_waiter_arriving_while_only_lane_is_released_gets_it(function, is_freed_first):
    def make():
        lanes, _ = crowd(WIDTH)  # only one of them passes its lane on
        late = Sleeper()

        def check():
            assert late.times_woken == 1
            lanes.wake_next()
            assert len(lanes._free) == 1

        both = lanes.wake_next, lambda: lanes.wake(late)
        return *(both if is_freed_first else both[::-1]), check

    interrupted_at_each_line(function, make)


# -- the callback for an empty queue --


def called(calls, name="done"):
    return lambda: calls.append(name)


def test_callback_is_not_registered_when_no_waiter_is_pending():
    calls = []

    assert not WakeupChain().call_when_empty(called(calls))

    assert calls == []


@pytest.mark.parametrize("width", [1, WIDTH])
@pytest.mark.parametrize("count", [1, 2, WIDTH + 1])
def test_callback_runs_once_when_queue_drains(width, count):
    lanes, calls = WakeupChain(width), []
    for _ in range(count):
        lanes.wake(Sleeper())
    assert lanes.call_when_empty(called(calls))
    left = max(count - width, 0)  # still queued; the others are already waking

    for _ in range(left):
        lanes.wake_next()
    assert calls == []
    for _ in range(count - left):
        lanes.wake_next()

    assert calls == ["done"]
    assert not lanes.call_when_empty(called(calls))


def test_second_callback_replaces_the_first():
    lanes, calls = WakeupChain(1), []
    lanes.wake(Sleeper())
    assert lanes.call_when_empty(called(calls, "first"))
    assert lanes.call_when_empty(called(calls, "second"))

    lanes.wake_next()

    assert calls == ["second"]


@pytest.mark.parametrize(
    ("function", "is_asked_first"),
    [(WakeupChain.call_when_empty, True), (WakeupChain.wake_next, False), (WakeupChain._handle_empty, False)],
)
def test_callback_racing_with_last_waiter_runs_if_and_only_if_registered(function, is_asked_first):
    def make():
        lanes, calls, answers = WakeupChain(1), [], []
        lanes.wake(Sleeper())

        def ask():
            answers.append(lanes.call_when_empty(called(calls)))

        def check():
            assert calls == ["done"] * answers[0]
            assert not lanes._on_empty

        both = ask, lanes.wake_next
        return *(both if is_asked_first else both[::-1]), check

    interrupted_at_each_line(function, make)


# -- narrow lanes --


def narrow(count):
    lanes, sleepers = WakeupChain(1), [Sleeper() for _ in range(count)]
    for sleeper in sleepers:
        lanes.wake(sleeper)
    return lanes, sleepers


def test_hurried_chain_widens_and_later_narrows_again():
    lanes, sleepers = narrow(200)

    lanes.hurry()
    assert sum(woken(sleepers)) == 1 + WIDTH
    assert not lanes.call_when_empty(lambda: pytest.fail("the callback must not run"))
    for _ in range(200 + 1):  # including the waiter woken before hurry()
        lanes.wake_next()
    assert woken(sleepers) == [1] * 200

    later = [Sleeper() for _ in range(_WIDE_WAKEUPS)]
    for sleeper in later:
        lanes.wake(sleeper)
        lanes.wake_next()
    for _ in range(WIDTH):  # use up the free lanes
        lanes.wake(Sleeper())
        lanes.wake_next()
    last = [Sleeper() for _ in range(3)]
    for sleeper in last:
        lanes.wake(sleeper)
    assert woken(last) == [1, 0, 0]
    assert lanes.call_when_empty(lambda: None)


def test_only_lane_is_restored_after_chain_stalls():
    lanes, sleepers = narrow(4)
    lanes.poll(100.0)
    lanes.poll(100.1)  # too soon to count as a stall
    assert sum(woken(sleepers)) == 1

    lanes.poll(100.0 + _STALL_TIMEOUT)
    assert sum(woken(sleepers)) == 2
    lanes.poll(100.1 + _STALL_TIMEOUT)
    assert sum(woken(sleepers)) == 2
    lanes.poll(100.3 + 2 * _STALL_TIMEOUT)
    assert sum(woken(sleepers)) == 3
    for _ in range(3):  # the delayed waiters finally continue
        lanes.wake_next()

    assert woken(sleepers) == [1] * 4
    lanes.wake_next()
    assert len(lanes._free) == 1


def test_chain_that_makes_progress_is_not_repaired():
    lanes, sleepers = narrow(9)
    for number in range(5):
        lanes.poll(100.0 + number)
        lanes.wake_next()

    assert sum(woken(sleepers)) == 6


def test_lost_lane_is_restored_when_queue_is_empty():
    lanes, _ = narrow(1)
    lanes.poll(100.0)
    lanes.poll(101.0)
    lanes.poll(102.0)

    assert len(lanes._free) == 1


def test_opened_chain_stays_wide():
    lanes, sleepers = narrow(WIDTH)
    lanes.widen_permanently()
    assert woken(sleepers) == [1] * WIDTH
    for _ in range(WIDTH):
        lanes.wake_next()
    for _ in range(3):
        for sleeper in sleepers:
            lanes.wake(sleeper)
        for _ in sleepers:
            lanes.wake_next()

    assert woken(sleepers) == [4] * WIDTH
    assert len(lanes._free) == WIDTH


# -- CallerSignal --


def signals(count):
    lanes = WakeupChain()
    return lanes, [CallerSignal(lanes) for _ in range(count)]


def test_wait_on_set_signal_returns_immediately():
    lanes, [signal] = signals(1)
    signal.set()
    signal.set()

    assert signal.wait(0)
    assert signal.wait()
    assert len(lanes._free) == WIDTH


@pytest.mark.parametrize("timeout", [0, -5, 0.001])
def test_signal_can_be_waited_for_again_after_timeout(timeout):
    lanes, [signal] = signals(1)

    assert not signal.wait(timeout)
    again = in_thread(signal.wait)
    signal.set()

    assert again()
    assert len(lanes._free) == WIDTH


def all_are_woken(lanes, crowd):
    waiting = [in_thread(signal.wait) for signal in crowd]
    eventually(lambda: all(hasattr(signal, "_waiting") for signal in crowd), "all waiters are asleep")

    for signal in crowd:
        signal.set()

    assert all(joined() for joined in waiting)
    eventually(lambda: are_all_free(lanes), "the lanes are free again")


def test_all_of_many_waiters_are_woken():
    lanes, crowd = signals(200)
    all_are_woken(lanes, crowd)


def waits_at_most(signal, seconds):
    signal.wait(seconds)
    return True


def test_timed_out_waits_do_not_block_other_waiters():
    lanes, patient = signals(20)
    hasty = [CallerSignal(lanes) for _ in range(100)]
    rng = random.Random(1)
    joined = [in_thread(lambda s=s: s.wait()) for s in patient]
    joined_hasty = [in_thread(partial(waits_at_most, s, rng.random() / 50)) for s in hasty]
    both = [*patient, *hasty]
    rng.shuffle(both)

    for signal in both:
        signal.set()

    assert all(each() for each in [*joined, *joined_hasty])
    eventually(lambda: are_all_free(lanes), "the lanes are free again")


def test_interrupted_wait_wakes_next_waiter():
    lanes, [interrupted, next] = signals(2)
    lanes._free.clear()  # all lanes are in use, one by the first signal's waiter

    class Interrupting:
        def acquire(self, blocking, timeout):
            assert interrupted.wake()  # it gets a lane just before the interrupt
            raise KeyboardInterrupt

        def release(self):
            pass

    interrupted._lock = Interrupting()
    waiting = in_thread(lambda: next.wait())
    eventually(lambda: hasattr(next, "_waiting"), "the waiter is asleep")
    next.set()

    with pytest.raises(KeyboardInterrupt):
        interrupted.wait()

    assert waiting()


def test_waiter_that_is_not_woken_polls_and_repairs_lanes(monkeypatch):
    monkeypatch.setattr(CallerSignal, "LOOKS_EVERY", 0.01)
    lanes, crowd = signals(3 * WIDTH)
    lanes._free.clear()  # all lanes are lost
    all_are_woken(lanes, crowd)


@pytest.mark.parametrize(
    "function", [CallerSignal.wait, CallerSignal._sleep, CallerSignal.set, CallerSignal.wake]
)
@pytest.mark.parametrize("intruder", ["sets it", "wakes it", "waits"])
def test_set_and_wait_can_interleave_at_any_line(function, intruder):
    def make():
        lanes, [signal, other] = signals(2)
        other_waits = threading.Event()

        def run():
            signal.wait(0.01)
            signal.set()
            signal.wait(0.01)

        intrusions = {
            "sets it": signal.set,
            "wakes it": signal.wake,
            "waits": lambda: (other.set(), other.wait(), other_waits.set()),
        }

        def check():
            assert signal.wait(0)
            assert intruder != "waits" or other_waits.is_set()
            fresh = CallerSignal(lanes)
            waiting = in_thread(lambda: fresh.wait())
            fresh.set()
            assert waiting()

        return run, intrusions[intruder], check

    interrupted_at_each_line(function, make)


def test_timeout_or_poll_during_progress_does_not_repair_lanes(monkeypatch):
    monkeypatch.setattr(WakeupChain, "reset_lanes", lambda lanes: pytest.fail("nothing was lost"))
    monkeypatch.setattr(CallerSignal, "LOOKS_EVERY", 0.01)
    lanes, [hasty, looks] = signals(2)
    lanes._free.clear()  # other waiters hold all lanes

    def is_set_too_late(signal, then):
        class Lock:
            def acquire(self, blocking, timeout):
                signal.set()
                then()
                return False

            def release(self):
                pass

        return Lock()

    lanes.wake(Sleeper())  # woken in the meantime
    hasty._lock = is_set_too_late(hasty, lambda: None)
    looks._lock = is_set_too_late(looks, lanes.wake_next)

    assert hasty.wait(0.001)
    assert looks.wait()


@pytest.fixture
def repair_forbidden(monkeypatch):
    monkeypatch.setattr(CallerSignal, "LOOKS_EVERY", WAIT_TIMEOUT / 4)
    monkeypatch.setattr(WakeupChain, "reset_lanes", lambda lanes: pytest.fail("the wakeup was lost"))


@pytest.mark.usefixtures("repair_forbidden")
@pytest.mark.parametrize("function", [CallerSignal.wait, CallerSignal._sleep])
def test_set_at_any_point_during_wait_wakes_waiter(function):
    def make():
        _, [signal] = signals(1)
        ended = []

        def check():
            assert ended == [True]

        return lambda: ended.append(signal.wait()), signal.set, check

    interrupted_at_each_line(function, make)


@pytest.mark.usefixtures("repair_forbidden")
@pytest.mark.parametrize(
    "function", [CallerSignal.set, CallerSignal.wake, WakeupChain.wake, WakeupChain.wake_next]
)
def test_wait_starting_at_any_point_during_set_returns(function):
    def make():
        _, [signal] = signals(1)
        ended = []

        def check():
            assert ended == [True]

        return signal.set, lambda: ended.append(signal.wait()), check

    interrupted_at_each_line(function, make)


@pytest.mark.parametrize("kind", [RaftFuture, ApplyFuture])
def test_many_callers_all_receive_their_results(kind):
    runtime = ThreadRuntime()
    futures = [kind(runtime) for _ in range(200)]
    waiting = [in_thread(lambda future=future: future.result()) for future in futures]
    for number, future in enumerate(futures):
        future.set_result(number)

    assert [joined() for joined in waiting] == list(range(200))


@pytest.mark.parametrize(("held", "free"), [(ApplyFuture, RaftFuture), (RaftFuture, ApplyFuture)])
def test_command_waiters_and_other_waiters_do_not_block_each_other(held, free):
    runtime = ThreadRuntime()
    lanes = runtime._command_chain if held is ApplyFuture else runtime._chain
    lanes._free.clear()  # other waiters hold all lanes
    late, soon = held(runtime), free(runtime)
    waiting, done = in_thread(late.result), in_thread(soon.result)

    late.set_result(1)
    soon.set_result(2)

    assert done() == 2
    lanes.reset_lanes()
    assert waiting() == 1


def test_runtime_tracks_and_hurries_pending_callers():
    runtime, calls = ThreadRuntime(), []
    futures = [ApplyFuture(runtime) for _ in range(3)]
    waiting = [in_thread(future.result) for future in futures]
    eventually(lambda: all(future._signal is not None for future in futures), "all waiters are registered")
    assert not runtime.after_callers(called(calls))
    other = runtime.caller_signal()
    in_thread(other.wait)
    runtime._chain._free.clear()
    other.set()
    assert not runtime.after_callers(called(calls))  # other waiters will not submit commands
    runtime._command_chain._free.clear()  # other waiters hold all lanes
    for number, future in enumerate(futures):
        future.set_result(number)

    assert runtime.after_callers(called(calls))
    runtime.hurry_callers()

    assert [joined() for joined in waiting] == [0, 1, 2]
    eventually(lambda: calls == ["done"], "the callback runs")


def test_application_main_thread_bypasses_wakeup_chain():
    """Signal handlers on that thread may also wait, and an interrupt would lose the next waiter's wakeup."""
    runtime = ThreadRuntime()
    runtime._command_chain._free.clear()
    assert threading.current_thread() is threading.main_thread()
    signal = runtime.caller_signal(is_command=True)

    waker = in_thread(signal.set)

    assert signal.wait(WAIT_TIMEOUT)
    waker()
    assert not runtime._command_chain._waiters


@pytest.mark.parametrize("is_command", [True, False])
def test_runtime_restores_lost_lanes(monkeypatch, is_command):
    monkeypatch.setattr("pyraft.runtime.wakeups._STALL_TIMEOUT", 0.0)
    runtime = ThreadRuntime()
    made = []
    in_thread(lambda: made.append(runtime.caller_signal(is_command)))()
    lanes = made[0]._chain
    lanes._free.clear()
    waiting = in_thread(lambda: made[0].wait())
    eventually(lambda: hasattr(made[0], "_waiting"), "the waiter is asleep")
    made[0].set()

    runtime.look_after_callers()
    runtime.look_after_callers()

    assert waiting()


def test_command_chain_has_one_lane_and_other_chain_has_many():
    runtime = ThreadRuntime()

    assert len(runtime._command_chain._free) == 1
    assert len(runtime._chain._free) == WIDTH


def wait_and_resolve(future, timeout=WAIT_TIMEOUT):
    """Block on ``future`` until another thread resolves it, and return the signal that this thread slept on."""

    def resolve():
        eventually(lambda: is_asleep(caller), "the caller is asleep")
        signal = future._signal
        future.set_result("own")
        return signal

    caller = threading.get_ident()
    resolved = in_thread(resolve)
    assert future.result(timeout) == "own"
    return resolved()


def is_asleep(ident):
    return sys._current_frames()[ident].f_code is CallerSignal._sleep.__code__


def test_thread_reuses_its_signal_across_runtimes_and_chains():
    def call():
        first, second = ThreadRuntime(), ThreadRuntime()
        signal = wait_and_resolve(ApplyFuture(first))
        assert wait_and_resolve(RaftFuture(second), None) is signal
        assert (first._command_chain.moved, second._chain.moved) == (1, 1)
        return True

    assert in_thread(call)() is True


def test_future_whose_wait_timed_out_cannot_end_a_later_wait():
    def call():
        runtime = ThreadRuntime()
        wait_and_resolve(ApplyFuture(runtime))
        abandoned = ApplyFuture(runtime)
        with pytest.raises(TimeoutError):
            abandoned.result(0.001)
        later = runtime.caller_signal(True)
        abandoned.set_result("late")
        return later.wait(0)

    assert in_thread(call)() is False


@pytest.mark.parametrize("timeout", [0.001, 0])
@pytest.mark.parametrize("function", [RaftFuture._wait, CallerSignal.wait, CallerSignal._sleep])
def test_completion_at_any_point_of_a_wait_leaves_no_wakeup_for_the_next(function, timeout):
    def make():
        runtime = ThreadRuntime()
        runtime._main_ident = None  # any thread joins the chain
        future, following = ApplyFuture(runtime), []

        def run():
            with suppress(TimeoutError):
                future.result(timeout)
            following.append(runtime.caller_signal(True))

        def check():
            assert future.done()
            assert not following[0]._lock.acquire(False)
            assert not following[0].wait(0)

        return run, lambda: future.set_result(None), check

    interrupted_at_each_line(function, make)
