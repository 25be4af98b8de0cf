"""The applications whose recordings are in ``data/recordings``. The arguments edit a state or a result."""

import json
from dataclasses import dataclass
from decimal import Decimal
from hashlib import sha256

from pyraft import FSM, Replicated, command, command_context
from pyraft.store import SqliteFSM, encode_call


@dataclass
class Receipt:
    total: Decimal
    tags: frozenset[str]


def plain(stored=1, returned=1):
    class Sums(FSM):
        def __init__(self):
            self.sums = {}

        def apply(self, log):
            name, amount = json.loads(log.data)
            self.sums[name] = self.sums.get(name, 0) + 60 // amount * stored
            return {"amount": amount * returned, "at": log.appended_at}

        def snapshot(self):
            return json.dumps(self.sums, sort_keys=True).encode()

        def restore(self, source):
            self.sums = json.load(source)

        def digest(self):
            return sha256(self.snapshot()).digest()

    return Sums, [b'["ann", 5]', b'["bob", 0]', '["Zoë", 7]'.encode()]


def replicated(stored=1, returned=1):
    class Till(Replicated):
        def __init__(self):
            self.sales = {}

        @command
        def sell(self, price: Decimal, tags: set[str]) -> Receipt:
            self.sales[command_context().now] = 1 / price * stored, tags
            return Receipt(price * returned, frozenset(tags))

    return Till, [encode_call(Till.sell, Decimal(price), {"red", "green", "blue"}) for price in ("1.50", "0")]


def sqlite(stored=1, returned=1):
    class Till(SqliteFSM):
        schema = "CREATE TABLE sales (id INTEGER PRIMARY KEY, cents INTEGER CHECK (cents > 0))"

        @command
        def sell(self, cents: int) -> int:
            return (
                self.db.execute("INSERT INTO sales (cents) VALUES (?)", (cents * stored,)).lastrowid
                * returned
            )

    class Till2(Till, version=2, previous=Till, compatible_with=1):
        def migrate(self, old):
            self.db.execute("ALTER TABLE sales ADD COLUMN note TEXT")

    return Till2, [encode_call(Till.sell, 150), encode_call(Till2.sell, 0), encode_call(Till2.sell, 1)]


APPLICATIONS = {"plain": plain, "replicated": replicated, "sqlite": sqlite}
