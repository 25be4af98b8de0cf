"""Have a release write a data directory and a backup for each kind of ``Server``, for later versions to open.

    PYTHONPATH=CHECKOUT python tests/released/make_server_data.py tests/released/data/server/COMMIT.tar.xz

Each server writes one round, takes a backup and a snapshot, writes another round, and exits without shutting down.
``released.json`` records the state at the backup and at the end. The archives depend on the classes in this file,
which stand for a released application: do not adapt them to later code.
"""

import enum
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from pyraft import (
    FSM,
    Client,
    CommandFailedError,
    Config,
    Log,
    Raft,
    Replicated,
    Store,
    command,
    command_context,
    query,
)
from pyraft.server import Server
from pyraft.store import SqliteFSM, TypeCodec

ROUNDS = ("in-snapshot", "in-log")
TIMEOUT = 30.0
DAY = 86400.0
"""The length of every TTL and delay, in seconds. They advance only while a server runs."""


class Ledger(SqliteFSM):
    schema = """
        CREATE TABLE entries (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, amount REAL, raw BLOB);
        CREATE INDEX by_name ON entries (name);
    """

    def execute(self, log: Log) -> None:
        name, amount = json.loads(log.data)
        self.db.execute("INSERT INTO entries VALUES (NULL, ?, ?, ?)", (name, amount, log.data))
        if amount < 0:
            raise ValueError("the row of a failed command must be undone")

    @query
    def rows(self) -> list[Any]:
        return self.reader().execute("SELECT * FROM entries ORDER BY id").fetchall()


def write_ledger(client: Client, name: str) -> None:
    client.apply(json.dumps([name, 1.5]).encode()).result()
    with suppress(CommandFailedError):
        client.apply(json.dumps([name, -1]).encode()).result()
    client.apply(json.dumps([f"{name}/é", 2]).encode()).result()


def read_ledger(client: Client, names: tuple[str, ...]) -> list[Any]:
    return [[*row[:-1], row[-1].hex()] for row in client.call(Ledger.rows).result()]


class Priority(enum.Enum):
    NORMAL = "normal"
    EXPRESS = "express"


class Delivery(NamedTuple):
    day: date
    window: timedelta
    priority: Priority


@dataclass
class Order:
    id: UUID
    name: str
    total: Decimal
    placed_at: datetime
    delivery: Delivery
    source: IPv4Address


class Shop(Replicated, types=[TypeCodec(IPv4Address, str, IPv4Address)]):
    def __init__(self) -> None:
        self.orders: dict[UUID, Order] = {}

    @command
    def place(self, name: str, total: Decimal, delivery: Delivery, source: IPv4Address) -> Order:
        context = command_context()
        order = Order(context.uuid4(), name, total, context.now, delivery, source)
        self.orders[order.id] = order
        return order


class ShopV2(Shop, version=2, previous=Shop, compatible_with=1):
    def __init__(self) -> None:
        super().__init__()
        self.migrated: list[str] = []

    def migrate(self, old: Shop) -> None:
        self.migrated = [order.name for order in old.orders.values()]

    @query
    def everything(self) -> list[Any]:
        return [self.migrated, *self.orders.items()]


def write_shop(client: Client, name: str) -> None:
    delivery = Delivery(date(2024, 2, 29), timedelta(hours=2), Priority.EXPRESS)
    for shop in (Shop, ShopV2):
        client.call(shop.place, name, Decimal("2.50"), delivery, IPv4Address("192.0.2.1")).result()
    write_store(client, name)


def read_shop(client: Client, names: tuple[str, ...]) -> list[Any]:
    return [*map(repr, client.call(ShopV2.everything).result()), *read_store(client, names)]


class Bookings(SqliteFSM):
    schema = "CREATE TABLE bookings (id INTEGER PRIMARY KEY, name TEXT, priority TEXT, hour INTEGER)"

    @command
    def book(self, name: str, priority: Priority, at: datetime) -> None:
        self.db.execute("INSERT INTO bookings VALUES (NULL, ?, ?, ?)", (name, priority.value, at.hour))
        if priority is Priority.EXPRESS:
            with suppress(ValueError):
                self.overbook()

    @command
    def overbook(self) -> None:
        self.db.execute("INSERT INTO bookings (name) VALUES ('overbooked')")
        raise ValueError("the row of a failed nested command must be undone")

    @query
    def rows(self) -> list[Any]:
        return self.reader().execute("SELECT * FROM bookings ORDER BY id").fetchall()


