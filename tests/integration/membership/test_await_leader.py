"""Tests that ``wait_for_leader`` can be awaited without blocking the event loop."""

import asyncio
import gc

import pytest

from pyraft import Configuration, Raft, RaftShutdownError, ServerInfo, WouldDeadlockError
from pyraft.logstore import InmemStore
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, Recorder, config

N1 = ServerInfo("n1", "n1:1")


@pytest.fixture
def raft():
    """A server that has no configuration yet."""
    store, transport = InmemStore(), InmemTransport(InmemNetwork(), "n1:1")
    settings = config(local_id="n1")
    with Raft(settings, Recorder(), store, store, InmemSnapshotStore(), transport) as raft:
        yield raft


def bootstrap(raft):
    raft.bootstrap_cluster(Configuration.of_voters({"n1": "n1:1"}))


def test_await_returns_once_leader_is_elected(raft):
    async def client():
        waiting = [asyncio.ensure_future(raft.wait_for_leader(WAIT_TIMEOUT)) for _ in range(3)]
        await asyncio.sleep(0)
        assert not any(one.done() for one in waiting)
        bootstrap(raft)
        assert await asyncio.gather(*waiting) == [N1] * 3
        assert await raft.wait_for_leader() == N1  # the leader is already known
        assert raft.wait_for_leader() == N1

    asyncio.run(client())
    assert raft.wait_for_leader() == N1


def test_await_times_out(raft):
    async def client():
        with pytest.raises(TimeoutError, match="n1 has no known leader after 0.01 s"):
            await raft.wait_for_leader(0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(raft.wait_for_leader(), 0.01)
        assert raft._node.context.leadership_changed.signals == []  # no waiter is leaked

    asyncio.run(client())


def test_await_fails_on_shutdown(raft):
    async def client():
        waiting = asyncio.ensure_future(raft.wait_for_leader())
        await asyncio.sleep(0)
        await raft.shutdown()
        with pytest.raises(RaftShutdownError):
            await waiting

    asyncio.run(client())


def test_missing_await_is_reported(raft):
    async def client():
        with pytest.raises(WouldDeadlockError, match=r"await raft\.wait_for_leader"):
            print(raft.wait_for_leader().id)
        with pytest.warns(RuntimeWarning, match="never awaited"):
            raft.wait_for_leader()
            gc.collect()

    asyncio.run(client())
