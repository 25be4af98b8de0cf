"""Tests for a ``Server`` used on an asyncio event loop, where blocking until it stops is not allowed."""

import asyncio

import pytest

from pyraft import WouldDeadlockError
from pyraft.server import Server
from tests.support.ports import free_ports


@pytest.fixture
def server(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    server = Server(tmp_path, id="n1", address=address, clients="127.0.0.1:0", bootstrap={"n1": address})
    yield server
    server.stop()


def test_exception_in_with_block_propagates_to_the_caller(server):
    async def program():
        with server:
            raise KeyError("the program's own")

    with pytest.raises(KeyError, match="the program's own"):
        asyncio.run(program())
    assert server.raft.wait_stopped(timeout=30)


def test_plain_with_raises_and_suggests_async_with(server):
    async def program():
        with server:
            pass

    with pytest.raises(WouldDeadlockError, match=r"`async with`.*to_thread\(server\.stop\)"):
        asyncio.run(program())
    assert server.raft.wait_stopped(timeout=30)


def test_startup_error_propagates_to_the_caller(server, monkeypatch):
    def fail():
        raise MemoryError("no more threads")

    async def program():
        async with server:
            pass

    monkeypatch.setattr(server._reloader, "start", lambda name: fail())  # the Raft member is already running
    with pytest.raises(MemoryError, match="no more threads"):
        asyncio.run(program())
    assert server.raft.wait_stopped(timeout=30)
