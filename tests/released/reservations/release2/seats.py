"""The second release of the state machine. See docs/tutorial/release-a-change.md."""

import json
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from pyraft import FSMSnapshot, KeyReusedError, Log, RetryCache, SnapshotSink, VersionedFSM

COMMANDS = ["hold", "buy", "expire", "enable", "refund"]
HEADER = b"seats 2\n"
Record = dict[str, Any]
Result = tuple[int, Record | None]


def encode(key: str | None, now: float, name: str, *arguments: object) -> bytes:
    if name not in COMMANDS:  # In the log, it would stop every member.
        raise ValueError(f"add {name!r} to COMMANDS")
    return json.dumps([key, now, f"v2/{name}", arguments], allow_nan=False).encode()


def needed_version(name: str, arguments: Sequence[object]) -> int:
    return 2 if name == "refund" or (name == "hold" and len(arguments) > 3) else 1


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
    code_version = 2

    def __init__(self) -> None:
        self.seats: dict[str, Record] = {}
        self.retries = RetryCache()
        self.version, self.refunds = 1, 0

    def enable(self, now: float, version: int) -> Result:
        if version > self.code_version:
            raise NotImplementedError(f"unknown version {version}; run the release that knows it")
        self.version = max(self.version, version)
        return 200, {"active": self.version}

    def hold(self, now: float, seat: str, owner: str, seconds: int, note: str | None = None) -> Result:
        if seat in self.seats:
            return 409, {"error": "choose another seat" if self.version >= 2 else "the seat is taken"}
        if self.version >= 2:
            seconds = min(seconds, 600)
        extra = {} if note is None else {"note": note}
        self.seats[seat] = {"state": "held", "owner": owner, "until": now + seconds, **extra}
        return 200, self.seats[seat]

    def refund(self, now: float, seat: str, owner: str) -> Result:
        if self.get(seat) != {"state": "sold", "owner": owner}:
            return 409, {"error": "you have not bought this seat"}
        del self.seats[seat]
        self.refunds += 1
        return 200, {"refund": self.refunds}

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
        added = json.dumps({"version": self.version, "refunds": self.refunds}).encode() + b"\n"
        header = added + HEADER if self.version >= 2 else HEADER
        return SeatsSnapshot(header + self.retries.snapshot(), self.seats.copy())

    def restore(self, source: BinaryIO) -> None:
        added, header = {"version": 1, "refunds": 0}, source.readline()
        if header.startswith(b'{"version"'):
            added, header = json.loads(header), source.readline()
        if header != HEADER or added["version"] > self.code_version:
            raise ValueError("unknown snapshot format; run the release that wrote it")
        self.version, self.refunds = added["version"], added["refunds"]
        self.retries.restore(source)
        self.seats = dict(read_pairs(source))

    def digest(self) -> FSMSnapshot:  # `pyraft verify` compares this between members.
        return self.snapshot()

    def apply(self, log: Log) -> Any:
        key, now, command, arguments = json.loads(log.data)
        version, _, name = command.partition("/")
        if version != "v2" or name not in COMMANDS:
            raise NotImplementedError(f"unknown command {command!r}; run the release that wrote it")
        if needed_version(name, arguments) > self.version:
            return 503, {"error": "not enabled yet"}
        method = getattr(self, name)
        if key is None:
            return method(now, *arguments)
        try:
            return self.retries.once(key, [name, arguments], lambda: method(now, *arguments))
        except KeyReusedError:
            return 422, {"error": "another request used this key"}

    def is_fatal(self, error: Exception) -> bool:
        return isinstance(error, NotImplementedError) or super().is_fatal(error)
