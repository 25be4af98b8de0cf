"""A member that keeps writing to a ``Replicated`` or ``SqliteFSM`` class, under any release of pyraft.

It appends each acknowledged name to a file, and answers each line on standard input with its view of the cluster.
"""

import json
import os
import sys
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

from pyraft import Config, Raft, RaftError, Replicated, command, query
from pyraft.store import SqliteFSM, encode_call


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    name: str


@dataclass
class Marks:
    bits: bytes = b""


class InMemory(Replicated, types=[Marks]):
    orders = []  # noqa: RUF012

    def __init__(self):
        self.marks = Marks()

    @command
    def place(self, order: Order) -> int:
        self.orders.append(order)
        self.marks.bits += b"1"
        return len(self.orders)

    @query
    def names(self) -> list:
        return [order.name for order in self.orders]


class WithCache(InMemory):
    __transient__ = ("calls",)
    calls = count()

    @command
    def place(self, order: Order) -> int:
        next(self.calls)
        return super().place(order)


class WithLookups(InMemory):
    """A class whose override of ``apply`` inserts keys through a query, which every release must keep."""

    __transient__ = ("index", "indexed")
    index, indexed = [], 0

    def __init__(self):
        super().__init__()
        self.seen = defaultdict(int)

    def apply(self, log):
        self.look_up(log.index)
        return super().apply(log)

    @command
    def place(self, order: Order) -> int:
        self.marks.bits += b"%d" % len(self.seen)  # A digest ignores the keys themselves.
        return super().place(order)

    @query
    def look_up(self, key: int) -> int:
        return self.seen[key]

    @query
    def names(self) -> list:
        self.index.extend(order.name for order in self.orders[self.indexed :])
        self.indexed = len(self.orders)
        return [order.name for order in self.orders]


class InSqlite(SqliteFSM):
    schema = "CREATE TABLE orders (id, name); CREATE INDEX by_name ON orders (lower(name))"

    @command
    def place(self, order: Order) -> int:
        return self.db.execute("INSERT INTO orders VALUES (?, ?)", (str(order.id), order.name)).lastrowid

    @query
    def names(self) -> list:
        return [name for (name,) in self.reader().execute("SELECT name FROM orders")]


def keep_writing(place, path):
    with open(path, "a", buffering=1) as acknowledged:
        while True:
            with suppress(RaftError):
                place(name := uuid4().hex)
                print(name, file=acknowledged)
            time.sleep(0.2)


def main(kind, host, id, root, members):
    fsm, stack = globals()[kind](), ExitStack()
    # Few trailing entries make a restarted member receive a snapshot from the other release.
    config = Config(trailing_logs=2, heartbeat_timeout=1.0, election_timeout=1.0, leader_lease_timeout=1.0)
    options = {"id": id, "address": members[id], "fsm": fsm, "bootstrap": members, "config": config}
    if host == "Server":
        from pyraft.server import Server

        if os.environ.get("SKIP_ROLLBACK_HOUR"):
            from pyraft.store._duties import enabling

            enabling._ROLLBACK_SECONDS, enabling._POLL_SECONDS = 0, 0.5
        server = stack.enter_context(Server(f"{root}/{id}", clients="127.0.0.1:0", **options))
        raft, client = server.raft, server.client(timeout=20)

        def place(name):
            for _ in range(2):  # The retry generates another ID.
                client.call_once("ann", name, type(fsm).place, Order(name=name)).result()
    else:
        raft = stack.enter_context(Raft.open(f"{root}/{id}", **options))

        def place(name):
            raft.apply(encode_call(type(fsm).place, Order(name=name)), 20, forward=True).result()

    threading.Thread(target=keep_writing, args=(place, f"{root}/{id}.acknowledged"), daemon=True).start()
    for _ in sys.stdin:
        view = None
        with suppress(RaftError):
            raft.read_index(5).result()
            raft.snapshot().exception(5)
            names, verification = fsm.names(), raft.verify_state(5).result()
            view = {
                "names": names,
                "digests": [*map(str, verification.digests.values())],
                "unchecked": " ".join(verification.unchecked.values()),
                "version": server.fsm.cluster_version if host == "Server" else None,
            }
        print(json.dumps(view), flush=True)
    stack.close()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:5], json.loads(sys.argv[5]))