ZONES = {"in-snapshot": "Europe/Paris", "in-log": "Asia/Tokyo"}
"""The first use of a time zone changes the manifest, so each round has its own."""


def write_bookings(client: Client, name: str) -> None:
    at = datetime(2024, 2, 29, 12, tzinfo=ZoneInfo(ZONES.get(name, "UTC")))
    for priority in Priority:
        client.call(Bookings.book, name, priority, at).result()


def read_bookings(client: Client, names: tuple[str, ...]) -> list[Any]:
    return [list(row) for row in client.call(Bookings.rows).result()]


def write_store(client: Client, name: str) -> None:
    """Write a queue with an item in each state, and a key that holds the position of the delayed item."""
    queue = client.queue(name, max_attempts=1)
    for item in (b"dead", b"taken", b"ready"):
        queue.put(item).result()
    queue.take().result().requeue(f"failed in {name}").result()
    queue.take().result()
    client.put(name, b"%d" % queue.put(b"delayed", delay=DAY).result(), ttl=DAY).result()


def read_store(client: Client, names: tuple[str, ...]) -> list[Any]:
    found: list[Any] = [[one.key, one.value.decode(), one.revision] for one in client.list().result()]
    for name in names:
        queue = client.queue(name)
        size = queue.size().result()
        found.append([name, size.ready, size.delayed, size.in_progress, size.dead])
        found += [
            [one.id, one.item.decode(), one.attempts, one.error] for one in queue.dead_letters().result()
        ]
    return found


class Application(NamedTuple):
    fsm: Callable[[], FSM]
    write: Callable[[Client, str], None]
    read: Callable[[Client, tuple[str, ...]], list[Any]]
    store: bool = False


APPLICATIONS = {
    "sqlite": Application(Ledger, write_ledger, read_ledger),
    "replicated": Application(ShopV2, write_shop, read_shop, store=True),
    "queues": Application(Store, write_store, read_store),
    "bookings": Application(Bookings, write_bookings, read_bookings),
}


def make_server(application: Application, directory: Path, address: str) -> Server:
    config = Config(trailing_logs=2, heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3)
    return Server(
        directory,
        id="n1",
        address=address,
        clients="127.0.0.1:0",
        bootstrap={"n1": address},
        fsm=application.fsm(),
        store=application.store,
        config=config,
    )


def checkpoint(raft: Raft) -> None:
    """Wait for an automatic checkpoint of the current state. ``Raft.snapshot`` would write a full snapshot."""
    config, index = raft.reloadable_config(), raft.applied_index
    raft.reload_config(replace(config, snapshot_interval=0.05, snapshot_threshold=1))
    while raft.status().snapshot_index < index:
        time.sleep(0.01)
    raft.reload_config(config)


def serve(root: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    application = APPLICATIONS[root.name]
    server = make_server(application, root / "n1", address)
    server.start()
    client = server.client(ttl=3600, timeout=TIMEOUT)
    application.write(client, ROUNDS[0])
    server.raft.snapshot().result(TIMEOUT)
    server.raft.backup(root / "backup").result(TIMEOUT)
    released = {"backup": application.read(client, ROUNDS)}
    if application.fsm in (Ledger, Bookings):
        application.write(client, "in-checkpoint")
        checkpoint(server.raft)
        # What a power failure may leave: the database is synced only at a checkpoint.
        shutil.copytree(root / "n1" / "state", root / "state-at-checkpoint")
    application.write(client, ROUNDS[1])
    released["directory"] = application.read(client, ROUNDS)
    (root / "released.json").write_text(json.dumps(released))
    os._exit(0)


def main(archive: Path) -> None:
    from make_data import nobodys  # only importable when this file runs as a script

    with tempfile.TemporaryDirectory() as folder, tarfile.open(archive, "w:xz") as tar:
        for name in APPLICATIONS:
            subprocess.run([sys.executable, __file__, "serve", Path(folder, name)], check=True)
            tar.add(Path(folder, name), arcname=name, filter=nobodys)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(Path(sys.argv[2]))
    else:
        main(Path(sys.argv[1]))
