"""A domain model in two class versions."""

from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import Enum
from uuid import UUID

from pyraft import Replicated, command, command_context, query


class Status(Enum):
    OPEN = "open"
    PAID = "paid"


@dataclass(frozen=True, slots=True)
class Line:
    item: str
    price: Decimal


@dataclass
class Order:
    id: UUID
    placed_at: datetime
    lines: list[Line]
    status: Status = Status.OPEN
    tags: set[str] = field(default_factory=set)


class ShopError(Exception):
    pass


class TooExpensiveError(ShopError):
    def __init__(self, total: Decimal, *, limit: int) -> None:
        super().__init__(f"{total} is above {limit}")
        self.total = total


class Shop(Replicated):
    def __init__(self) -> None:
        self.orders: dict[UUID, Order] = {}
        self.latest: Order | None = None
        self.cents = 0

    @command
    def place(self, lines: list[Line]) -> Order:
        total = sum((line.price for line in lines), Decimal(0))
        if total > 100:
            raise TooExpensiveError(total, limit=100)
        context = command_context()
        self.latest = order = Order(context.uuid4(), context.now, lines, tags={"a", "b", "c", "d"})
        self.orders[order.id] = order
        self.add_revenue(total)
        return order

    def add_revenue(self, amount: Decimal) -> None:
        self.cents += int(amount * 100)

    @command
    def pay_latest(self) -> list[Status]:
        assert self.latest is not None
        self.latest.status = Status.PAID
        return [order.status for order in self.orders.values()]

    @query
    def get(self, id: UUID) -> Order:
        return self.orders[id]

    @query
    def revenue(self) -> Decimal:
        return Decimal(self.cents) / 100


class ShopV2(Shop, version=2, previous=Shop):
    def __init__(self) -> None:
        self.orders = {}
        self.latest = None
        self.total = Decimal(0)
        self.migrated_at: list[int] = []

    def migrate(self, old: Shop) -> None:
        self.total = Decimal(old.cents) / 100
        self.migrated_at.append(command_context().index)

    def add_revenue(self, amount: Decimal) -> None:
        self.total += amount

    @query
    def revenue(self) -> Decimal:
        return self.total


class CompatibleShopV2(ShopV2, version=2, previous=Shop, compatible_with=1):
    pass


TEA = [Line("tea", Decimal("2.50"))]
CAVIAR = [Line("caviar", Decimal("250.00"))]
