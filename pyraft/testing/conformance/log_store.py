"""One log store on a bench: opened, closed, killed and compared, for the checks of what every one promises.

What every log store promises at its edges: gaps, limits, large batches, damage by its caller.

What every store promises of the few values that it keeps beside the log.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...errors import LogNotFoundError
from ...log import Log, LogType
from ...logstore.base import LogStore, StableStore
from .common import _Broken

NO_LIMIT = 1 << 40


class _Bench:
    """One promise's store, and how to open it again."""

    def __init__(self, open_store: Callable[[Path], LogStore], home: Path, durable: bool) -> None:
        self.open_store = open_store
        self.home = home
        self.durable = durable
        self.store: Any = open_store(home)

    def is_stable_store(self) -> bool:
        return isinstance(self.store, StableStore)

    def reopen(self) -> None:
        """Close the store and open it again; nothing if it is not durable."""
        if self.durable:
            self.store.close()
            self.store = self.open_store(self.home)

    def close(self) -> None:
        self.store.close()

    def holds(self, logs: Iterable[Log], after: str) -> None:
        """Check that the log is exactly ``logs``, now and after reopening."""
        _expect_log(self.store, list(logs), after)
        if self.durable:
            self.reopen()
            _expect_log(self.store, list(logs), f"{after}, and reopening the store")


def log(index: int, term: int = 1, data: bytes | None = None, type: LogType = LogType.COMMAND) -> Log:
    """An entry whose data tells which one it is."""
    return Log(index, term, type, b"%d/%d" % (index, term) if data is None else data)


def logs(first: int, last: int, term: int = 1) -> list[Log]:
    """The entries ``first`` to ``last``, both included."""
    return [log(index, term) for index in range(first, last + 1)]


