"""Correct and faulty state machines for testing the simulator's command line."""

import io
import json

from pyraft import FSM
from pyraft.testing import KvFsm


class Adder(FSM):
    """A state machine that sums integers and generates its own commands."""

    def __init__(self):
        self.total = 0

    @staticmethod
    def draw_command(rng):
        return str(rng.randrange(10)).encode()

    def apply(self, log):
        self.total += int(log.data)
        return self.total

    def snapshot(self):
        return str(self.total).encode()

    def restore(self, source):
        self.total = int(source.read())


class ForgetfulFsm(KvFsm):
    """A state machine that acknowledges every third append without applying it, which breaks linearizability."""

    def __init__(self):
        super().__init__()
        self.appends = 0

    def apply(self, log):
        key, operation = json.loads(log.data)
        if operation[0] == "append":
            self.appends += 1
            if self.appends % 3 == 0:
                return (self.data.get(key) or "") + operation[1]
        return super().apply(log)

    def snapshot(self):
        return json.dumps([self.appends, self.data], sort_keys=True).encode()

    def restore(self, source):
        self.appends, self.data = json.load(io.TextIOWrapper(source))


class Unbuildable(KvFsm):
    def __init__(self, path):
        super().__init__()


class StuckFsm(KvFsm):
    """A state machine whose ``apply`` never returns."""

    def apply(self, log):
        while True:
            pass
