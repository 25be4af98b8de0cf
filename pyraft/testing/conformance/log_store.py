"""The fixture and assertions for ``check_log_store``, and some of its contracts.

The contracts here cover edge cases (gaps, size limits, large batches, invalid writes) and the ``StableStore``
interface.
"""

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ..._util.overrides import overrides
from ...errors import LogNotFoundError
from ...log import Log, LogType
from ...logstore.base import LogStore, StableStore, read_value
from .common import _ContractViolation, short
from .fields import expect_intact

NO_LIMIT = 1 << 40


class _LogStoreFixture:
    """The store under test for one contract, and the means to reopen it."""

    def __init__(self, open_store: Callable[[Path], LogStore], home: Path, durable: bool) -> None:
        self.open_store = open_store
        self.home = home
        self.durable = durable
        self.store: Any = open_store(home)

    def is_stable_store(self) -> bool:
        return isinstance(self.store, StableStore)

    def reopen(self) -> None:
        """Close and reopen the store. Do nothing if it is not durable."""
        if self.durable:
            self.store.close()
            self.store = self.open_store(self.home)

    def close(self) -> None:
        self.store.close()

    def expect_log(self, logs: Iterable[Log], after: str) -> None:
        """Check that the log contains exactly ``logs``, both now and after reopening the store."""
        _expect_log(self.store, list(logs), after)
        if self.durable:
            self.reopen()
            _expect_log(self.store, list(logs), f"{after} and reopening the store")


def log(index: int, term: int = 1, data: bytes | None = None, type: LogType = LogType.COMMAND) -> Log:
    """Return an entry whose default data identifies its index and term."""
    return Log(index, term, type, b"%d/%d" % (index, term) if data is None else data)


def logs(first: int, last: int, term: int = 1) -> list[Log]:
    """Return the entries from ``first`` to ``last``, inclusive."""
    return [log(index, term) for index in range(first, last + 1)]


