"""A member with a ``Frontend`` or with ``Leases``, which services.py starts."""

import asyncio
import socket
import sys
import threading
import time
from contextlib import suppress
from hashlib import sha256
from itertools import cycle, islice
from pathlib import Path
from typing import BinaryIO

import uvicorn
from fastapi import FastAPI

from pyraft import FSM, Leases, Log, Raft, RaftFuture, Records
from pyraft.server import AccessList, Frontend

from .control import serve_requests
from .web import TOKEN

_TIMEOUT = 60.0
_TICK_SECONDS = 0.005


class Fleet(FSM):
    """A command is the number of workers to add, or the name of one to remove."""

    def __init__(self) -> None:
        self.workers: dict[str, int] = {}

    def apply(self, log: Log) -> None:
        if log.data.isdigit():
            self.workers = {f"worker-{number}": log.index for number in range(int(log.data))}
        else:
            self.workers.pop(log.data.decode(), None)

    def snapshot(self) -> Records:
        return Records(self)

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)


class RequestHandler:
    def __init__(self, raft: Raft[Fleet]) -> None:
        self._raft, self._failed = raft, 0

    def serve(self, addresses: list[str], tokens: int) -> None:
        """Serve one app through a ``Frontend`` at the first address, and directly at the second."""

        async def run() -> dict[str, int]:
            return {"value": 0}

        (app := FastAPI()).get("/run/empty")(run)
        names = [*map(str, range(tokens - 1)), TOKEN]
        callers = AccessList([(name, "read", sha256(name.encode()).hexdigest()) for name in names])
        ports = [int(address.rpartition(":")[2]) for address in addresses]
        bare = uvicorn.Server(uvicorn.Config(app, port=ports[1], log_config=None))
        for work in (
            Frontend(self._raft, app, callers=callers).serve(addresses[0], asyncio.Event()),
            bare.serve(),
        ):
            threading.Thread(target=asyncio.run, args=[work], daemon=True).start()
        while ports:
            with suppress(ConnectionError), socket.create_connection(("127.0.0.1", ports[-1])):
                ports.pop()
            time.sleep(_TICK_SECONDS)

    def join(self, count: int) -> None:
        self._raft.apply(b"%d" % count, _TIMEOUT, forward=True).result()

    def renew(self, first: int, count: int, ttl: float, seconds: float) -> tuple[bool, float, int, int]:
        """Renew every third lease. Return whether this member leads, its CPU share, the failures and the expiries."""
        raft, names = self._raft, cycle([f"worker-{number}" for number in range(first, count, 3)])
        raft.read_index(_TIMEOUT).result()
        leases = Leases(raft, ttl=ttl, holders=lambda fleet: fleet.workers, expire=str.encode)
        started, cpu, sent = time.monotonic(), time.process_time(), 0
        while (elapsed := time.monotonic() - started) < seconds:
            for name in islice(names, int(elapsed * count / ttl) - sent):
                leases.renew(name).add_done_callback(self._count_failure)
                sent += 1
            time.sleep(_TICK_SECONDS)
        share = (time.process_time() - cpu) / elapsed
        held = raft.read(lambda fleet: len(fleet.workers), _TIMEOUT).result()
        return raft.leader_id == raft.config.local_id, share, self._failed, count - held

    def _count_failure(self, renewal: RaftFuture[bool]) -> None:
        self._failed += renewal.exception() is not None


def _serve(folder: str, id: str, *addresses: str) -> None:
    members = {f"n{number}": address for number, address in enumerate(addresses)}
    with Raft.open(
        Path(folder, id), id=id, address=members[id], fsm=Fleet(), bootstrap=members, tls=False
    ) as raft:
        serve_requests(RequestHandler(raft))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
