"""The state machine with the reads that workers need. The member imports it, so it uses no web framework."""

from inspect import signature

from seats import COMMANDS, Record, Seats

from pyraft import query


class ReadableSeats(Seats):
    @query
    def lookup(self, seat: str) -> Record:
        return self.get(seat)

    @query
    def has_overdue(self, now: float) -> bool:
        return bool(self.overdue(now))

    @query
    def knows(self, name: str, count: int) -> bool:
        """Return whether this member's code has the command, with that many arguments after the time."""
        if name not in COMMANDS:
            return False
        try:
            signature(getattr(self, name)).bind("now", *range(count))
        except TypeError:
            return False
        return True

    @query
    def active_version(self) -> int:
        return self.version
