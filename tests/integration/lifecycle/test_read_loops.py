"""Back-to-back reads on clusters that confirm a read without waiting: one voter, or an in-memory network."""

import asyncio
import sys
import threading

import pytest

from tests.support.clusters import WAIT_TIMEOUT, Cluster, eventually, start_single_server

READS = 2 * sys.getrecursionlimit()


@pytest.fixture(scope="module", params=[["n1"], ["n1", "n2", "n3"]], ids=["single", "inmem"])
def raft(request):
    with Cluster(request.param) as cluster:
        raft = cluster.start().leader().raft
        raft.read_index().result(WAIT_TIMEOUT)
        channels = raft._node.reader.direct_reads._channels
        eventually(
            lambda: sum(channel.is_prompt for channel in list(channels.values())) == len(request.param) - 1,
            "the pipelines for direct rounds are usable",
        )
        yield raft


def test_coroutine_that_reads_in_a_loop_lets_other_tasks_run(raft):
    async def poll():
        other = asyncio.create_task(asyncio.sleep(0))
        for _ in range(READS):
            await raft.read_index()
            if other.done():
                return True
        return False

    assert asyncio.run(poll())


@pytest.mark.parametrize("method", ["read_index", "verify_leader"])
def test_coroutine_that_reads_under_a_lease_lets_other_tasks_run(method):
    raft = start_single_server(lease_reads=True)
    read = getattr(raft, method)

    async def poll():
        other = asyncio.create_task(asyncio.sleep(0))
        results = [await read() for _ in range(10)]
        return other.done(), results[-1]

    try:
        raft.read_index().result(WAIT_TIMEOUT)
        eventually(lambda: read().done(), "the lease answers reads")
        assert asyncio.run(poll()) == (True, read().result(WAIT_TIMEOUT))
    finally:
        raft.shutdown().result(WAIT_TIMEOUT)


def test_callback_that_starts_the_next_read_does_not_exhaust_the_stack(raft):
    remaining, finished = iter(range(READS)), threading.Event()

    def read_again(_=None):
        if next(remaining, None) is None:
            finished.set()
        else:
            raft.read_index().add_done_callback(read_again)

    read_again()
    assert finished.wait(WAIT_TIMEOUT)
