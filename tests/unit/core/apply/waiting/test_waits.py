"""``leaderships``, ``read(until=...)``, ``when_applied`` and ``when_stopped`` on real threads and in asyncio."""

import ast
import asyncio
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest

from pyraft import ConfigError, FSMFailedError, RaftError, RaftShutdownError, ReadTimeoutError
from pyraft.core.apply.waiting.index_waits import IndexWaits
from pyraft.runtime import ThreadRuntime
from tests.support.clusters import (
    WAIT_TIMEOUT,
    Cluster,
    GatedRecorder,
    Recorder,
    eventually,
    start_single_server,
)
from tests.support.doc_pages import BLOCKS


@pytest.fixture
def cluster():
    with Cluster().start() as cluster:
        yield cluster


@pytest.fixture
def raft():
    with start_single_server() as raft:
        yield raft


def count(fsm):
    return len(fsm.applied)


def waiting(raft):
    return len(raft._node.context.fsm.waiting_reads or ())


def test_the_loss_cancels_the_block_and_the_loop_goes_on(cluster):
    leader = cluster.leader()
    other = cluster.followers(leader)[0]

    async def main():
        tokens = asyncio.Queue()

        async def lead(raft):
            async for leadership in raft.leaderships():
                async with leadership:
                    tokens.put_nowait(leadership.token)
                    await asyncio.Event().wait()
                assert leadership.lost.done()
                assert not asyncio.current_task().cancelling()

        tasks = [asyncio.create_task(lead(member.raft)) for member in (leader, other)]
        seen = [await tokens.get()]
        for source, target in (leader, other), (other, leader):
            await source.raft.leadership_transfer(target.id)
            seen.append(await tokens.get())
        await asyncio.gather(leader.raft.shutdown(), other.raft.shutdown(), *tasks)
        assert seen == sorted(set(seen))

    asyncio.run(main())


def test_the_manuals_thread_recipe_survives_errors_follows_the_leader_and_ends_at_shutdown():
    [recipe] = [ast.parse(block.code) for block in BLOCKS if "def run_on_leader" in block.code]
    del recipe.body[-2:]  # These statements need the page's simulated cluster.
    exec(compile(recipe, "recipe", "exec"), names := {})
    first_states = {}

    def run(member):
        def work(token):
            first_states.setdefault(token, count(member.fsm))
            raise (KeyError if count(member.fsm) == 1 else RaftError)("one bad record, or a change of leader")

        names["run_on_leader"](member.raft, work)

    with ThreadPoolExecutor(3) as pool, Cluster().start() as cluster:
        tasks = [pool.submit(run, member) for member in cluster.members.values()]
        for writes in 1, 2:
            cluster.write()
            cluster.leader().raft.leadership_transfer().result(WAIT_TIMEOUT)
            token = next(cluster.leader().raft.leaderships()).token
            eventually(lambda token=token: token in first_states, "the new leader works")
            assert first_states[token] == writes
    assert [task.result() for task in tasks] == [None] * 3


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_block_absorbs_no_other_cancellation(raft, is_lost):
    async def main():
        async with await anext(raft.leaderships()):
            try:
                if is_lost:
                    raft.shutdown()
                    await asyncio.Event().wait()
            finally:
                asyncio.current_task().cancel()
                await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())


@pytest.mark.parametrize(
    "error",
    [KeyError(), TimeoutError(), RaftError("cleanup failed"), ExceptionGroup("tasks", [KeyError()])],
    ids=repr,
)
def test_the_block_does_not_absorb_an_error_that_follows_its_cancellation(raft, error):
    async def main():
        with pytest.raises(type(error)):
            async with await anext(raft.leaderships()):
                raft.shutdown()
                try:
                    await asyncio.Event().wait()
                finally:
                    raise error
        assert not asyncio.current_task().cancelling()

    asyncio.run(main())


def test_a_block_that_has_ended_is_not_canceled_and_a_late_one_is(raft):
    async def main():
        async with await anext(raft.leaderships()) as leadership:
            pass
        await raft.shutdown()
        async with leadership:
            await asyncio.Event().wait()
        with pytest.raises(KeyError):
            async with leadership:
                raise KeyError
        await asyncio.sleep(0)

    asyncio.run(main())


def test_a_term_is_yielded_once_and_close_ends_the_wait(raft):
    leaderships = raft.leaderships()
    leadership = next(leaderships)
    raft.apply(b"a").result(WAIT_TIMEOUT)
    assert next(raft.leaderships()).token == leadership.token
    with ThreadPoolExecutor(1) as pool:
        rest = pool.submit(list, leaderships)
        eventually(lambda: raft._node.context.leaderships.waiters.signals)
        leaderships.close()
        assert rest.result(WAIT_TIMEOUT) == []
    assert not leadership.lost.done()