class _Reader(threading.Thread):
    """Reads what may be there until told to stop; keeps the first thing that is wrong."""

    def __init__(self, store: LogStore, done: threading.Event) -> None:
        super().__init__(name="check-log-store-reader", daemon=True)
        self._store = store
        self._done = done
        self.finding: Exception | None = None

    def run(self) -> None:
        try:
            while not self._done.is_set():
                self._read_once()
        except Exception as error:
            self.finding = error

    def _read_once(self) -> None:
        first, last = self._store.first_index(), self._store.last_index()
        for index in (first, (first + last) // 2, last):
            try:
                found = [self._store.get_log(index)]
                found += self._store.get_logs(index, last, 500)
            except LogNotFoundError:
                continue
            wanted = [log(index), *logs(index, index + len(found) - 2)]
            _expect(found, wanted, f"get_log({index}) and get_logs({index}, {last}) beside a writer")


# How they are checked


def _expect(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise _Broken(f"{what} is {_short(found)}, not {_short(wanted)}")
    if isinstance(wanted, bytes | int) and not isinstance(found, type(wanted)):
        raise _Broken(f"{what} is a {type(found).__name__}, not {type(wanted).__name__}")
    for entry in found if isinstance(found, list) else [found]:
        if isinstance(entry, Log):
            _expect_types(entry, what)


def _expect_types(entry: Log, what: str) -> None:
    """Equal is not enough: ``1 == LogType.NOOP``, and a memoryview equals the bytes it shows."""
    for name, kind in (("data", bytes), ("extensions", bytes), ("encoded", bytes), ("type", LogType)):
        value = getattr(entry, name)
        if not isinstance(value, kind):
            raise _Broken(f"{what} has {name} of type {type(value).__name__}, not {kind.__name__}")


def _short(value: object) -> str:
    text = repr(value)
    if isinstance(value, Log):
        text = f"{value} data={value.data!r} extensions={value.extensions!r} at {value.appended_at}"
    return text if len(text) <= 200 else text[:200] + "…"


def _expect_log(store: LogStore, wanted: list[Log], after: str) -> None:
    ends = (wanted[0].index, wanted[-1].index) if wanted else (0, 0)
    _expect((store.first_index(), store.last_index()), ends, f"(first_index(), last_index()) after {after}")
    for entry in wanted[:: 1 + len(wanted) // 200]:  # of a long log, a sample one by one
        _expect(store.get_log(entry.index), entry, f"get_log({entry.index}) after {after}")
    if wanted:
        _expect(store.get_logs(*ends, NO_LIMIT), wanted, f"get_logs{ends} after {after}")
    _expect_missing(store, [ends[0] - 1, ends[1] + 1])


def _expect_missing(store: LogStore, indexes: Iterable[int]) -> None:
    for index in indexes:
        try:
            found = store.get_log(max(index, 0))
        except LogNotFoundError as error:
            _expect(error.index, max(index, 0), "the index that LogNotFoundError names")
            continue
        raise _Broken(f"get_log({index}) returned {_short(found)} instead of raising LogNotFoundError")


def a_range_is_limited_by_index_and_bytes(bench: _Bench) -> None:
    """get_logs() ends at ``last``, or before the data passes ``max_bytes``, with one entry at least.

    Without the limit one request outgrows what a transport can carry; with none at all an
    entry larger than the limit would never be replicated.
    """
    bench.store.store_logs([log(index, data=b"x" * 100) for index in range(1, 11)])
    for first, last, max_bytes, expected in (
        (1, 10, NO_LIMIT, 10),
        (4, 7, NO_LIMIT, 4),
        (10, 10, NO_LIMIT, 1),
        (1, 10, 300, 3),
        (1, 10, 299, 2),
        (1, 10, 1, 1),
        (1, 10, 0, 1),
    ):
        found = [entry.index for entry in bench.store.get_logs(first, last, max_bytes)]
        wanted = list(range(first, first + expected))
        _expect(found, wanted, f"get_logs({first}, {last}, {max_bytes}) of entries of 100 bytes")


def large_batches_are_stored_whole(bench: _Bench) -> None:
    """A batch of thousands of entries, or of megabytes, is stored as one.

    The leader writes all that waits in one commit, and a follower what one message carried.
    """
    bench.store.store_logs(logs(1, 5000))
    large = [log(5000 + number, data=bytes([number]) * (1 << 20)) for number in range(1, 6)]
    bench.store.store_logs(large)
    bench.holds([*logs(1, 5000), *large], "storing 5000 small and five large entries")


def a_refused_write_changes_nothing(bench: _Bench) -> None:
    """A write that raises because of its argument leaves no part of it behind, or in memory only.

    Half a batch would be entries that nobody acknowledged and no leader knows this server has;
    a suffix that was dropped before its replacement failed may have been acknowledged.
    """
    bench.store.store_logs(logs(1, 4))
    for write in (bench.store.store_logs, bench.store.replace_suffix):
        try:
            write([log(5, 2), log(6, 2), None])
        except Exception:  # noqa: S112  (which one is the store's business)
            continue
        raise _Broken(f"{write.__name__}() took a batch with None in it")
    if not bench.durable:  # the server stops, and its memory goes with it
        _expect(bench.store.get_logs(1, 4, NO_LIMIT), logs(1, 4), "refusing batches with None in them")
        return
    bench.holds(logs(1, 4), "refusing batches with None in them")
    with suppress(Exception):
        bench.store.replace_suffix([log(3, 2), log(4, 2), None])
    bench.holds(logs(1, 4), "refusing a suffix from 3 on with None in it")


def an_entry_once_read_stays_as_it_is(bench: _Bench) -> None:
    """What a read returned does not change when the store does.

    Another thread may still be encoding it for a peer.
    """
    bench.store.store_logs(logs(1, 50))
    one, several = bench.store.get_log(20), bench.store.get_logs(1, 50, NO_LIMIT)
    bench.store.replace_suffix(logs(1, 60, term=2))
    bench.store.delete_range(1, 60)
    bench.store.store_logs(logs(1, 70, term=3))
    _expect(one, log(20), "entry 20, read before it was replaced")
    _expect(several, logs(1, 50), "entries read before they were replaced")


def gaps_are_refused_or_kept(bench: _Bench) -> None:
    """A store whose is_monotonic() is True refuses gaps; any other keeps them as gaps.

    After a snapshot was installed, pyraft clears the log of a monotonic store first
    (hashicorp/raft: MonotonicLogStore).
    """
    bench.store.store_logs(logs(1, 3))
    if not bench.store.is_monotonic():
        bench.store.store_logs(logs(10, 11))
        _expect((bench.store.first_index(), bench.store.last_index()), (1, 11), "ends of 1-3 and 10-11")
        _expect_missing(bench.store, [4, 9])
        return
    try:
        bench.store.store_logs(logs(10, 11))
    except Exception:
        bench.holds(logs(1, 3), "refusing a gap")
    else:
        raise _Broken("is_monotonic() is True, but it took entry 10 after entry 3")


def configurations_are_found_without_a_scan(bench: _Bench) -> None:
    """configuration_indexes(), where a store has it, names the configuration entries, newest last.

    A server takes its configuration from the log as soon as it is there, and goes back to the
    one before when it is truncated (Raft dissertation, §4.1): a stale answer is a wrong majority.
    """
    if not hasattr(bench.store, "configuration_indexes"):
        return

    def expect(indexes: tuple[int, ...], after: str) -> None:
        _expect(tuple(bench.store.configuration_indexes()), indexes, f"configuration_indexes() after {after}")
        bench.reopen()
        again = tuple(bench.store.configuration_indexes())
        _expect(again, indexes, f"configuration_indexes() after {after}, and reopening")

    def configuration(index: int, term: int = 1) -> Log:
        return log(index, term, type=LogType.CONFIGURATION)

    expect((), "opening a new store")
    bench.store.store_logs([configuration(1), log(2), configuration(3), *logs(4, 9)])
    bench.store.store_log(configuration(10))
    expect((1, 3, 10), "storing three")
    bench.store.store_logs([configuration(2, 2), log(3, 2)])
    expect((1, 2, 10), "replacing an entry by one, and one by an entry")
    bench.store.replace_suffix([log(10, 3), configuration(11, 3)])
    expect((1, 2, 11), "replacing one that was truncated")
    bench.store.replace_suffix([log(11, 4)])
    expect((1, 2), "truncating the newest")
    bench.store.delete_range(1, 1)
    expect((2,), "deleting a prefix")
    bench.store.delete_range(2, 99)
    expect((), "deleting everything")


# Promises of a StableStore


def values_come_back(bench: _Bench) -> None:
    """A value is read as it was stored last, whatever its bytes; a key never set reads as None.

    The ballot is kept here: a server that reads another vote than it gave can vote twice in one
    term (Raft paper, §5.2).
    """
    if not bench.is_stable_store():
        return
    _expect(bench.store.get(b"missing"), None, "get() of a key never set")
    values = {b"CurrentTerm": b"\x00" * 8, b"k\x00\xff": b"", b"k": bytes(range(256)), b"K": b"other case"}
    for key, value in values.items():
        bench.store.set(key, b"old " + value)
        bench.store.set(key, value)
    for _ in range(2):
        for key, value in values.items():
            _expect(bench.store.get(key), value, f"get({key!r})")
        bench.reopen()


def numbers_come_back(bench: _Bench) -> None:
    """Numbers are 0 to 2**64 - 1, kept as eight bytes, most significant first; 0 if never set.

    The current term is such a number, and other tools read the eight bytes.
    """
    if not bench.is_stable_store():
        return
    _expect(bench.store.get_uint64(b"missing"), 0, "get_uint64() of a key never set")
    for number in (0, 1, 258, 2**64 - 1):
        bench.store.set_uint64(b"n", number)
        bench.reopen()
        _expect(bench.store.get_uint64(b"n"), number, "get_uint64()")
        _expect(bench.store.get(b"n"), number.to_bytes(8, "big"), "get() of a number")


def log_and_values_do_not_mix(bench: _Bench) -> None:
    """No key is taken for a log entry, and deleting the log keeps the values.

    A follower that throws its whole log away for a snapshot must not forget its vote.
    """
    if not bench.is_stable_store():
        return
    bench.store.store_logs(logs(5, 9))
    keys = [index.to_bytes(8, "big") for index in (1, 5, 12)] + [b"logs", b"stable", b"first_index"]
    for key in keys:
        bench.store.set(key, b"value of " + key)
    bench.holds(logs(5, 9), "setting keys that look like log indexes")
    bench.store.delete_range(1, 99)
    bench.holds([], "deleting the whole log")
    for key in keys:
        _expect(bench.store.get(key), b"value of " + key, f"get({key!r}) after the log was deleted")
