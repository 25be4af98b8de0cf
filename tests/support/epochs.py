"""A state machine that hands out log indexes as epochs, and begins a new one when its history is replaced."""

import json

from pyraft import HistoryAware


class Epochs(HistoryAware):
    """The state is the latest epoch, and the arguments of ``history_replaced``.

    Attributes:
        calls: The calls of ``history_replaced`` on this instance, which no snapshot contains.
        is_broken: Whether that method raises, after it has changed the state.
    """

    def __init__(self):
        self.epoch, self.replaced_at = 0, []
        self.calls, self.is_broken = 0, False

    def apply(self, log):
        self.epoch = log.index
        return self.epoch

    def history_replaced(self, index):
        self.epoch, self.replaced_at = index, [*self.replaced_at, index]
        self.calls += 1
        if self.is_broken:
            raise KeyError("a bug")

    def snapshot(self):
        return json.dumps(self.state()).encode()

    def restore(self, source):
        self.epoch, self.replaced_at = json.load(source)

    def state(self):
        return self.epoch, self.replaced_at