def test_many_reads_on_a_follower_each_end_with_an_accepted_result(cluster):
    follower = cluster.followers(cluster.leader())[0].raft
    reads = [follower.read(count, until=(number % 5).__le__) for number in range(500)]
    eventually(lambda: waiting(follower) == 400)
    cluster.write(4)
    assert all(read.result(WAIT_TIMEOUT) >= number % 5 for number, read in enumerate(reads))
    eventually(lambda: not waiting(follower))


async def coroutine(value):
    return value


@pytest.mark.parametrize(
    ("function", "until", "error"),
    [
        (lambda fsm: 0 / (1 - count(fsm)), bool, ZeroDivisionError),
        (count, lambda number: 0 / (1 - number), ZeroDivisionError),
        (lambda fsm: count(fsm) and (each for each in fsm.applied), bool, ConfigError),
        (count, lambda number: number and coroutine(False), ConfigError),
    ],
)
def test_an_error_in_either_function_fails_the_read(raft, function, until, error):
    early = raft.read(function, until=until)
    eventually(lambda: waiting(raft))
    raft.apply(b"a").result(WAIT_TIMEOUT)
    for read in early, raft.read(function, until=until):
        assert isinstance(read.exception(WAIT_TIMEOUT), error)


def test_invalid_arguments_raise_at_once(raft):
    for call in (
        lambda: raft.read(count, until=True),
        lambda: raft.when_applied("7"),
        lambda: raft.when_applied(0, []),
    ):
        with pytest.raises(ConfigError):
            call()


def test_timeouts_and_shutdown_do_not_wait_for_a_blocked_apply():
    with start_single_server(fsm := GatedRecorder()) as raft:
        timed, endless = (raft.read(count, timeout, until=bool) for timeout in (0.3, None))
        raft.read(count).result(WAIT_TIMEOUT)
        index = raft.last_index + 1
        raft.apply(b"a")
        applied = raft.when_applied(index)
        assert isinstance(timed.exception(WAIT_TIMEOUT), ReadTimeoutError)
        assert isinstance(raft.when_applied(index, 0.01).exception(WAIT_TIMEOUT), TimeoutError)
        raft.shutdown(2 * WAIT_TIMEOUT)
        for future in endless, applied:
            assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError)
        fsm.gate.set()
    for future in raft.read(count, until=bool), raft.when_applied(index + 1):
        assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError)
    assert not raft._node.context.fsm.waits.awaited


@pytest.mark.parametrize("has_quorum", [True, False])
def test_canceling_the_last_task_ends_the_read_and_frees_it(cluster, has_quorum):
    leader = cluster.leader()
    raft = cluster.followers(leader)[0].raft
    if not has_quorum:
        cluster.stop(leader.id, cluster.followers(leader)[1].id)

    async def main():
        read = raft.read(count, until=bool)
        tasks = [asyncio.ensure_future(read) for _ in range(2)]
        await (raft.read(count) if has_quorum else asyncio.sleep(0))
        await asyncio.sleep(0)
        for task in tasks:
            assert not read.done()
            task.cancel()
            await asyncio.wait([task])
        assert isinstance(read.exception(), RaftError)
        return weakref.ref(read)

    read = asyncio.run(main())
    eventually(lambda: gc.collect() >= 0 and read() is None, "the read is freed", pause=0.1)
    eventually(lambda: not raft._node.reader._waiting + raft._node.reader._in_round, "no round is repeated")


def test_a_coroutine_reads_its_write_on_a_follower(cluster):
    leader = cluster.leader()
    follower = cluster.followers(leader)[0]

    async def main():
        await (written := leader.raft.apply(b"a"))
        for _ in range(2):
            await follower.raft.when_applied(written.index, WAIT_TIMEOUT)
            assert follower.fsm.applied == [b"a"]

    asyncio.run(main())


def test_when_stopped_resolves_after_a_shutdown_and_raises_a_failure(raft):
    class Failing(Recorder):
        def apply(self, log):
            raise MemoryError

    stopped = raft.when_stopped()
    raft.apply(b"a").result(WAIT_TIMEOUT)
    assert not stopped.done()
    raft.shutdown()
    assert stopped.result(WAIT_TIMEOUT) is None
    with start_single_server(Failing()) as failing:
        failing.apply(b"a")
        assert isinstance(failing.when_stopped().exception(WAIT_TIMEOUT), FSMFailedError)


def test_a_batch_visits_only_the_waiters_that_it_reaches():
    class Unlisted(dict):
        def __iter__(self):
            assert applied.index > 1000, "a small batch scans all waiters"
            return super().__iter__()

    applied, woken = SimpleNamespace(index=0), []
    waits = IndexWaits(ThreadRuntime(), applied, SimpleNamespace(stopping=False))
    waits.awaited = Unlisted()
    indexes = [1, 2, 4, 5, *range(100, 200), 1 << 63, (1 << 64) - 1]
    for index in indexes:
        waits.call_when_applied(index, partial(woken.append, index))
    for applied.index in 1, 1, 4, 5, 1 << 63:
        waits.wake_reached()
        assert woken == [index for index in indexes if index <= applied.index]
