"""A ``Server`` under ``pyraft.run`` with the two routes that keyed_calls.py compares."""

import asyncio
import socket
import sys
import time
from collections.abc import Awaitable
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

from fastapi import FastAPI

from pyraft import Log, Replicated, command, dispatch, run
from pyraft.server import Frontend, Server
from pyraft.store import SqliteFSM, encode_call

from .control import serve_requests

_TIMEOUT = 60.0


class Totals(dispatch.Service, version=1):
    def __init__(self) -> None:
        self.total = 0

    @dispatch.since(1)
    def add(self, log: Log, amount: int) -> None:
        self.total += amount


class InMemory(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int) -> None:
        self.total += amount


class InSqlite(SqliteFSM):
    schema = "CREATE TABLE amounts (amount INTEGER)"

    @command
    def add(self, amount: int) -> None:
        self.db.execute("INSERT INTO amounts VALUES (?)", [amount])


class RequestHandler:
    def __init__(self, server: Server, web: str) -> None:
        self._raft, self._port = server.raft, int(web.rpartition(":")[2])

    def role(self) -> str:
        """Wait until the routes are served and a leader is known, and return this member's role."""
        while True:
            with suppress(ConnectionError), socket.create_connection(("127.0.0.1", self._port)):
                break
            time.sleep(0.01)
        self._raft.read_index(_TIMEOUT).result()
        return "leader" if self._raft.leader_id == self._raft.config.local_id else "follower"


def _main(folder: str, kind: str, id: str, web: str, *addresses: str) -> None:
    cls: Any = {"Service": Totals, "Replicated": InMemory, "SqliteFSM": InSqlite}[kind]
    members = {f"n{number}": address for number, address in enumerate(addresses)}

    def open_member() -> Server:
        return Server(
            Path(folder, id), id=id, address=members[id], clients=None, fsm=cls(), bootstrap=members
        )

    async def serve(server: Server, stopping: asyncio.Event) -> None:
        app, client = FastAPI(), server.client(timeout=_TIMEOUT)

        def apply(key: str | None) -> Awaitable[object]:
            data = dispatch.encode(key, cls.add, 1) if cls is Totals else encode_call(cls.add, 1)
            return server.raft.apply(data, _TIMEOUT, forward=True)

        @app.get("/run/keyed")
        async def keyed() -> dict[str, int]:
            await (apply(str(uuid4())) if cls is Totals else client.call_once("ann", uuid4(), cls.add, 1))
            return {}

        @app.get("/run/direct")
        async def direct() -> dict[str, int]:
            await apply(None)
            return {}

        serving = asyncio.create_task(Frontend(server.raft, app, insecure=True).serve(web, stopping))
        await asyncio.to_thread(serve_requests, RequestHandler(server, web))
        stopping.set()
        await serving

    run(open_member, serve)


if __name__ == "__main__":
    _main(*sys.argv[1:])
