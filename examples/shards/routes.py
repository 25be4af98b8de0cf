"""The routes that workers call."""

from typing import Annotated

from fastapi import FastAPI, HTTPException, Path, Query
from fleet import Fleet

from pyraft import Leases, Raft, dispatch

Name = Annotated[str, Path(max_length=100)]
TTL = 10.0


def create_app(raft: Raft[Fleet], ttl: float = TTL) -> FastAPI:
    def expire(name: str) -> bytes:
        return dispatch.encode(None, Fleet.expire, name)

    leases = Leases(raft, ttl=ttl, holders=lambda fleet: fleet.workers, expire=expire)
    app = FastAPI()

    @app.post("/workers/{name}/join")
    async def join(name: Name, capacity: Annotated[int, Query(ge=0)]) -> None:
        await raft.apply(dispatch.encode(None, Fleet.join, name, capacity), timeout=5, forward=True)

    @app.post("/workers/{name}/heartbeat")
    async def heartbeat(name: Name) -> dict[str, object]:
        if not await leases.renew(name):
            raise HTTPException(410, "stop working, and join again")
        return {"ttl": ttl, "epochs": await raft.read(lambda fleet: fleet.epochs(name), timeout=5)}

    return app
