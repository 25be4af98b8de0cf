"""The routes and the leader's task."""

from typing import Annotated

import httpx2
from fastapi import Depends, FastAPI, Header, HTTPException, Query, Request
from fastapi.responses import JSONResponse
from pydantic import StringConstraints
from release1 import Ledger, Refused, Transfer

from pyraft import Client, Raft
from pyraft.store import encode_call


async def caller_of(request: Request) -> str:
    return request.state.caller or "guest"  # Without tokens, a caller has no name.


Caller = Annotated[str, Depends(caller_of)]
Key = Annotated[str, Header(alias="Idempotency-Key")]
Name = Annotated[str, StringConstraints(max_length=100)]
Cents = Annotated[int, Query(gt=0, le=10**9)]


def create_app(client: Client) -> FastAPI:
    app = FastAPI()

    @app.exception_handler(Refused)
    async def refused(request: Request, error: Refused) -> JSONResponse:
        return JSONResponse({"error": error.args[0]}, 409)

    @app.post("/accounts/{name}")
    async def open_account(caller: Caller, key: Key, name: Name) -> None:
        await client.call_once(caller, key, Ledger.open_account, name)

    @app.get("/accounts/{name}")
    async def balance(name: Name) -> dict[str, int]:
        if (cents := await client.call(Ledger.balance, name)) is None:
            raise HTTPException(404)
        return {"cents": cents}

    @app.post("/transfers")
    async def transfer(caller: Caller, key: Key, source: Name, target: Name, cents: Cents) -> dict[str, int]:
        order = Transfer(source, target, cents)
        return {"id": await client.call_once(caller, key, Ledger.transfer, f"{caller} {key}", order)}

    return app


async def deliver(books: httpx2.AsyncClient, raft: Raft, token: int) -> None:
    """Empty the outbox. See docs/how-to/handle-leadership.md."""
    while batch := await raft.read(lambda sessions: sessions.fsm.pending(), timeout=5):
        response = await books.post("/events", params={"token": token}, json=batch, timeout=5)
        response.raise_for_status()
        await raft.apply(encode_call(Ledger.delivered, [id for id, _ in batch]), token=token)
