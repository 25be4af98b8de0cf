"""Run one member of a seat reservation service. See docs/tutorial/build-a-service.md."""

import asyncio
import json
import os
import signal
import sys
import time
from contextlib import closing, suppress
from typing import Annotated

import uvicorn
from fastapi import FastAPI, Header, Query
from fastapi.responses import JSONResponse
from seats import Seats, encode

from pyraft import Raft, RaftError, ReadTimeoutError
from pyraft.server import AccessList, App, Authorizer

name, port, members = sys.argv[1], int(sys.argv[2]), json.loads(os.environ["MEMBERS"])
app, fsm = FastAPI(), Seats()
raft = Raft.open(f"data/{name}", id=name, address=members[name], fsm=fsm, bootstrap=members)
admin = App(raft, fsm, guard=Authorizer(rights=AccessList.load("tokens")))
app.mount("/raft", admin)
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=64)]


async def submit(key, method, *arguments):
    command = encode(key, time.time(), method.__name__, *arguments)
    status, body = await raft.apply(command, timeout=5, forward=True)
    return JSONResponse(body, status)


@app.exception_handler(RaftError)
async def unavailable(request, error):
    return JSONResponse({"error": "outcome unknown; repeat the same request", "cause": str(error)}, 503)


@app.post("/seats/{seat}/hold")
async def hold(key: Key, seat: str, owner: str, seconds: Annotated[int, Query(gt=0, le=3600)] = 60):
    return await submit(key, Seats.hold, seat, owner, seconds)


@app.post("/seats/{seat}/buy")
async def buy(key: Key, seat: str, owner: str):
    return await submit(key, Seats.buy, seat, owner)


@app.get("/seats/{seat}")
async def get(seat: str, seen: str | None = None):
    if seen:
        with suppress(ReadTimeoutError):
            return await raft.read(lambda fsm: fsm.get(seat), timeout=30, until=lambda x: x["state"] != seen)
    return await raft.read(lambda fsm: fsm.get(seat), timeout=5)


async def expire_holds():
    async for leadership in raft.leaderships():
        async with leadership:
            while not leadership.lost.done():
                with suppress(RaftError):  # The next round tries again.
                    if await raft.read(lambda fsm: fsm.overdue(time.time()), timeout=5):
                        await submit(None, Seats.expire)
                await asyncio.sleep(0.5)


async def main():
    web = uvicorn.Server(uvicorn.Config(app, host="127.0.0.1", port=port, timeout_graceful_shutdown=5))
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, raft.shutdown)
    async with raft, asyncio.TaskGroup() as tasks:
        tasks.create_task(web.serve())
        tasks.create_task(expire_holds())
        await raft.when_stopped()
        web.should_exit = True


with closing(admin):
    asyncio.run(main())
