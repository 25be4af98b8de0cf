"""Measure how long a ``Replicated`` class with dataclasses blocks commands, without a cluster.

Run: python -m benchmarks.domain_types [ORDERS]

The orders are those of the domain model guide. Each figure is the lowest CPU time of three runs.
"""

import io
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from time import process_time
from timeit import repeat
from uuid import UUID

from pyraft import Replicated, command, command_context


@dataclass
class Order:
    """An object with three fields, none of which is a plain value."""

    id: UUID
    total: Decimal
    placed_at: datetime


class Shop(Replicated, types=[Order]):
    """Orders by their IDs."""

    def __init__(self) -> None:
        self.orders: dict[UUID, Order] = {}
        self.recent: list[Order] = []

    @command
    def place(self, count: int) -> None:
        """Add ``count`` orders."""
        context = command_context()
        for number in range(count):
            order = Order(context.uuid4(), Decimal(number) / 100, context.now)
            self.orders[order.id] = order


def main(orders: int) -> None:
    """Fill a shop with ``orders`` orders and print the cost of each operation."""

    def measure(label: str, operation: Callable[[], object]) -> None:
        seconds = min(repeat(operation, "import gc; gc.enable()", process_time, repeat=3, number=1))
        print(f"{label:30}{seconds:8.2f} s{seconds / orders * 1e6:8.1f} µs per order", flush=True)

    shop = Shop()
    shop.place(orders)
    snapshot = shop.snapshot()
    measure("snapshot", shop.snapshot)
    measure("verification", shop.digest)
    measure("restore", lambda: Shop().restore(io.BytesIO(snapshot)))
    shop.recent.append(next(reversed(shop.orders.values())))
    measure("snapshot with a shared order", shop.snapshot)


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 20_000)
