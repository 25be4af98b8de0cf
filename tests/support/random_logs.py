"""Seeded random logs for the built-in state machines, with valid and invalid entries of every kind."""

import random

import msgpack

from pyraft import Log, Sessions, Store
from pyraft.store import commands, extensions

KEYS = ("a", "b", "é")
SLOTS = {"jobs": 0, "mail": 0, "lock": 1, "pool": 2}
LIMITS = {"sessions": (1, 50), "store_bytes": (2000, 1 << 20), "format": (0, 1), "unknown": (1,)}
VALUES = (b"", b"41", b"41\n", b" 7", b"-0", b"9223372036854775807", b"x" * 200)
ODD_FIELDS = (None, True, -1, 0, 1, 1 << 63, 1.0, "", "a", b"", [], {}, ["a", "a"], msgpack.ExtType(5, b""))


class RandomLog:
    """A generator of entries. It applies them to ``fsm``, so that it can refer to live sessions and tickets."""

    def __init__(self, seed, fsm=None):
        self.rng = random.Random(seed)
        self.fsm = fsm or Sessions(Store())
        self.index = 0
        self.term = 1

    def append(self, data=b"", extension=b""):
        """Apply an entry, and return it with its result."""
        self.index += 1
        log = Log(self.index, self.term, data=data, extensions=extension)
        try:
            return log, self.fsm.apply(log)
        except Exception as error:
            assert not self.fsm.is_fatal(error)
            return log, error

    def step(self):
        """Append a random entry, and return it with its result."""
        rng, sessions = self.rng, self.fsm._table.open
        self.term += rng.random() < 0.02
        clients = [id for id, state in sessions.items() if state.next]
        session = rng.choice(clients if clients and rng.random() < 0.9 else [*sessions, self.index + 1])
        roll = rng.random()
        if roll < (0.02 if len(clients) > 2 else 0.3):
            return self.append(extension=extensions.open_session(rng.choice([1.0, 5.0])))
        if roll > 0.95:
            ended, term = rng.choice([*sessions, session]), rng.choice([0, self.term, self.term - 1])
            return self.append(extension=extensions.end_session(ended, term))
        if roll > 0.94:
            name = rng.choice(list(LIMITS))
            return self.append(extension=extensions.set_limit(name, rng.choice(LIMITS[name])))
        data = self._command(session) if isinstance(self.fsm.fsm, Store) else self._call()
        expected = sessions[session].next if session in sessions else 1
        number = max(1, expected + rng.choice([0] * 20 + [-3, -1, 1]))
        ttl = rng.choice([0.0] * 5 + [9.0])
        extension = rng.choice(
            [extensions.do(session, number, rng.choice([0, number, number, number - 1]), ttl)] * 8
            + [extensions.do(ttl=ttl), b""]
        )
        if extension and rng.random() < 0.02:
            extension = extensions.MARK + self._corrupt(extension.removeprefix(extensions.MARK))
        return self.append(data, extension)

    def _command(self, session):
        rng, store = self.rng, self.fsm.fsm
        key, other = rng.sample(KEYS, 2)
        name, value, entry = rng.choice(list(SLOTS)), rng.choice(VALUES), store.get(key)
        revision = entry.revision if entry and rng.random() < 0.8 else rng.randint(0, 2)
        tickets = sorted(store._semaphores._tickets_by_session.get(session, ()))
        held = [(grant.shelf, grant.ticket) for grant in store.grants(session) if grant.ticket > 0]
        ticket = rng.choice(held * 5 + [pair for pair in tickets if pair[1] > 0] + [(name, self.index + 1)])
        data = rng.choice(
            [
                commands.write({key: value}, bound=rng.random() < 0.7),
                commands.write({key: value, other: value}, bound=True),
                commands.write({other: value}, [key], {key: revision}),
                commands.write(deletes=[key]),
                commands.replace(key, value, revision or 1),
                commands.add(key, rng.choice([1, -50])),
                commands.enqueue(name, b"item %d" % (self.index + 1)),
                commands.acquire(name, rng.choice([0, 1, 3])),
                commands.ack(*ticket),
                *[commands.acquire(name, SLOTS[name], value)] * 4,
                *[commands.release(*ticket)] * 4,
            ]
        )
        return self._corrupt(data) if rng.random() < 0.08 else data

    def _call(self):
        rng = self.rng
        name, arguments = rng.choice(
            [
                ("put", [rng.choice(KEYS)]),
                ("put", rng.choices(ODD_FIELDS[:-1], k=2)),  # The gateway rejects extension types.
                ("fail", [rng.randrange(5)]),
            ]
        )
        data = msgpack.packb([1, name, arguments])
        # An unknown method would stop the server, so only the envelope is damaged.
        return rng.choice(
            [data] * 10 + [data[:-1], data + b"\0", b"\x93\xcc" + data[1:], b"\x93\x02" + data[2:]]
        )

    def _corrupt(self, data):
        rng, fields = self.rng, msgpack.unpackb(data)
        changed = list(fields)
        changed[rng.randrange(len(fields))] = rng.choice(ODD_FIELDS)
        damaged = [msgpack.packb(value) for value in (changed, changed, changed, fields[:-1], [*fields, 0])]
        return rng.choice([*damaged, data[:-1], data + b"\0"])
