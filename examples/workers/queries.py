"""The state machine with the reads that workers need. The member imports it, so it uses no web framework."""

from datetime import datetime

from seats import Seat, Seats

from pyraft import query


class ReadableSeats(Seats):
    @query
    def lookup(self, seat: str) -> Seat:
        return self.get(seat)

    @query
    def has_overdue(self, now: datetime) -> bool:
        return bool(self.overdue(now))

    @query
    def active_version(self) -> int:
        return int(self.version)
