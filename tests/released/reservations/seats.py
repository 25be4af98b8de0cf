"""The state machine of the service in docs/tutorial/build-a-service.md."""

import json
from collections.abc import Iterator
from typing import Any, BinaryIO

from pyraft import FSMSnapshot, KeyReusedError, Log, RetryCache, SnapshotSink, VersionedFSM

COMMANDS = ["hold", "buy", "expire", "enable"]
HEADER = b"seats 2\n"
Record = dict[str, Any]
Result = tuple[int, Record | None]


def encode(key: str | None, now: float, name: str, *arguments: object) -> bytes:
    if name not in COMMANDS:  # In the log, it would stop every member.
        raise ValueError(f"add {name!r} to COMMANDS")
    return json.dumps([key, now, f"v2/{name}", arguments], allow_nan=False).encode()


class SeatsSnapshot(FSMSnapshot):
    def __init__(self, start: bytes, seats: dict[str, Record]) -> None:
        self.start, self.seats = start, seats

    def persist(self, sink: SnapshotSink) -> None:
        sink.write(self.start)
        sink.write(b"[")
        for number, pair in enumerate(self.seats.items()):  # Pairs keep integer keys.
            text = json.dumps(pair)
            if json.loads(text) != list(pair):
                raise TypeError("JSON would change a record; avoid tuples, NaN and nested integer keys")
            sink.write((b", " if number else b"") + text.encode())
        sink.write(b"]")


def read_pairs(source: BinaryIO) -> Iterator[tuple[str, Record]]:
    text, decoder, end = source.read().decode(), json.JSONDecoder(), 1
    while text[end] != "]":
        pair, end = decoder.raw_decode(text, text.index("[", end))
        yield pair


class Seats(VersionedFSM):
    code_version = 1  # The newest behavior that this code knows.

    def __init__(self) -> None:
        self.version = 1  # The active behavior, which a later release switches with `enable`.
        self.seats: dict[str, Record] = {}
        self.retries = RetryCache()

    def enable(self, now: float, version: int) -> Result:
        if version > self.code_version:
            raise NotImplementedError(f"unknown version {version}; run the release that knows it")
        self.version = max(self.version, version)
        return 200, {"active": self.version}

    def hold(self, now: float, seat: str, owner: str, seconds: int) -> Result:
        if seat in self.seats:
            return 409, {"error": "the seat is taken"}
        self.seats[seat] = {"state": "held", "owner": owner, "until": now + seconds}
        return 200, self.seats[seat]

    def buy(self, now: float, seat: str, owner: str) -> Result:
        record = self.get(seat)
        if record["state"] != "held" or record["owner"] != owner or record["until"] <= now:
            return 409, {"error": "hold the seat first"}
        self.seats[seat] = {"state": "sold", "owner": owner}
        return 200, self.seats[seat]

    def expire(self, now: float) -> Result:
        for seat in self.overdue(now):
            del self.seats[seat]
        return 200, None

    def get(self, seat: str) -> Record:
        return dict(self.seats.get(seat, {"state": "free"}))

    def overdue(self, now: float) -> list[str]:
        return [seat for seat, each in self.seats.items() if each["state"] == "held" and each["until"] <= now]

    def snapshot(self) -> FSMSnapshot:
        return SeatsSnapshot(HEADER + self.retries.snapshot(), self.seats.copy())

    def restore(self, source: BinaryIO) -> None:
        if (header := source.read(len(HEADER))) != HEADER:
            raise ValueError(f"unknown snapshot format {header!r}; run the release that wrote it")
        self.retries.restore(source)
        self.seats = dict(read_pairs(source))

    def digest(self) -> FSMSnapshot:  # `pyraft verify` compares this between members.
        return self.snapshot()

    def apply(self, log: Log) -> Any:
        key, now, command, arguments = json.loads(log.data)
        version, _, name = command.partition("/")
        if version != "v2" or name not in COMMANDS:
            raise NotImplementedError(f"unknown command {command!r}; run the release that wrote it")
        method = getattr(self, name)
        if key is None:
            return method(now, *arguments)
        try:
            return self.retries.once(key, [name, arguments], lambda: method(now, *arguments))
        except KeyReusedError:
            return 422, {"error": "another request used this key"}

    def is_fatal(self, error: Exception) -> bool:
        return isinstance(error, NotImplementedError) or super().is_fatal(error)