class _ConcurrentReader(threading.Thread):
    """A thread that reads from the store until ``done`` is set, and records the first error."""

    def __init__(self, store: LogStore, done: threading.Event) -> None:
        super().__init__(name="check-log-store-reader", daemon=True)
        self._store = store
        self._done = done
        self.error: Exception | None = None

    def run(self) -> None:
        try:
            while not self._done.is_set():
                self._read_once()
        except Exception as error:
            self.error = error

    def _read_once(self) -> None:
        first, last = self._store.first_index(), self._store.last_index()
        for index in (first, (first + last) // 2, last):
            try:
                actual = [self._store.get_log(index)]
                actual += self._store.get_logs(index, last, 500)
            except LogNotFoundError:
                continue
            expected = [log(index), *logs(index, index + len(actual) - 2)]
            _expect(
                actual, expected, f"get_log({index}) and get_logs({index}, {last}) during concurrent writes"
            )


# Assertions


def _expect(actual: object, expected: object, description: str) -> None:
    if actual != expected:
        if isinstance(expected, Log | list):
            expect_intact(actual, expected, description)
        raise _ContractViolation(
            f"{description}: expected {short(repr(expected))}, got {short(repr(actual))}"
        )
    if isinstance(expected, bytes | int) and not isinstance(actual, type(expected)):
        raise _ContractViolation(
            f"{description}: expected type {type(expected).__name__}, got {type(actual).__name__}"
        )
    for entry in actual if isinstance(actual, list) else [actual]:
        if isinstance(entry, Log):
            _expect_types(entry, description)


def _expect_types(entry: Log, description: str) -> None:
    """Check the field types, because ``1 == LogType.NOOP`` and a memoryview equals its bytes."""
    for name, kind in (("data", bytes), ("extensions", bytes), ("encoded", bytes), ("type", LogType)):
        value = getattr(entry, name)
        if not isinstance(value, kind):
            raise _ContractViolation(
                f"{description}: expected {name} of type {kind.__name__}, got {type(value).__name__}"
            )


def _expect_log(store: LogStore, expected: list[Log], after: str) -> None:
    ends = (expected[0].index, expected[-1].index) if expected else (0, 0)
    _expect((store.first_index(), store.last_index()), ends, f"(first_index(), last_index()) after {after}")
    for entry in expected[:: 1 + len(expected) // 200]:  # Read only a sample of a long log individually.
        _expect(store.get_log(entry.index), entry, f"get_log({entry.index}) after {after}")
    if expected:
        _expect(store.get_logs(*ends, NO_LIMIT), expected, f"get_logs{ends} after {after}")
    _expect_missing(store, [ends[0] - 1, ends[1] + 1], after)


def _expect_missing(store: LogStore, indexes: Iterable[int], after: str) -> None:
    for index in indexes:
        try:
            entry = store.get_log(max(index, 0))
        except LogNotFoundError as error:
            _expect(error.index, max(index, 0), f"LogNotFoundError.index of get_log({index}) after {after}")
            continue
        raise _ContractViolation(
            f"get_log({index}) returned {entry!r} instead of raising LogNotFoundError after {after}"
        )


def get_logs_respects_limits(fixture: _LogStoreFixture) -> None:
    """get_logs() stops at ``last`` or before the data exceeds ``max_bytes``, but returns at least one entry.

    Without the limit, a request could exceed the transport's maximum message size. Without the one-entry
    minimum, an entry larger than the limit would never be replicated.
    """
    fixture.store.store_logs([log(index, data=b"x" * 100) for index in range(1, 11)])
    for first, last, max_bytes, count in (
        (1, 10, NO_LIMIT, 10),
        (4, 7, NO_LIMIT, 4),
        (10, 10, NO_LIMIT, 1),
        (1, 10, 300, 3),
        (1, 10, 299, 2),
        (1, 10, 1, 1),
        (1, 10, 0, 1),
    ):
        actual = [entry.index for entry in fixture.store.get_logs(first, last, max_bytes)]
        expected = list(range(first, first + count))
        _expect(actual, expected, f"get_logs({first}, {last}, {max_bytes}) with 100-byte entries")


def large_batches_round_trip(fixture: _LogStoreFixture) -> None:
    """A batch of thousands of entries, or of several megabytes, is stored completely.

    The leader writes all queued entries in one commit, and a follower does the same with each request.
    """
    fixture.store.store_logs(logs(1, 5000))
    large = [log(5000 + number, data=bytes([number]) * (1 << 20)) for number in range(1, 6)]
    fixture.store.store_logs(large)
    fixture.expect_log([*logs(1, 5000), *large], "storing 5000 small and 5 large entries")


def rejected_write_has_no_effect(fixture: _LogStoreFixture) -> None:
    """A write that raises because of an invalid argument has no effect on a durable store.

    A partial batch would leave entries that the server never acknowledged and that no leader knows about. A
    suffix that was deleted before its replacement failed may already have been acknowledged.
    """
    fixture.store.store_logs(logs(1, 4))
    for write in (fixture.store.store_logs, fixture.store.replace_suffix):
        try:
            write([log(5, 2), log(6, 2), None])
        except Exception:  # noqa: S112  (the store may raise any exception type)
            continue
        raise _ContractViolation(f"{write.__name__}() accepted a batch containing None")
    if not fixture.durable:  # A failed write stops the server, so partial in-memory changes are harmless.
        _expect(
            fixture.store.get_logs(1, 4, NO_LIMIT),
            logs(1, 4),
            "get_logs(1, 4) after rejecting batches containing None",
        )
        return
    fixture.expect_log(logs(1, 4), "rejecting batches containing None")
    with suppress(Exception):
        fixture.store.replace_suffix([log(3, 2), log(4, 2), None])
    fixture.expect_log(logs(1, 4), "rejecting a suffix that starts at 3 and contains None")


def returned_entries_do_not_change(fixture: _LogStoreFixture) -> None:
    """Entries returned by a read do not change when the store is modified later.

    Another thread may still be encoding them for a peer.
    """
    fixture.store.store_logs(logs(1, 50))
    entry, entries = fixture.store.get_log(20), fixture.store.get_logs(1, 50, NO_LIMIT)
    fixture.store.replace_suffix(logs(1, 60, term=2))
    fixture.store.delete_range(1, 60)
    fixture.store.store_logs(logs(1, 70, term=3))
    _expect(entry, log(20), "entry 20, read before it was replaced")
    _expect(entries, logs(1, 50), "entries read before they were replaced")


def gaps_are_rejected_or_preserved(fixture: _LogStoreFixture) -> None:
    """A store whose is_monotonic() returns True rejects gaps in the log. Any other store preserves them.

    After installing a snapshot, pyraft clears the log of a monotonic store before it appends (hashicorp/raft:
    MonotonicLogStore).
    """
    fixture.store.store_logs(logs(1, 3))
    if not fixture.store.is_monotonic():
        fixture.store.store_logs(logs(10, 11))
        _expect(
            (fixture.store.first_index(), fixture.store.last_index()),
            (1, 11),
            "(first_index(), last_index()) after storing 1 to 3 and 10 to 11",
        )
        _expect_missing(fixture.store, [4, 9], "storing 1 to 3 and 10 to 11")
        return
    try:
        fixture.store.store_logs(logs(10, 11))
    except Exception:
        fixture.expect_log(logs(1, 3), "rejecting a gap")
    else:
        raise _ContractViolation(
            "is_monotonic() returned True, but the store accepted entry 10 after entry 3"
        )


def configuration_indexes_match_log(fixture: _LogStoreFixture) -> None:
    """configuration_indexes(), if implemented, returns the indexes of the configuration entries in order.

    A server uses a configuration as soon as it is in the log, and reverts to the previous one if it is
    truncated (Raft dissertation, §4.1). A stale result makes the server use the wrong quorum.
    """
    if not overrides(fixture.store, LogStore.configuration_indexes):
        return

    def reported() -> tuple[int, ...]:
        return tuple(fixture.store.configuration_indexes())

    def expect(indexes: tuple[int, ...], after: str) -> None:
        _expect(reported(), indexes, f"configuration_indexes() after {after}")
        fixture.reopen()
        _expect(reported(), indexes, f"configuration_indexes() after {after} and reopening the store")

    def configuration(index: int, term: int = 1) -> Log:
        return log(index, term, type=LogType.CONFIGURATION)

    expect((), "opening a new store")
    fixture.store.store_logs([configuration(1), log(2), configuration(3), *logs(4, 9)])
    fixture.store.store_log(configuration(10))
    expect((1, 3, 10), "storing three configurations")
    fixture.store.store_logs([configuration(2, 2), log(3, 2)])
    expect((1, 2, 10), "replacing a command with a configuration and vice versa")
    fixture.store.replace_suffix([log(10, 3), configuration(11, 3)])
    expect((1, 2, 11), "replacing a suffix that contained a configuration")
    fixture.store.replace_suffix([log(11, 4)])
    expect((1, 2), "truncating the newest configuration")
    fixture.store.delete_range(1, 1)
    expect((2,), "deleting a prefix")
    fixture.store.delete_range(2, 99)
    expect((), "deleting all entries")


# StableStore contracts


def values_round_trip(fixture: _LogStoreFixture) -> None:
    """get() returns the last value stored for a key, whatever its bytes, or None if the key was never set.

    The term and vote are stored this way. A server that reads back the wrong vote can vote twice in one term
    (Raft paper, §5.2).
    """
    if not fixture.is_stable_store():
        return
    _expect(fixture.store.get(b"missing"), None, "get() of a missing key")
    values = {b"CurrentTerm": b"\x00" * 8, b"k\x00\xff": b"", b"k": bytes(range(256)), b"K": b"other case"}
    for key, value in values.items():
        fixture.store.set(key, b"old " + value)
        fixture.store.set(key, value)
    for _ in range(2):
        for key, value in values.items():
            _expect(read_value(fixture.store, key), value, f"get({key!r})")
        fixture.reopen()


def integers_round_trip(fixture: _LogStoreFixture) -> None:
    """Integers from 0 to 2**64 - 1 are stored as eight big-endian bytes. A missing key reads as 0.

    The current term is stored this way, and other tools read the raw bytes.
    """
    if not fixture.is_stable_store():
        return
    _expect(fixture.store.get_uint64(b"missing"), 0, "get_uint64() of a missing key")
    for number in (0, 1, 258, 2**64 - 1):
        fixture.store.set_uint64(b"n", number)
        fixture.reopen()
        _expect(fixture.store.get_uint64(b"n"), number, "get_uint64()")
        _expect(
            read_value(fixture.store, b"n"),
            number.to_bytes(8, "big"),
            "get() of a value stored with set_uint64()",
        )


def log_and_values_are_independent(fixture: _LogStoreFixture) -> None:
    """Keys never collide with log entries, and deleting the log preserves the stored values.

    A follower that discards its entire log for a snapshot must not forget its vote.
    """
    if not fixture.is_stable_store():
        return
    fixture.store.store_logs(logs(5, 9))
    keys = [index.to_bytes(8, "big") for index in (1, 5, 12)] + [b"logs", b"stable", b"first_index"]
    for key in keys:
        fixture.store.set(key, b"value of " + key)
    fixture.expect_log(logs(5, 9), "setting keys that look like log indexes")
    fixture.store.delete_range(1, 99)
    fixture.expect_log([], "deleting the entire log")
    for key in keys:
        _expect(read_value(fixture.store, key), b"value of " + key, f"get({key!r}) after the log was deleted")
