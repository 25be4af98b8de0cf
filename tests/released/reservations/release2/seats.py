"""The second release of the state machine. See docs/tutorial/release-a-change.md."""

from typing import Any, BinaryIO

from pyraft import Log, Records, RetryCache, VersionedFSM, dispatch

Result = tuple[int, dict[str, Any]]
SECOND = 10**9  # The unit of `log.appended_at` is a nanosecond.


class Seats(VersionedFSM, version=2):
    def __init__(self) -> None:
        self.seats: dict[str, frozendict[str, Any]] = {}
        self.retries = RetryCache()
        self.refunds: dict[int, frozendict[str, Any]] = {}

    @dispatch.since(1, note=2)
    def hold(self, log: Log, seat: str, owner: str, seconds: int, note: str | None = None) -> Result:
        if seat in self.seats:
            return 409, {"error": "choose another seat" if self.version >= 2 else "the seat is taken"}
        if self.version >= 2:
            seconds = min(seconds, 600)
        self.seats[seat] = frozendict(state="held", owner=owner, until=log.appended_at / SECOND + seconds)
        if note is not None:
            self.seats[seat] |= {"note": note}
        return 200, self.get(seat)

    @dispatch.since(2)
    def refund(self, log: Log, seat: str, owner: str) -> Result:
        record = self.get(seat)
        if record["state"] != "sold" or record["owner"] != owner:
            return 409, {"error": "you have not bought this seat"}
        self.refunds[log.index] = self.seats.pop(seat)
        return 200, {"refund": log.index}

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
