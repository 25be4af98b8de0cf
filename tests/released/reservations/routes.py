"""The routes and the leader's task. See docs/tutorial/build-a-service.md."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

from fastapi import FastAPI, Header, Query, Request
from fastapi.responses import JSONResponse
from pydantic import StringConstraints
from seats import Result, Seats

from pyraft import Raft, ReadTimeoutError, dispatch

Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=64)]
Text = Annotated[str, StringConstraints(max_length=100)]
Seconds = Annotated[int, Query(gt=0, le=3600)]
app = FastAPI()


async def submit(request: Request, key: str, method: Callable[..., Result], *args: object) -> JSONResponse:
    command = dispatch.encode(json.dumps([request.state.caller, key]), method, *args)
    status, body = await request.state.raft.apply(command, timeout=5, forward=True)
    return JSONResponse(body, status)


@app.post("/seats/{seat}/hold")
async def hold(request: Request, key: Key, seat: Text, owner: Text, seconds: Seconds = 60) -> JSONResponse:
    return await submit(request, key, Seats.hold, seat, owner, seconds)


@app.post("/seats/{seat}/buy")
async def buy(request: Request, key: Key, seat: Text, owner: Text) -> JSONResponse:
    return await submit(request, key, Seats.buy, seat, owner)


@app.get("/seats/{seat}")
async def get(request: Request, seat: str, seen: str | None = None) -> JSONResponse:
    raft: Raft[Seats] = request.state.raft
    if seen:
        with suppress(ReadTimeoutError):
            poll = raft.read(lambda fsm: fsm.get(seat), timeout=30, until=lambda x: x["state"] != seen)
            return JSONResponse(await poll)
    return JSONResponse(await raft.read(lambda fsm: fsm.get(seat), timeout=5))


async def lead(raft: Raft[Seats], token: int) -> None:
    if await raft.read(lambda fsm: fsm.overdue(time.time()), timeout=5):
        await raft.apply(dispatch.encode(None, Seats.expire), token=token)
