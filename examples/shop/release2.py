"""The second release of the shop's state, with a higher price and the time of each order."""

from decimal import Decimal

import release1

from pyraft import command, command_context


class Shop(release1.Shop, version=2, previous=release1.Shop, compatible_with=1):
    price = Decimal("3.00")

    def migrate(self, old: release1.Shop) -> None:
        self.db.execute("ALTER TABLE orders ADD COLUMN placed_at TEXT")

    @command
    def place(self, units: int) -> release1.Order:
        order, now = super().place(units), command_context().now
        self.db.execute("UPDATE orders SET placed_at = ? WHERE id = ?", (now.isoformat(), order.id))
        return order
