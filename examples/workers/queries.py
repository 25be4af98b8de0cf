"""The state machine with the reads that workers need. The member imports it, so it uses no web framework."""

from typing import Any

from seats import Seats

from pyraft import query


class ReadableSeats(Seats):
    @query
    def lookup(self, seat: str) -> dict[str, Any]:
        return self.get(seat)

    @query
    def has_overdue(self, now: float) -> bool:
        return bool(self.overdue(now))

    @query
    def active_version(self) -> int:
        return int(self.version)
