# seats.py
from datetime import timedelta
from decimal import Decimal

from once import Once, Refused
from pyraft import command_context, query


class Seats(Once):
    price, late_fee = Decimal("25.00"), Decimal("2.50")

    def __init__(self):
        super().__init__()
        self.holders, self.held_at = {}, {}

    @Once.per_form
    def hold(self, retry, seat: str, holder: str) -> int:
        if seat in self.holders:
            raise Refused("This seat is taken.")
        self.holders[seat], self.held_at[seat] = holder, command_context().now
        return len(self.holders)

    @Once.per_form
    def refund(self, retry, seat: str, holder: str) -> str:
        if self.holders.get(seat) != holder:
            raise Refused("This is not your seat.")
        del self.holders[seat]
        is_late = command_context().now - self.held_at.pop(seat) > timedelta(days=1)
        return str(self.price - self.late_fee if is_late else self.price)

    @query
    def taken(self) -> list[str]:
        return sorted(self.holders)
