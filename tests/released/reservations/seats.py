"""The state machine. See docs/tutorial/build-a-service.md."""

from typing import Any, BinaryIO

from pyraft import Log, Records, RetryCache, VersionedFSM, dispatch

Result = tuple[int, dict[str, Any]]
SECOND = 10**9  # The unit of `log.appended_at` is a nanosecond.


class Seats(VersionedFSM, version=1):
    def __init__(self) -> None:
        self.seats: dict[str, frozendict[str, Any]] = {}
        self.retries = RetryCache()

    @dispatch.since(1)
    def hold(self, log: Log, seat: str, owner: str, seconds: int) -> Result:
        if seat in self.seats:
            return 409, {"error": "the seat is taken"}
        self.seats[seat] = frozendict(state="held", owner=owner, until=log.appended_at / SECOND + seconds)
        return 200, self.get(seat)

    @dispatch.since(1)
    def buy(self, log: Log, seat: str, owner: str) -> Result:
        record, now = self.get(seat), log.appended_at / SECOND
        if record["state"] != "held" or record["owner"] != owner or record["until"] <= now:
            return 409, {"error": "hold the seat first"}
        self.seats[seat] = frozendict(state="sold", owner=owner, ticket=log.index)
        return 200, self.get(seat)

    @dispatch.since(1)
    def expire(self, log: Log) -> None:
        for seat in self.overdue(log.appended_at / SECOND):
            del self.seats[seat]

    def get(self, seat: str) -> dict[str, Any]:
        return dict(self.seats.get(seat, {"state": "free"}))

    def overdue(self, now: float) -> list[str]:
        return [seat for seat, each in self.seats.items() if each["state"] == "held" and each["until"] <= now]

    def apply(self, log: Log) -> Any:
        return dispatch.apply(self, log, self.retries)

    def snapshot(self) -> Records:
        return Records(self)

    def restore(self, source: BinaryIO) -> None:
        Records.restore(self, source)

    digest = snapshot  # The members compare their states with it.
