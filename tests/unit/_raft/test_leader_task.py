"""``Raft.run_on_leader``, in virtual time and on real clusters."""

import asyncio
import selectors
from contextlib import suppress
from datetime import timedelta
from functools import partial
from io import BytesIO

import pytest

from pyraft import ConfigError, Leadership, NotLeaderError, RaftFuture
from pyraft._raft.leader_task import LeaderTask
from pyraft.runtime import ThreadRuntime
from pyraft.testing import local_cluster
from tests.support import snapshot_histories as histories
from tests.support.clusters import WAIT_TIMEOUT, Recorder


class SkippingSelector(selectors.DefaultSelector):
    now = 0

    def select(self, timeout=None):
        assert timeout is not None and self.now < 1000, "the test would never end"
        self.now += timeout
        return super().select(0)


def run(main):
    """Run a coroutine on a loop whose clock jumps to the next timer."""
    loop = asyncio.SelectorEventLoop(selector := SkippingSelector())
    loop.time = lambda: selector.now
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(main)


def now():
    return asyncio.get_running_loop().time()


class Terms:
    """Leaderships that end at the given times."""

    def __init__(self, *ends):
        self.ends = ends

    async def __aiter__(self):
        for token, end in enumerate(self.ends, 1):
            lose = partial((lost := RaftFuture(ThreadRuntime())).set_result, None)
            loop = asyncio.get_running_loop()
            loop.call_at(end, lose) if end else loop.call_soon(lose)
            yield Leadership(token, lost)

    def close(self):
        pass


async def lead(work, *ends, interval=1, set_problem=lambda topic, text: None):
    await LeaderTask("n1", work, interval, set_problem).run(Terms(*ends))
    return now()


async def fail():
    raise KeyError("one bad record")


@pytest.mark.parametrize("interval", [3, "3s", timedelta(seconds=3)])
def test_each_call_has_its_own_task_and_a_pause_that_a_loss_ends(interval, caplog):
    async def work(token):
        calls[asyncio.current_task()] = token, now()
        assert len(asyncio.all_tasks()) == 3
        await asyncio.sleep(2)

    calls = {}
    assert run(lead(work, 8, 14, interval=interval)) == 14
    assert [*calls.values()] == [(1, 0), (1, 5), (2, 8), (2, 13)]
    assert not caplog.records


def test_no_call_begins_after_a_loss():
    calls = []
    run(lead(calls.append, 0))
    assert not calls


@pytest.mark.parametrize("dropped", [0, 2])
@pytest.mark.parametrize("has_failed_group", [False, True])
@pytest.mark.parametrize("cause", ["loss", "cancellation", "both", "two cancellations", "end of the loop"])
def test_a_call_is_canceled_every_five_seconds_and_awaited(caplog, cause, has_failed_group, dropped):
    async def work(token):
        if has_failed_group:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(fail())
        for _ in range(dropped + 1):
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(500)
            events.append(now())
        await asyncio.sleep(4)
        events.append("cleaned up")

    async def main():
        task = asyncio.create_task(lead(work, 10 if cause in ("loss", "both") else 900))
        task.add_done_callback(lambda _: events.append("canceled" if task.cancelled() else "returned"))
        for when in {"cancellation": [10], "both": [11], "two cancellations": [10, 11]}.get(cause, []):
            asyncio.get_running_loop().call_at(when, task.cancel)
        await asyncio.sleep(10 if cause == "end of the loop" else 100)
        assert cause == "end of the loop" or len(asyncio.all_tasks()) == 1

    events = []
    run(main())
    assert events == [
        *[10, 15, 20][: dropped + 1],
        "cleaned up",
        "returned" if cause == "loss" else "canceled",
    ]
    assert len(caplog.records) == caplog.text.count("canceled again") == dropped


def test_the_next_term_waits_for_the_previous_call():
    async def work(token):
        starts.append(now())
        try:
            await asyncio.sleep(500)
        finally:
            await asyncio.sleep(3)

    starts = []
    run(lead(work, 1, 10))
    assert starts == [0, 4]


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError, NotLeaderError, None])
def test_a_repeated_error_is_logged_once_a_minute_and_a_new_one_at_once(caplog, error):
    def work(token):
        if now() == 70:
            raise KeyError("another")
        if error:  # Otherwise, the result cannot be awaited.
            raise error(str(now()))

    run(lead(work, 100.5))
    assert [message.split("count=")[1].split()[0] for message in caplog.messages] == ["1", "61", "1"]
    assert caplog.records[0].exc_info[0] is (error or TypeError)
    assert caplog.records[0].levelname == ("WARNING" if error is NotLeaderError else "ERROR")


def test_bad_arguments_raise_without_waiting_for_the_start(tmp_path):
    raft = histories.member(tmp_path, Recorder)
    for interval in -1, None, True, "soon", float("nan"), float("inf"):
        with pytest.raises(ConfigError, match="interval must be"):
            run(raft.run_on_leader(asyncio.sleep, interval=interval))
    with pytest.raises(ConfigError, match="work must be a function"):
        run(raft.run_on_leader(None, interval=1))
    raft.shutdown().result(WAIT_TIMEOUT)


