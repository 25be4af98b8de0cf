"""The replicated state of the box office. Every member imports this module."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from uuid import UUID

from pyraft import Replicated, command, command_context, query


@dataclass(frozen=True)
class Ticket:
    id: UUID
    seat: int
    price: Decimal
    sold_at: datetime


class SeatTakenError(Exception):
    pass


class BoxOffice(Replicated, types=[SeatTakenError]):
    def __init__(self) -> None:
        self.tickets: dict[int, Ticket] = {}

    @command
    def sell(self, seat: int, price: Decimal) -> Ticket:
        if seat in self.tickets:
            raise SeatTakenError(f"seat {seat} is taken")
        context = command_context()
        self.tickets[seat] = Ticket(context.uuid4(), seat, price, context.now)
        return self.tickets[seat]

    @query
    def sold(self) -> list[Ticket]:
        return list(self.tickets.values())
