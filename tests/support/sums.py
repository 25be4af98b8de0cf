"""A state machine that passes the conformance checks, and commands for it."""

import json

from pyraft import FSM

COMMANDS = [b"%d key%d" % (number * 37 % 101, number % 5) for number in range(30)] + [
    b"no command",
    b"7 key1",
]


class Sums(FSM):
    """A correct state machine that keeps a sum per key and a count of commands."""

    def __init__(self):
        self.sums = {}
        self.count = 0

    def apply(self, log):
        number, key = log.data.split()
        self.count += 1
        self.sums[key.decode()] = self.sums.get(key.decode(), 0) + int(number)
        return self.sums[key.decode()]

    def state(self):
        return {"sums": self.sums, "count": self.count}

    def snapshot(self):
        return json.dumps(self.state(), sort_keys=True).encode()

    def restore(self, source):
        self.__dict__.update(json.loads(source.read()))
