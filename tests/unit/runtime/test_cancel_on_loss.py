"""``async with`` on a leadership or a lock, around code that drops or miscounts cancellations."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from itertools import count

import pytest

from pyraft import Leadership, LeadershipLostError, LockLostError, RaftError
from pyraft.runtime.waiters import CancelOnLoss
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("loss"), size=1) as (server,):
        yield server


@pytest.fixture(params=["leadership", "lock"])
def guarded(request, server):
    """A block that ends quietly at its loss, and yields ``lose`` and ``is_lost``.

    ``lose`` reports the loss on the loop's thread, so that a test decides the order of events.
    """

    @asynccontextmanager
    async def leadership():
        lost = client._context.new_future("leadership")
        async with Leadership(1, lost):
            yield lambda: lost.set_result(None), lost.done

    @asynccontextmanager
    async def lock():
        with pytest.raises(LockLostError):
            async with client.lock(next(names)) as hold:
                yield hold.lose, lambda: hold.is_lost

    names = (f"{request.node.name}/{number}" for number in count())
    with server.client(timeout=WAIT_TIMEOUT) as client:
        yield leadership if request.param == "leadership" else lock


async def wait():
    await asyncio.sleep(WAIT_TIMEOUT)
    pytest.fail("the block was not canceled")


async def turns(number):
    for _ in range(number):
        await asyncio.sleep(0)


async def fail():
    raise ConnectionError


async def directly(work):
    await work()


async def in_wait_for(work):
    await asyncio.wait_for(work(), 2 * WAIT_TIMEOUT)


async def in_task_group(work):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(work())


async def in_gather(work):
    await asyncio.gather(work(), return_exceptions=True)


SHAPES = [directly, in_wait_for, in_task_group, in_gather]


async def handle_failed_group():
    with suppress(ExceptionGroup):
        await in_task_group(fail)


async def omit_uncancel():
    asyncio.current_task().cancel()
    with suppress(asyncio.CancelledError):
        await wait()


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("miscount", [handle_failed_group, omit_uncancel])
def test_a_handled_cancellation_does_not_make_the_loss_cancel_the_whole_task(guarded, miscount, shape):
    async def main():
        async with guarded() as (lose, _):
            await miscount()
            lose()
            await shape(wait)

    asyncio.run(main())


async def time_out():
    await asyncio.wait_for(wait(), 0.001)


@pytest.mark.parametrize("work", [fail, time_out, lambda: in_task_group(fail)])
def test_the_loss_is_recognized_during_a_pause_in_an_error_handler(guarded, work):
    async def main():
        async with guarded() as (lose, _):
            try:
                await work()
            except OSError, ExceptionGroup:
                await omit_uncancel()
                lose()
                await asyncio.sleep(WAIT_TIMEOUT)
            pytest.fail("the block was not canceled")

    asyncio.run(main())


async def spin():
    while True:
        await asyncio.sleep(0)


async def clean_up_slowly():
    try:
        await wait()
    finally:
        await turns(10)


async def retry_the_cleanup():
    try:
        await wait()
    finally:
        try:
            await fail()
        except ConnectionError:
            await asyncio.sleep(0.005)


async def sleep_in_cleanup():
    try:
        await wait()
    finally:
        await asyncio.sleep(0.005)


async def in_error_handler(work):
    try:
        await fail()
    except ConnectionError:
        await work()


@pytest.mark.parametrize("shape", [*SHAPES, in_error_handler])
@pytest.mark.parametrize("cause", ["cancel", "cancel after a miscount", "timeout"])
def test_an_outside_cancellation_that_coincides_with_the_loss_propagates(guarded, cause, shape):
    async def interrupt(cancel, lose, lead):
        await turns(3)
        cancel()
        await turns(lead)
        lose()

    async def main(work, lead):
        task = asyncio.current_task()
        async with asyncio.timeout(None) as timeout, guarded() as (lose, _):
            if cause == "cancel after a miscount":
                await omit_uncancel()
            cancel = (lambda: timeout.reschedule(0)) if cause == "timeout" else task.cancel
            others.append(asyncio.create_task(interrupt(cancel, lose, lead)))
            await shape(work)

    others = []
    for work in wait, spin, clean_up_slowly, retry_the_cleanup, sleep_in_cleanup:
        for lead in 0, 1, 4:
            with pytest.raises(TimeoutError if cause == "timeout" else asyncio.CancelledError):
                asyncio.run(main(work, lead))


def test_a_loss_that_may_hide_another_cancellation_propagates_with_a_warning(guarded, caplog):
    async def main():
        async with guarded() as (lose, _):
            await omit_uncancel()
            lose()
            await in_error_handler(lambda: in_task_group(wait))

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert "stays canceled" in caplog.text


def test_a_cancellation_that_merges_with_that_of_the_loss_propagates(guarded):
    async def cancel_next(task):
        while task.cancelling() < 2:
            await asyncio.sleep(0)
        task.cancel()

    async def main():
        async with guarded() as (lose, _):
            await omit_uncancel()
            lose()
            other = asyncio.create_task(cancel_next(asyncio.current_task()))
            await in_task_group(clean_up_slowly)
        other.cancel()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())


@pytest.mark.parametrize("shape", SHAPES)
def test_a_loop_that_tests_the_loss_ends_when_its_command_fails_at_the_same_time(guarded, shape):
    async def main(delay, pause):
        async def command():
            lose()
            await turns(delay)
            raise LeadershipLostError("the leader stepped down")

        async with guarded() as (lose, is_lost):
            while not is_lost():
                try:
                    await shape(command)
                except* RaftError:
                    pass
                await turns(pause)
        await turns(3)  # No cancellation is left pending.

    for delay in range(3):
        for pause in 0, 3:
            asyncio.run(main(delay, pause))


def test_a_loss_that_is_reported_twice_cancels_once():
    async def main():
        guard = CancelOnLoss()
        guard.on_lost()
        guard.on_lost()
        with pytest.raises(asyncio.CancelledError) as canceled:
            await wait()
        await turns(3)
        assert guard.disarm(canceled.value)
        assert not guard.task.cancelling()

    asyncio.run(main())


@pytest.mark.parametrize("run", [lambda work: work, asyncio.create_task], ids=["inline", "own task"])
@pytest.mark.parametrize("miscounts", [False, True])
@pytest.mark.parametrize("moment", ["during the wait", "before the wait", "with another future"])
def test_the_cleanup_after_a_wait_for_a_lost_leadership_runs_to_its_end(server, moment, miscounts, run):
    async def work(lost, lose):
        other = client._context.new_future("other")
        waiter = asyncio.ensure_future(other)
        await (omit_uncancel() if miscounts else turns(1))
        if moment == "with another future":
            asyncio.get_running_loop().call_soon(other.set_result, None)
        lose() if moment == "before the wait" else asyncio.get_running_loop().call_soon(lose)
        try:
            await lost
        finally:
            await turns(5)
            events.append("cleaned up")
            waiter.cancel()

    async def main():
        async with Leadership(1, client._context.new_future("leadership")) as leadership:
            await run(work(leadership.lost, lambda: leadership.lost.set_result(None)))
        assert not leadership.lost._guards
        await turns(3)

    events = []
    with server.client(timeout=WAIT_TIMEOUT) as client:
        asyncio.run(main())
    assert events == ["cleaned up"]


async def next_statement(lost, events):
    await lost
    events.append("stopped")


async def plain_finally(lost, events):
    try:
        await lost
    finally:
        events.append("stopped")


async def awaiting_finally(lost, events):
    try:
        await lost
    finally:
        events.append("stopping")
        await turns(5)
        events.append("stopped")


async def except_clause(lost, events):
    try:
        await lost
    except asyncio.CancelledError:
        events.append("stopped")
        raise


async def pausing_loop(lost, events):
    for _ in range(3):
        await lost
        events.append("step")
        await turns(1)


@pytest.mark.parametrize("run", [lambda work: work, asyncio.create_task], ids=["inline", "own task"])
@pytest.mark.parametrize("kind", ["leadership", "lock", "semaphore"])
@pytest.mark.parametrize(
    ("style", "with_lock", "with_leadership"),
    [
        (next_statement, ["stopped"], []),
        (plain_finally, ["stopped"], ["stopped"]),
        (awaiting_finally, ["stopping"], ["stopping", "stopped"]),
        (except_clause, [], ["stopped"]),
        (pausing_loop, ["step"], []),
    ],
)
def test_each_style_of_stopping_keeps_its_released_behavior(
    server, style, with_lock, with_leadership, kind, run
):
    async def work(held):
        lose = (lambda: held.lost.set_result(None)) if kind == "leadership" else held.lose
        asyncio.get_running_loop().call_soon(lose)
        await style(held.lost, events)

    async def main(block):
        try:
            async with block as held:
                await run(work(held))
        finally:
            await turns(5)
            events.append("around the block")

    events = []
    with server.client(timeout=WAIT_TIMEOUT) as client:
        if kind == "leadership":
            asyncio.run(main(Leadership(1, client._context.new_future("leadership"))))
        else:
            with pytest.raises(LockLostError):
                asyncio.run(main(client.lock(kind, slots=1 + (kind == "semaphore"))))
    assert events == [*(with_leadership if kind == "leadership" else with_lock), "around the block"]


def test_a_waiter_on_another_loop_does_not_cancel_from_its_thread(server):
    async def wait(lost):
        await lost

    async def main():
        async with Leadership(1, client._context.new_future("leadership")) as leadership:
            leadership.lost.set_result(None)
            with ThreadPoolExecutor() as pool:
                pool.submit(asyncio.run, wait(leadership.lost)).result(WAIT_TIMEOUT)
            return asyncio.current_task().cancelling()

    with server.client(timeout=WAIT_TIMEOUT) as client:
        assert asyncio.run(main()) == 0


def test_a_release_inside_the_block_cancels_nothing(server):
    async def main():
        async with client.lock("released") as hold:
            await hold.release()
            await hold.lost
            await turns(3)
            return "finished"

    with server.client(timeout=WAIT_TIMEOUT) as client:
        assert asyncio.run(main()) == "finished"


def test_loss_callbacks_run_after_lost_is_done_even_if_its_waiter_releases_the_hold(server):
    with server.client(timeout=WAIT_TIMEOUT) as client:
        hold, seen = client.lock("callbacks").acquire().result(), []
        hold.when_lost(lambda: seen.append(hold.lost.done()))
        hold.lost.add_waker(hold.release)
        hold.lose()
    assert seen == [True]
