"""Checks that a state restored from a snapshot is indistinguishable from one that was never restored.

A reference state machine applies the committed log, and restores nothing but the cluster's user restores. The
servers' results and final states must equal its own. A twin applies the same entries in batches, but keeps
falling behind and catching up from a snapshot of the reference. After the end of the log, both continue with
entries that drive them to limits which would take a cluster too long to reach.
"""

from collections.abc import Iterator
from io import BytesIO
from random import Random
from typing import Any

from pyraft.log import Log, LogType
from pyraft.store import Sessions, Store, commands, extensions
from pyraft.store._keys.store import DEFAULT_MAX_BYTES
from pyraft.store._keys.table import _CHUNK_KEYS
from pyraft.store._retries.session_table import MAX_RESULT_BYTES
from pyraft.store.versions import MAX_VERSION, raise_version
from pyraft.testing.conformance.common import captured_bytes, describe, short
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import KvFsm

from .beside import combine
from .derived_state import find_difference

_RESTORES = 15  # The approximate number of times that the twin is restored during the committed log.
_EXTRA_ENTRIES = 300
_SLOTS = {"lock": 1, "semaphore": 2, "wide": 3, "queue": 0, "other": 0}

_Entry = tuple[bytes, bytes]
"""The data and the extensions of an entry."""


def check_restored_states(cluster: BaseCluster, is_beside: bool = False) -> None:
    """Compare the servers and a twin with the reference. Every member must have applied the entire log.

    Raises:
        Violation: If a result or a state differs from that of the reference.
    """
    checker, rng = cluster.checker, cluster.scheduler.random("restored states")
    pair = _Pair(rng, _RESTORES / max(len(checker.committed), 4 * _RESTORES), is_beside)
    for log in checker.committed[1:]:
        if checker.restores.is_user_restore(log.index, log.term):
            pair.replace(checker.restores.state_of(log.index, log.term))
        elif log.type is LogType.COMMAND:
            expected = describe(pair.apply(log))
            server, result = checker.observed.results.get((log.index, log.term), ("", expected))
            _expect_result(server, log, result, expected)
    for member in checker.voter_sets.member_servers():
        if member.fsm is not None:
            _expect_state(member.id, member.fsm, pair.reference)
    last = checker.committed[-1]
    pair.restore_probability = 0.08
    entries = _LimitEntries(rng, pair.reference, last.index)
    for data, extension in entries.draw():
        entries.index += 1
        if is_beside and data:
            extension = _for_store(extension)
        pair.apply(Log(entries.index, last.term, data=data, extensions=extension))
        if len(data) > _CHUNK_KEYS:
            pair.restore_probability = min(pair.restore_probability, 0.02)  # Comparisons are slower now.
    pair.finish()


def _for_store(extension: bytes) -> bytes:
    """Return the extension of a command, directed to the store beside the state machine."""
    do = extensions.read_extension(Log(extensions=extension))
    return extensions.do_in_store(*do) if isinstance(do, extensions.Do) else extensions.do_in_store()


def _expect_result(subject: str, log: Log, result: str, expected: str) -> None:
    if result != expected:
        raise Violation(
            "restored state",
            f"{subject} returned {short(result)} for entry {log.index}, but a state machine that applied the "
            f"entire log returned {short(expected)}",
        )


def _expect_state(subject: str, fsm: Sessions, reference: Sessions) -> None:
    difference = find_difference(_comparable(fsm), _comparable(reference))
    if difference is not None:
        raise Violation(
            "restored state",
            f"{subject} differs from a state machine that applied the entire log: {difference}",
        )


def _comparable(fsm: Sessions) -> object:
    """Return ``fsm``, or the parts of it that do not depend on whether a ``KvFsm`` is on disk."""
    if not isinstance(fsm.fsm, KvFsm):
        return fsm
    table = fsm._table
    settings = table.max_sessions, table.version, table.has_side_store, table.without_client
    return {"fsm": fsm.fsm.data, "store": fsm.store, "sessions": table.open, "settings": settings}


def _store(fsm: Sessions) -> Store:
    assert fsm.store is not None
    return fsm.store


