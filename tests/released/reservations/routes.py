"""The HTTP routes and the leader's task of the service in docs/tutorial/build-a-service.md."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import Annotated, cast

from fastapi import APIRouter, Depends, FastAPI, Header, HTTPException, Query, Request
from fastapi.requests import HTTPConnection
from fastapi.responses import JSONResponse
from pydantic import StringConstraints
from seats import Result, Seats, encode

from pyraft import CommandTooLargeError, Raft, RaftError, ReadTimeoutError
from pyraft.server import AccessList


async def member(request: HTTPConnection) -> Raft[Seats]:
    return cast(Raft[Seats], request.app.state.raft)


def token_in(authorization: str) -> str:
    scheme, _, token = authorization.partition(" ")
    return token if scheme.lower() == "bearer" else authorization


async def authenticate(request: HTTPConnection, authorization: Annotated[str, Header()] = "") -> str:
    callers: dict[str, str] | None = request.app.state.callers
    if callers is None:
        return ""
    if token := token_in(authorization):
        for end in ("", "\n", "\r\n"):  # `echo TOKEN | sha256sum` also hashes the line ending.
            if name := callers.get(sha256((token + end).encode()).hexdigest()):
                return name
    raise HTTPException(401, "send a known token", {"WWW-Authenticate": "Bearer"})


async def require_operator(request: HTTPConnection, authorization: Annotated[str, Header()] = "") -> None:
    rights: AccessList | None = request.app.state.rights
    if rights is None or rights.level_of(token_in(authorization)) != 2:  # admin
        raise HTTPException(403, "send the operator's token")


async def retry_key(
    key: Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=64)],
    caller: Annotated[str, Depends(authenticate)],
) -> str:
    return json.dumps([caller, key]) if caller else key


Member = Annotated[Raft[Seats], Depends(member)]
Key = Annotated[str, Depends(retry_key)]
Text = Annotated[str, StringConstraints(max_length=100)]
Seconds = Annotated[int, Query(gt=0, le=3600)]
router = APIRouter()
operator = APIRouter()


async def submit(
    raft: Raft[Seats], key: str | None, method: Callable[..., Result], *arguments: object
) -> JSONResponse:
    command = encode(key, time.time(), method.__name__, *arguments)
    status, body = await raft.apply(command, timeout=5, forward=True)
    return JSONResponse(body, status)


@router.post("/seats/{seat}/hold")
async def hold(raft: Member, key: Key, seat: Text, owner: Text, seconds: Seconds = 60) -> JSONResponse:
    return await submit(raft, key, Seats.hold, seat, owner, seconds)


@router.post("/seats/{seat}/buy")
async def buy(raft: Member, key: Key, seat: Text, owner: Text) -> JSONResponse:
    return await submit(raft, key, Seats.buy, seat, owner)


@router.get("/seats/{seat}")
async def get(raft: Member, seat: str, seen: str | None = None) -> JSONResponse:
    if seen:
        with suppress(ReadTimeoutError):
            poll = raft.read(lambda fsm: fsm.get(seat), timeout=30, until=lambda x: x["state"] != seen)
            return JSONResponse(await poll)
    return JSONResponse(await raft.read(lambda fsm: fsm.get(seat), timeout=5))


async def lead(raft: Raft[Seats], token: int) -> None:
    if await raft.read(lambda fsm: fsm.overdue(time.time()), timeout=5):
        await submit(raft, None, Seats.expire)


async def unavailable(request: Request, error: Exception) -> JSONResponse:
    if isinstance(error, CommandTooLargeError):  # No retry can succeed.
        return JSONResponse({"error": str(error)}, 413)
    return JSONResponse({"error": "outcome unknown; repeat the same request", "cause": str(error)}, 503)


def create_app(
    raft: Raft[Seats], rights: AccessList | None = None, callers: dict[str, str] | None = None
) -> FastAPI:
    app = FastAPI(dependencies=[Depends(authenticate)])
    operator_app = FastAPI(dependencies=[Depends(require_operator)], openapi_url=None)
    for each, routes, names in (app, router, callers), (operator_app, operator, None):
        each.state.raft, each.state.rights, each.state.callers = raft, rights, names
        each.add_exception_handler(RaftError, unavailable)
        each.include_router(routes)
    app.mount("/operator", operator_app)
    return app
