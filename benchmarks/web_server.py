"""A member behind FastAPI and uvicorn, which web.py starts as a script with the library on PYTHONPATH."""

import json
import sys
from typing import Any, BinaryIO

import uvicorn
from fastapi import FastAPI

import pyraft
from pyraft import FSM, Config, Log, Raft

_COMMAND = bytes(128)
_TIMEOUT = 30.0


class Counter(FSM):
    value = 0

    def apply(self, log: Log) -> Any:
        self.value += 1
        return self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, source: BinaryIO) -> None:
        self.value = int(source.read())


class Holds(Counter):
    """A counter with the responses of the tutorial's service."""

    def apply(self, log: Log) -> Any:
        return [200, {"state": "held", "owner": "ann", "until": 1.8e9 + super().apply(log) / 7}]


def make_app(raft: Raft[Counter]) -> FastAPI:
    app = FastAPI()

    @app.get("/run/{route}", response_model=None)
    async def run(route: str) -> dict[str, Any]:
        if route == "empty":
            return {"value": 0}
        return {"value": await raft.apply(_COMMAND, _TIMEOUT, forward=route == "write")}

    @app.get("/status")
    async def status() -> dict[str, Any]:
        count = await raft.read(lambda counter: counter.value, _TIMEOUT)
        return {"count": count, "leads": raft.leader_id == raft.config.local_id}

    return app


def main(directory: str, id: str, web_address: str, members: dict[str, str], base: str) -> None:
    fsm = type("Seats", (Holds, getattr(pyraft, base)), {})() if base else Counter()
    config = Config(
        snapshot_threshold=1 << 40, heartbeat_timeout=2, election_timeout=2, leader_lease_timeout=2
    )
    host, port = web_address.split(":")
    with Raft.open(directory, id=id, address=members[id], fsm=fsm, bootstrap=members, config=config) as raft:
        uvicorn.run(
            make_app(raft), host=host, port=int(port), loop="asyncio", log_level="warning", access_log=False
        )


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
