"""The state machine of the service in docs/tutorial/build-a-service.md."""

import json

from pyraft import FSMSnapshot, KeyReusedError, RetryCache, VersionedFSM

COMMANDS = ["hold", "buy", "expire"]
HEADER = b"seats 2\n"


def encode(key, now, name, *arguments):
    if name not in COMMANDS:  # In the log, it would stop every member.
        raise ValueError(f"add {name!r} to COMMANDS")
    return json.dumps([key, now, f"v2/{name}", arguments], allow_nan=False).encode()


class SeatsSnapshot(FSMSnapshot):
    def __init__(self, start, seats):
        self.start, self.seats = start, seats

    def persist(self, sink):
        sink.write(self.start)
        sink.write(b"[")
        for number, pair in enumerate(self.seats.items()):  # Pairs keep integer keys.
            text = json.dumps(pair)
            if json.loads(text) != list(pair):
                raise TypeError("JSON would change a record; avoid tuples, NaN and nested integer keys")
            sink.write((b", " if number else b"") + text.encode())
        sink.write(b"]")


class Seats(VersionedFSM):
    def __init__(self):
        self.seats = {}
        self.retries = RetryCache()

    def hold(self, now, seat, owner, seconds):
        if seat in self.seats:
            return 409, {"error": "the seat is taken"}
        self.seats[seat] = {"state": "held", "owner": owner, "until": now + seconds}
        return 200, self.seats[seat]

    def buy(self, now, seat, owner):
        record = self.get(seat)
        if record["state"] != "held" or record["owner"] != owner or record["until"] <= now:
            return 409, {"error": "hold the seat first"}
        self.seats[seat] = {"state": "sold", "owner": owner}
        return 200, self.seats[seat]

    def expire(self, now):
        for seat in self.overdue(now):
            del self.seats[seat]
        return 200, None

    def get(self, seat):
        return dict(self.seats.get(seat, {"state": "free"}))

    def overdue(self, now):
        return [seat for seat, each in self.seats.items() if each["state"] == "held" and each["until"] <= now]

    def snapshot(self):
        return SeatsSnapshot(HEADER + self.retries.snapshot(), self.seats.copy())

    def restore(self, source):
        if (header := source.read(len(HEADER))) != HEADER:
            raise ValueError(f"unknown snapshot format {header!r}; run the release that wrote it")
        self.retries.restore(source)
        self.seats = dict(json.load(source))

    def digest(self):  # `pyraft verify` compares this between members.
        return self.snapshot()

    def apply(self, log):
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

    def is_fatal(self, error):
        return isinstance(error, NotImplementedError) or super().is_fatal(error)
