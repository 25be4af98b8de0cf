"""Drivers that apply session commands directly to a state machine."""

import msgpack

from pyraft import FSM, Log, Sessions, Store
from pyraft.store import read_answer, session_of
from pyraft.store.extensions import do, open_session


class Ledger(FSM):
    """An FSM that records every command and raises for those that start with ``raise``."""

    def __init__(self):
        self.entries, self.ended = [], []

    def apply(self, log):
        self.entries.append([log.data, session_of(log)])
        if log.data.startswith(b"raise"):
            raise ValueError(log.data.decode())
        if log.data.startswith(b"long"):
            return b"x" * int(log.data[4:])
        return len(self.entries)

    def session_ended(self, session, log):
        self.ended.append([session, log.index])

    def snapshot(self):
        return msgpack.packb([self.entries, self.ended])

    def restore(self, source):
        self.entries, self.ended = msgpack.unpackb(source.read())

    @property
    def names(self):
        return [data for data, _ in self.entries]


def make_ledger():
    return Sessions(Ledger())


def make_store():
    return Sessions(Store())


class Cluster:
    """A single state machine that applies commands at increasing indexes."""

    def __init__(self, fsm):
        self.fsm, self.index, self.term = fsm, 0, 1

    def answer(self, extensions=b"", data=b""):
        """Apply one entry and return its raw result."""
        self.index += 1
        return self.fsm.apply(Log(self.index, self.term, data=data, extensions=extensions))

    def ask(self, extensions, data=b""):
        return read_answer(self.answer(extensions, data))


class Clients(Cluster):
    """A test driver that sends commands in sessions and tracks their sequence numbers."""

    def __init__(self):
        super().__init__(Sessions(Store()))
        self.numbers = {}

    @property
    def store(self):
        return self.fsm.fsm

    def open(self):
        session = self.ask(open_session(10))
        self.numbers[session] = 0
        return session

    def send(self, session, command):
        if session:
            self.numbers[session] += 1
        number = self.numbers.get(session, 0)
        return self.ask(do(session, number, number), command)
