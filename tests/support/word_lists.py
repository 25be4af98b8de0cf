"""The same small application as every kind of state machine, for the tables that test each kind.

The state is a list of words. Version 2 stores each new word in upper case, so the state also shows which
version has applied each entry. To add a kind, write its classes, and add a row to ``KINDS``.
"""

from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal

from pyraft import (
    FSM,
    BatchingFSM,
    Log,
    Records,
    Replicated,
    RetryCache,
    Store,
    VersionedFSM,
    command,
    dispatch,
)
from pyraft.store import SqliteFSM, commands, encode_call
from pyraft.store.domain.machine import holder_of
from pyraft.testing.sim_kv import OnDiskKvFsm, encode_command


def spelled(word, version):
    return word.upper() if version >= 2 else word


class Plain(FSM):
    def __init__(self):
        self.words = []

    def apply(self, log):
        self.words.append(spelled(log.data.decode(), getattr(self, "version", 1)))
        return len(self.words)

    def snapshot(self):
        return " ".join(self.words).encode()

    def restore(self, source):
        self.words = source.read().decode().split()


class Batching(Plain, BatchingFSM):
    def apply_batch(self, logs):
        return [Plain.apply(self, log) for log in logs]


class Versioned(Plain, VersionedFSM, version=1): ...


class Versioned2(Versioned, version=2): ...


class VersionedBatching(Batching, VersionedFSM, version=1): ...


class VersionedBatching2(VersionedBatching, version=2): ...


class Dispatching(VersionedFSM, version=1):
    def __init__(self):
        self.places, self.retries = {}, RetryCache()

    @property
    def words(self):
        return sorted(self.places, key=self.places.get)

    @dispatch.since(1)
    def add(self, log, word):
        self.places[spelled(word, self.version)] = log.index
        return len(self.places)

    def apply(self, log):
        return dispatch.apply(self, log, self.retries)

    def snapshot(self):
        return Records(self)

    def restore(self, source):
        Records.restore(self, source)

    digest = snapshot


class Dispatching2(Dispatching, version=2): ...


@dataclass(frozen=True)
class Word:
    text: str
    weight: Decimal


class Typed(dispatch.Service, version=1, types=[Word]):
    """A class like that of docs/tutorial/build-a-service.md."""

    def __init__(self):
        self.entries: dict[int, Word] = {}

    @property
    def words(self):
        return [word.text for word in self.entries.values()]

    @dispatch.since(1)
    def add(self, log, word: Word) -> Word:
        self.entries[log.index] = Word(spelled(word.text, self.version), word.weight)
        return self.entries[log.index]


class Typed2(Typed, version=2): ...


class OnDisk(OnDiskKvFsm):
    @property
    def words(self):
        return self.data.get("words", "").split()

    def apply(self, log):
        word = spelled(log.data.decode(), getattr(self, "version", 1))
        return super().apply(Log(data=encode_command("words", ("append", f" {word}"))))


class VersionedOnDisk(OnDisk, VersionedFSM, version=1): ...


class VersionedOnDisk2(VersionedOnDisk, version=2): ...


class Objects(Replicated):
    def __init__(self):
        self.words = []

    @command
    def add(self, word):
        self.words.append(word)


class Objects2(Replicated, version=2, previous=Objects):
    def __init__(self):
        self.words = []

    def migrate(self, old):
        self.words = list(old.words)

    @command
    def add(self, word):
        self.words.append(word.upper())


class Rows(SqliteFSM):
    schema = "CREATE TABLE words (word TEXT)"

    @command
    def add(self, word):
        self.db.execute("INSERT INTO words VALUES (?)", [word])


class Rows2(SqliteFSM, version=2, previous=Rows):
    def migrate(self, old):
        self.db.execute("ALTER TABLE words ADD COLUMN length INTEGER")

    @command
    def add(self, word):
        self.db.execute("INSERT INTO words VALUES (?, ?)", [word.upper(), len(word)])


@dataclass(frozen=True)
class Kind:
    """One kind of state machine.

    Attributes:
        classes: The class of each version, oldest first.
        encode: Returns the command that adds a word, given the class of the active version and the word.
        read: Returns the words of a state machine.
    """

    classes: tuple[type[FSM], ...]
    encode: Callable[[type[FSM], str], bytes] = lambda cls, word: word.encode()
    read: Callable[[FSM], list[str]] = lambda fsm: [*fsm.words]


def _call(cls, word):
    return encode_call(cls.add, word)


def _select(fsm):
    return [word for (word,) in fsm.reader().execute("SELECT word FROM words ORDER BY rowid")]


def _keys(store):
    return [entry.key for entry in sorted(store.page().entries, key=lambda entry: entry.revision)]


KINDS = {
    "plain": Kind((Plain,)),
    "batching": Kind((Batching,)),
    "versioned": Kind((Versioned, Versioned2)),
    "versioned batching": Kind((VersionedBatching, VersionedBatching2)),
    "dispatch": Kind((Dispatching, Dispatching2), lambda cls, word: dispatch.encode(word, cls.add, word)),
    "service": Kind(
        (Typed, Typed2), lambda cls, word: dispatch.encode(word, cls.add, Word(word, Decimal(1)))
    ),
    "on disk": Kind((OnDisk,)),
    "versioned on disk": Kind((VersionedOnDisk, VersionedOnDisk2)),
    "replicated": Kind((Objects, Objects2), _call, lambda fsm: [*holder_of(fsm).words]),
    "sqlite": Kind((Rows, Rows2), _call, _select),
    "store": Kind((Store,), lambda cls, word: commands.write({word: b"x"}), _keys),
}
