"""Minimal state machines and snapshots, both correct and faulty."""

from pyraft import FSM, FSMSnapshot
from tests.support.clusters import Recorder


class RaisingSnapshotFSM(Recorder):
    """An FSM that raises in ``snapshot()``."""

    def snapshot(self):
        raise ValueError("not today")


class EmptySnapshot(FSMSnapshot):
    released = 0

    def persist(self, sink):
        pass

    def release(self):
        EmptySnapshot.released += 1


class Counter(FSM):
    def __init__(self):
        self.value = 0

    def apply(self, log):
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())


class Stateless(FSM):
    def apply(self, log):
        return None

    def snapshot(self):
        return b""

    def restore(self, source):
        source.read()
