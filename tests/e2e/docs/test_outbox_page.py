"""The outboxes of docs/how-to/handle-leadership.md on real threads and files. tests/sim/safety/outbox has seeds."""

import asyncio
from contextlib import suppress
from io import BytesIO

import pytest

from pyraft import Config, Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.outboxes import KINDS, outbox


@pytest.mark.parametrize("kind", KINDS)
def test_receiver_has_each_event_once_after_restores_and_a_lost_cluster(tmp_path, kind):
    recipe, received, delayed = outbox(kind), {}, []

    async def send(batch, token):
        for id, name in batch:
            received.setdefault(id, name)

    async def lose_the_response(batch, token):
        await send(batch, token)
        raise OSError

    async def delay(batch, token):
        delayed.append((batch, token))
        raise OSError

    async def deliver(raft, send):
        leadership = await asyncio.wait_for(anext(raft.leaderships()), WAIT_TIMEOUT)
        with suppress(OSError):
            await recipe.deliver(send)(raft, leadership.token)

    async def act_and_back_up(raft, names):
        await raft.apply(recipe.act(list(names)), WAIT_TIMEOUT, forward=True)
        await raft.backup(file := BytesIO())
        return file.getvalue()

    def member(name, **options):
        transport = InmemTransport(InmemNetwork(), "n1")
        options |= {"bootstrap": {"n1": "n1"}, "transport": transport}
        return Raft.open(tmp_path / name, id="n1", fsm=recipe.create(), **options)

    async def scenario():
        async with member("lost") as raft:
            older = await act_and_back_up(raft, "abc")
            await deliver(raft, lose_the_response)
            await deliver(raft, delay)
            await act_and_back_up(raft, "d")
            await deliver(raft, send)
            await send(*delayed.pop())
            newer = await act_and_back_up(raft, "gh")  # These stay unsent until their backup returns.
            for backup, names in (older, "ef"), (newer, "i"):
                await raft.restore(BytesIO(backup))
                await act_and_back_up(raft, names)
                await deliver(raft, send)
        async with member("replacement", config=Config(allow_new_cluster=False)) as raft:
            await raft.found(BytesIO(older))
            await act_and_back_up(raft, "jk")
            await deliver(raft, send)

    asyncio.run(scenario())

    assert "".join(received.values()) == "abcdefghijk"