class _Pair:
    """The reference and its twin.

    Attributes:
        restore_probability: The probability that the twin is restored after an entry.
    """

    def __init__(self, rng: Random, restore_probability: float, is_beside: bool = False) -> None:
        self._is_beside = is_beside
        self.reference = self._new_fsm()
        self.restore_probability = restore_probability
        self._rng = rng
        self._twin = self._new_fsm()
        self._backlog: list[tuple[Log, Any]] = []  # The entries that the twin has yet to apply, with results.

    def _new_fsm(self) -> Sessions:
        return combine(Store(), KvFsm() if self._is_beside else None)

    def apply(self, log: Log) -> Any:
        """Apply an entry and return the result of the reference."""
        result = self.reference.apply(log)
        self._backlog.append((log, result))
        if self._rng.random() < self.restore_probability:
            if self._rng.random() < 0.6:
                self._catch_up()
                self._compare()
            self._restore(log.index)
        elif self._rng.random() < 0.2:
            self._catch_up()
        return result

    def replace(self, state: bytes) -> None:
        """Load the state of a user restore."""
        self._backlog.clear()
        for fsm in self.reference, self._twin:
            fsm.restore(BytesIO(state))

    def finish(self) -> None:
        """Compare the final states, and check that they survive a restore."""
        self._catch_up()
        self._compare()
        self._restore(_store(self.reference).index)

    def _catch_up(self) -> None:
        backlog, self._backlog = self._backlog, []
        results = self._twin._apply_all([log for log, _ in backlog])
        for (log, expected), result in zip(backlog, results, strict=True):
            if result != expected:
                _expect_result("a restored state machine", log, describe(result), describe(expected))

    def _compare(self) -> None:
        _expect_state("a restored state machine", self._twin, self.reference)

    def _restore(self, index: int) -> None:
        """Restore the twin, either as after a restart or as a running follower that has watchers."""
        if self._rng.random() < 0.3:
            self._twin = self._new_fsm()
        twin, store = self._twin, _store(self._twin)
        cursor, keys = store.index, {entry.key: entry for entry in _entries(store)}
        counters = twin.epoch, twin.changes, store.epoch
        self._backlog.clear()
        twin.restore(BytesIO(captured_bytes(self.reference.snapshot())))
        self._compare()
        if any(
            old == new for old, new in zip(counters, (twin.epoch, twin.changes, store.epoch), strict=True)
        ):
            raise Violation(
                "restored state", f"the restore at entry {index} is not announced to local readers"
            )
        if (changes := store.changes(cursor)) is not None:
            kept = {} if changes.is_full else keys
            keys = {key: entry for key, entry in kept.items() if key not in changes.deletes} | changes.puts
        if keys != {entry.key: entry for entry in _entries(store)}:
            raise Violation(
                "restored state", f"a watch at entry {cursor} misses changes after a restore at entry {index}"
            )


def _entries(store: Store) -> list[Any]:
    return store.page(limit=1 << 30, most_bytes=1 << 30).entries


class _LimitEntries:
    """A source of entries that keep a state machine at its limits.

    Attributes:
        index: The index of the last entry that was applied. The caller advances it.
    """

    def __init__(self, rng: Random, fsm: Sessions, index: int) -> None:
        self.index = index
        self._rng = rng
        self._fsm = fsm
        self._store = _store(fsm)

    def draw(self) -> Iterator[_Entry]:
        """Yield entries. The caller must apply each one before it asks for the next."""
        rng = self._rng
        raise_at = rng.randrange(_EXTRA_ENTRIES // 2)
        for number in range(_EXTRA_ENTRIES):
            yield (b"", raise_version(MAX_VERSION)) if number == raise_at else self._draw_entry()
        yield b"", extensions.set_limit("store_bytes", DEFAULT_MAX_BYTES)
        if rng.random() < 0.5:
            yield from self._hoard_results()
        elif rng.random() < 0.5:
            for batch in range(rng.randint(2, 5)):
                yield commands.write({f"{n}/{batch}": b"" for n in range(_CHUNK_KEYS // 3)}), b""
        for _ in range(_EXTRA_ENTRIES // 6):
            yield self._draw_entry()

    def _draw_entry(self) -> _Entry:
        rng, sessions = self._rng, self._fsm._table.open
        clients, roll = [id for id, session in sessions.items() if session.next], rng.random()
        if roll < 0.04 or not clients:
            if not clients and roll < 0.5:
                return b"", extensions.set_limit("sessions", 2)
            return b"", extensions.open_session(rng.choice([1.0, 5.0]))
        if roll < 0.06:
            return b"", extensions.end_session(rng.choice(list(sessions)))
        if roll < 0.07:
            return b"", extensions.set_limit("sessions", rng.randint(1, 4))
        if roll < 0.1:
            return b"", extensions.set_limit("store_bytes", self._store.sizes().bytes + rng.randint(1, 1500))
        delayed = list(self._store._semaphores._delayed)
        if roll < 0.13 and delayed:
            return commands.release(*rng.choice(delayed)), extensions.do()
        session = rng.choice(clients)
        number = max(sessions[session].next + rng.choice([0] * 20 + [-3, -1, 1]), 1)
        acknowledged, ttl = rng.choice([0, 0, number]), rng.choice([0.0] * 6 + [9.0])
        return self._draw_command(session), extensions.do(session, number, acknowledged, ttl)

    def _draw_command(self, session: int) -> bytes:
        rng, roll = self._rng, self._rng.random()
        key, name = rng.choice(["a", "b", "c/d", "é", "鍵"]), rng.choice(list(_SLOTS))
        value = b"7" * rng.choice([0, 1, 200])
        held = [grant for grant in self._store.grants(session) if grant.ticket > 0]
        if held and roll < 0.35:
            grant = rng.choice(held)
            return rng.choice([commands.release] * 3 + [commands.ack])(grant.shelf, grant.ticket)
        if roll < 0.6:
            return commands.acquire(name, _SLOTS[name], value)
        if roll < 0.7:
            return commands.enqueue(rng.choice(["queue", "other"]), value)
        if roll < 0.9:
            return commands.write({key: value}, bound=rng.random() < 0.6)
        return commands.add(key) if roll < 0.95 else commands.write(deletes=[key])

    def _hoard_results(self) -> Iterator[_Entry]:
        """Yield the commands of a client that takes large queue items and never acknowledges a result."""
        yield b"", extensions.set_limit("sessions", 100)
        yield b"", extensions.open_session(5.0)
        session, item = self.index, bytes(MAX_RESULT_BYTES // self._rng.randint(4, 12))
        for number in range(1, 100):
            is_large = number < 15
            if is_large:
                yield commands.enqueue("large", item), b""
            yield (
                commands.acquire("large") if is_large else commands.add("count"),
                extensions.do(session, number),
            )