@pytest.mark.parametrize("end", ["stop before the start", "stop", "failure"])
def test_it_waits_for_the_start_and_returns_when_the_member_ends(tmp_path, end):
    class Failing(Recorder):
        def apply(self, log):
            raise MemoryError

    async def main():
        work = (lambda token: raft.apply(b"")) if end == "failure" else lambda token: raft.shutdown()
        task = asyncio.create_task(raft.run_on_leader(work, interval=0))
        await asyncio.sleep(0)
        assert not task.done()
        raft.shutdown() if end == "stop before the start" else raft.start()
        await asyncio.wait_for(task, WAIT_TIMEOUT)

    raft = histories.member(tmp_path, Failing)
    asyncio.run(main())
    assert raft.wait_stopped(WAIT_TIMEOUT)
    assert bool(raft.failure) == (end == "failure")


def test_the_work_moves_to_the_next_leader_with_a_higher_token():
    async def work(raft, token):
        await calls.put((raft, token))

    async def main():
        async with asyncio.timeout(WAIT_TIMEOUT), asyncio.TaskGroup() as tasks:
            for raft in members:
                tasks.create_task(raft.run_on_leader(partial(work, raft), interval=3600))
            leader, token = await calls.get()
            await leader.shutdown()
            assert (await calls.get())[1] > token
            for raft in members:
                raft.shutdown()

    calls = asyncio.Queue()
    with local_cluster(Recorder) as members:
        asyncio.run(main())


def problems_of(fails, *ends, interval=1):
    """Return the times at which a problem appears and disappears, if the calls fail while ``fails(now)``."""
    changes, texts = [], [None]

    async def work(token):
        if fails(now()):
            raise KeyError("password")

    def set_problem(topic, text):
        assert "password" not in (text or "")
        if text != texts[-1]:
            changes.append(now())
            texts.append(text)

    run(lead(work, *ends, interval=interval, set_problem=set_problem))
    return changes


def test_failures_are_a_problem_from_their_tenth_second_until_a_success():
    assert problems_of(lambda time: 2 <= time < 15 or 20 <= time < 40, 50.5) == [12, 15, 30, 40]


def test_each_leadership_counts_its_own_failures():
    assert problems_of(lambda time: True, 12.5, 18, 30.5) == [10, 12.5, 28, 30.5]


def test_passing_failures_are_no_problem():
    assert problems_of(lambda time: time % 9 != 0, 60.5) == []
    assert problems_of(lambda time: True, 500, interval=600) == []


def test_a_failing_task_is_in_the_status_until_it_is_canceled(monkeypatch):
    monkeypatch.setattr("pyraft._raft.leader_task._PROBLEM_SECONDS", 0)

    async def main(raft):
        async def succeed(token):
            pass

        failing, healthy = (
            asyncio.create_task(raft.run_on_leader(work, interval=0.01))
            for work in (lambda _: fail(), succeed)
        )
        async with asyncio.timeout(WAIT_TIMEOUT):
            while not raft.status().problems:
                await asyncio.sleep(0.01)
        for task in healthy, failing:
            (problem,) = raft.status().problems
            assert "keeps failing" in problem
            task.cancel()
            await asyncio.wait([task])
        assert not raft.status().problems

    with local_cluster(Recorder, size=1) as (raft,):
        asyncio.run(main(raft))


@pytest.fixture
def restorable():
    """A member, and a function that restores its backup."""
    with local_cluster(Recorder, size=1) as (raft,):
        raft.apply(b"saved").result(WAIT_TIMEOUT)
        raft.backup(file := BytesIO()).result(WAIT_TIMEOUT)
        raft.apply(b"later").result(WAIT_TIMEOUT)
        yield raft, lambda: raft.restore(BytesIO(file.getvalue()))


def applied(raft):
    return raft.read(lambda fsm: [*fsm.applied], WAIT_TIMEOUT).result()


async def first_call(raft, work):
    """Return the result of the first call of the leader's task ``work``, or raise its error."""
    outcome = asyncio.Future()

    async def once(token):
        try:
            outcome.set_result(await work())
        except BaseException as error:
            outcome.set_exception(AssertionError("canceled") if not isinstance(error, Exception) else error)
            raise

    task = asyncio.create_task(raft.run_on_leader(once, interval=3600))
    try:
        return await outcome
    finally:
        task.cancel()


@pytest.mark.parametrize("place", ["the call", "a task", "a thread", "async with"])
def test_code_that_a_restore_would_cancel_cannot_restore(restorable, place):
    raft, restore = restorable

    async def directly():
        await restore()

    async def in_block():
        async with await anext(raft.leaderships()):
            await restore()

    work = {
        "the call": directly,
        "a task": lambda: asyncio.create_task(directly()),
        "a thread": lambda: asyncio.to_thread(lambda: restore().result(WAIT_TIMEOUT)),
    }
    with pytest.raises(ConfigError, match="would restore again"):
        asyncio.run(first_call(raft, work[place]) if place in work else in_block())
    assert applied(raft) == [b"saved", b"later"]


@pytest.mark.parametrize("place", ["after the call", "after the block", "the task of another cluster"])
def test_code_that_a_restore_would_not_cancel_can_restore(restorable, place):
    raft, restore = restorable

    async def after_the_call():
        async def restore_later():
            await has_ended.wait()
            await restore()

        async def start():
            return asyncio.create_task(restore_later())

        has_ended = asyncio.Event()
        task = await first_call(raft, start)
        has_ended.set()
        await task

    async def after_the_block():
        async with await anext(raft.leaderships()):
            pass
        await restore()

    if place == "the task of another cluster":
        with local_cluster(Recorder, size=1) as (other,):
            asyncio.run(first_call(other, restore))
    else:
        asyncio.run(after_the_call() if place == "after the call" else after_the_block())
    assert applied(raft) == [b"saved"]
