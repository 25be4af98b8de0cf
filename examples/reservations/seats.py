"""The state machine of the service in docs/tutorial/build-a-service.md."""

import json
from hashlib import sha256

from pyraft import FSM

REMEMBERED = 5_000  # requests; this must be the same on every member


class Seats(FSM):
    def __init__(self):
        self.seats = {}
        self.responses = {}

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

    def snapshot(self):  # Do not sort: the order of the responses decides which is forgotten next.
        return json.dumps(["seats 1", self.seats, self.responses]).encode()

    def restore(self, source):
        version, *state = json.load(source)
        if version != "seats 1":
            raise ValueError(f"unknown snapshot format {version!r}")
        self.seats, self.responses = state

    def digest(self):  # `pyraft verify` compares this between members.
        return sha256(self.snapshot()).digest()

    def apply(self, log):
        key, now, name, arguments = json.loads(log.data)
        if not hasattr(self, name):
            raise NotImplementedError(f"unknown command {name!r}; upgrade this member")
        request = sha256(json.dumps([name, arguments], sort_keys=True).encode()).hexdigest()
        if key is None:
            return getattr(self, name)(now, *arguments)
        if key not in self.responses:  # Store text, which later commands cannot modify.
            self.responses[key] = request, json.dumps(getattr(self, name)(now, *arguments))
        if len(self.responses) > REMEMBERED:
            del self.responses[next(iter(self.responses))]
        first, response = self.responses[key]
        return json.loads(response) if request == first else [422, {"error": "another request used this key"}]

    def is_fatal(self, error):
        return isinstance(error, NotImplementedError) or super().is_fatal(error)
