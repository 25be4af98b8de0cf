"""Commands from an event loop share a batch, but never depend on that loop running again."""

import asyncio
import concurrent.futures
import time
from functools import partial
from random import Random

import pytest

from pyraft.core.state import loop_bursts
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config
from tests.support.threads import in_loop, in_thread

pytestmark = pytest.mark.quick

ENDLESS = 10 * WAIT_TIMEOUT


@pytest.fixture
def cluster():
    with Cluster(settings=config(WAIT_TIMEOUT)) as cluster:
        yield cluster.start()


@pytest.fixture(params=["local", "forwarded at the leader", "forwarded at a follower"])
def apply(request, cluster):
    leader = cluster.leader()
    member = cluster.followers(leader)[0] if "follower" in request.param else leader
    return partial(member.raft.apply, timeout=WAIT_TIMEOUT, forward=request.param != "local")


@pytest.fixture
def endless_waits(monkeypatch):
    """Make a test fail if it depends on the clock to end a wait."""
    monkeypatch.setattr(loop_bursts, "_MAX_WAIT", ENDLESS)
    monkeypatch.setattr(loop_bursts, "_WAIT_PER_COMMAND", ENDLESS)
    monkeypatch.setattr(loop_bursts, "_MAX_AGE", ENDLESS)


def results(futures):
    """Wait for ``futures`` without letting this thread's loop run."""
    assert not concurrent.futures.wait(futures, WAIT_TIMEOUT).not_done
    return [future.result() for future in futures]


def submit(apply, count):
    futures = []
    for _ in range(count):
        futures.append(apply(b"x"))
        time.sleep(0.0002)  # This releases the GIL, as a handler's I/O does.
    return futures


async def warm_up(apply):
    """Apply two commands together, so that the next burst is awaited from its first command."""
    await asyncio.gather(apply(b"x"), apply(b"x"))


@in_loop
async def test_commands_of_one_iteration_share_a_batch(cluster, apply, endless_waits):
    store, batches = cluster.leader().store, []
    for _ in range(5):
        futures = submit(apply, 30)
        await asyncio.gather(*futures)
        batches.append(len({store.get_log(future.index).appended_at for future in futures}))

    assert 1 in batches  # The first burst may be split, and so may one that meets a leftover notification.


@in_loop
async def test_lone_command_does_not_wait(apply, endless_waits):
    for number in 1, 2, 3:
        assert results([apply(b"x")]) == [number]
        await asyncio.sleep(0)


@in_loop
async def test_commands_complete_while_their_loop_is_blocked(apply):
    await warm_up(apply)
    assert results(submit(apply, 5)) == [3, 4, 5, 6, 7]


@in_loop
async def test_long_notebook_cell_completes_one_command_after_another(apply):
    assert [results([apply(b"x")])[0] for _ in range(40)] == list(range(1, 41))


@pytest.mark.parametrize("closes", [False, True])
def test_commands_complete_after_their_loop_has_stopped(apply, closes):
    loop, futures = asyncio.new_event_loop(), []
    loop.run_until_complete(warm_up(apply))
    loop.call_soon(lambda: (futures.extend(submit(apply, 3)), loop.stop()))
    loop.run_forever()
    if closes:
        loop.close()

    assert results(futures) == [3, 4, 5]
    assert apply(b"x").result(WAIT_TIMEOUT) == 6
    loop.close()


@pytest.mark.parametrize("other", ["thread", "loop"])
@in_loop
async def test_other_callers_do_not_wait_for_a_blocked_loop(apply, endless_waits, other):
    @in_loop
    async def from_loop():
        return await apply(b"x")

    await warm_up(apply)
    for number in 6, 10, 14:
        submit(apply, 3)
        assert in_thread(from_loop if other == "loop" else lambda: apply(b"x").result())() == number


@in_loop
async def test_large_commands_do_not_wait(cluster, apply, endless_waits):
    await warm_up(apply)
    assert results([apply(bytes(cluster.settings.max_append_bytes // 4))]) == [3]


@in_loop
async def test_short_timeout_ends_the_wait(cluster, endless_waits):
    apply = partial(cluster.leader().raft.apply, forward=True)
    await warm_up(apply)
    futures = submit(apply, 2)
    apply(b"x", timeout=0.1)
    assert results(futures) == [3, 4]


@in_loop
async def test_transfer_does_not_overtake_waiting_commands(cluster, endless_waits):
    raft = cluster.leader().raft
    await warm_up(raft.apply)
    assert results([*submit(raft.apply, 3), raft.leadership_transfer()]) == [3, 4, 5, None]


@in_loop
async def test_shutdown_from_a_blocked_loop_completes_every_future(cluster, apply):
    await warm_up(apply)
    futures = submit(apply, 3)
    results([member.raft.shutdown() for member in cluster.members.values()])
    assert not concurrent.futures.wait(futures, WAIT_TIMEOUT).not_done


@pytest.mark.parametrize("seed", range(3))
def test_two_loops_and_a_thread_keep_their_order(apply, seed):
    @in_loop
    async def from_loop(rng):
        futures = []
        for _ in range(20):
            futures += submit(apply, rng.choice([1, 2, 10]))
            match rng.randrange(3):
                case 0:
                    await asyncio.sleep(0)
                case 1:
                    await futures[-1]
                case 2:
                    results(futures)
        return results(futures)

    callers = [partial(from_loop, Random(f"{seed}/{n}")) for n in range(2)]
    callers.append(lambda: [apply(b"x").result() for _ in range(10)])
    positions = [join() for join in [in_thread(caller) for caller in callers]]

    assert positions == [sorted(each) for each in positions]
    merged = sorted(position for each in positions for position in each)
    assert merged == list(range(1, len(merged) + 1))
