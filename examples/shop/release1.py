"""The first release of the shop's state. Later releases keep this class unchanged."""

from dataclasses import dataclass
from decimal import Decimal

from pyraft import command, query
from pyraft.store import SqliteFSM


@dataclass
class Order:
    id: int
    units: int
    total: Decimal


class Shop(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, units INTEGER, total TEXT)"
    price = Decimal("2.50")

    @command
    def place(self, units: int) -> Order:
        if units < 1:
            raise ValueError("order at least one unit")
        total = units * self.price
        insert = "INSERT INTO orders (units, total) VALUES (?, ?) RETURNING id"
        (id,) = self.db.execute(insert, (units, str(total))).fetchone()
        return Order(id, units, total)

    @query
    def orders(self) -> list[Order]:
        rows = self.reader().execute("SELECT id, units, total FROM orders ORDER BY id")
        return [Order(id, units, Decimal(total)) for id, units, total in rows]
