"""A conformance suite for log stores. It does not require a test framework.

Each contract is a function whose docstring states the requirement and why Raft needs it. The requirements
come from the Raft paper and from hashicorp/raft's LogStore interface (log.go).
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Any

from ..errors import ConfigError, LogNotFoundError
from ..log import Log
from ..logstore.base import LogStore, StableStore, read_value, reads_singly
from ..logstore.cache import LogCache
from .conformance.common import (
    ImportFailedError,
    NotImportableError,
    _ContractViolation,
    call_in_subprocess,
)
from .conformance.fields import field_types, samples
from .conformance.log_store import (
    NO_LIMIT,
    _ConcurrentReader,
    _expect,
    _expect_log,
    _expect_missing,
    _LogStoreFixture,
    configuration_indexes_match_log,
    gaps_are_rejected_or_preserved,
    get_logs_respects_limits,
    integers_round_trip,
    large_batches_round_trip,
    log,
    log_and_values_are_independent,
    logs,
    rejected_write_has_no_effect,
    returned_entries_do_not_change,
    values_round_trip,
)
from .conformance.report import Report
from .conformance.warning import warn

_SLOW_READ = 0.0005  # seconds; far more than a read from a local file takes
_TIMED_READS = 20


def check_log_store(
    open_store: Callable[[Path], LogStore], directory: str | Path, durable: bool = True
) -> None:
    """Check that a log store satisfies every contract of the ``LogStore`` interface.

    For example, ``check_log_store(lambda directory: MyStore(directory / "log.db"), tempfile.mkdtemp())``.

    A store needs only the abstract methods, and must allow reads from other threads during a write. Overrides
    of the other methods are checked too, and so is ``StableStore`` if the store implements it. If ``open_store``
    is a top-level function or class outside ``__main__``, writes must also survive a killed subprocess. If the
    import fails there, that contract is skipped with a warning.

    The check also warns if the store does not override ``get_logs`` and its fastest ``get_log`` takes more than
    0.5 ms. Its warnings appear in pytest's summary, and never become errors.

    Args:
        open_store: A callable that opens the store in the given directory. The directory is empty on the
            first call, and is passed again after ``close()`` to reopen the store.
            The argument is a ``Path``, whereas ``embed`` and the CLI pass a ``str`` and do not create the directory.
        directory: An existing, empty directory in which each contract creates a subdirectory.
        durable: Whether the store keeps its data after it is closed. If False, it is never reopened.

    Raises:
        AssertionError: The store violates contracts. The message names and explains each one.
        ConfigError: ``open_store`` or ``directory`` is invalid.
    """
    _check_arguments(open_store, directory)

    def run(contract: Callable[[_LogStoreFixture], None]) -> None:
        fixture = _LogStoreFixture(open_store, Path(directory) / contract.__name__, durable)
        try:
            contract(fixture)
            if contract is large_batches_round_trip:  # It leaves enough entries to read.
                with suppress(Exception):  # The contracts report a store that fails.
                    _warn_of_slow_reads(fixture)
        finally:
            with suppress(Exception):  # This is only cleanup. A separate contract checks close().
                fixture.close()

    report = Report("store")
    for contract in CONTRACTS:
        (Path(directory) / contract.__name__).mkdir()
        report.check(contract, run)
    report.raise_failures()


def _warn_of_slow_reads(fixture: _LogStoreFixture) -> None:
    if not reads_singly(fixture.store):
        return
    fixture.reopen()  # Measure the reads that no cache serves, as at the start of a server.
    store = fixture.store
    while isinstance(store, LogCache):
        store = store._store
    durations = []
    for index in range(1, _TIMED_READS + 1):
        started = perf_counter()
        store.get_log(index)
        durations.append(perf_counter() - started)
    if (fastest := min(durations)) > _SLOW_READ:  # A busy machine delays some reads, but not all of them.
        warn(
            f"{type(store).__name__}.get_log() takes at least {fastest * 1000:.1f} ms, and the store has no "
            f"get_logs() of its own, so a server needs {fastest * 10_000:.0f} s to read 10,000 entries when it "
            "starts or helps a follower catch up. Override get_logs() to read a range in one query"
        )


def _check_arguments(open_store: Any, directory: Any) -> None:
    if not callable(open_store):
        raise ConfigError(
            f"open_store={open_store!r} is not callable; pass a function that opens a store in a directory"
        )
    if not isinstance(directory, str | Path):
        raise ConfigError(f"directory must be the path of an empty directory, got {directory!r}")
    if not Path(directory).is_dir():
        raise ConfigError(f"directory={str(directory)!r} is not a directory; create it first")
    for contract in CONTRACTS:
        if (Path(directory) / contract.__name__).exists():
            raise ConfigError(
                f"{contract.__name__} already exists in {str(directory)!r}; pass an empty directory"
            )
    with TemporaryDirectory() as home:
        try:
            store = open_store(Path(home))
        except Exception as error:
            raise ConfigError(f"open_store={open_store!r} failed to open a store: {error!r}") from error
        if not isinstance(store, LogStore):
            raise ConfigError(
                f"open_store={open_store!r} returned {store!r}, which is not an instance of LogStore"
            )
        with suppress(Exception):  # A contract checks close().
            store.close()


# LogStore contracts


def new_store_is_empty(fixture: _LogStoreFixture) -> None:
    """A new store has no entries, and its first and last index are 0.

    A server that finds entries starts from them instead of being bootstrapped.
    """
    fixture.expect_log([], "opening a new store")
    _expect_missing(fixture.store, [0, 1, 2**32], "opening a new store")


def all_fields_round_trip(fixture: _LogStoreFixture) -> None:
    """An entry is read back with all its fields intact.

    The leader replicates what it reads from its store, so a field lost there is lost on every server. The
    data must be bytes and the type a LogType, because pyraft and state machines rely on those types.
    """
    entries = [*samples(Log), log(0, data=bytes(range(256)) * 4096)]
    stored = [
        Log(**{name: getattr(entry, name) for name in field_types(Log)} | {"index": n, "term": 2**40 + n})  # type: ignore[arg-type]
        for n, entry in enumerate(entries, 1)
    ]
    fixture.store.store_logs(stored[:3])
    fixture.store.store_logs(stored[3:-1])
    fixture.store.store_log(stored[-1])
    fixture.expect_log(stored, "storing entries with all fields set")
    fixture.store.replace_suffix(logs(1, 2))
    fixture.store.replace_suffix(stored)
    fixture.expect_log(stored, "replacing the log with entries that have all fields set")


def commit_index_is_stored_with_entries(fixture: _LogStoreFixture) -> None:
    """get_commit_index() never exceeds the index that was staged before the last successful write of entries.

    A restarted server applies its log up to that index. A staged index may cover entries that the write is
    about to replace, so storing it any earlier lets a crash commit the wrong ones. Returning 0 is always safe.
    """
    steps: list[tuple[int, Callable[[], object], int, str]] = [
        (0, lambda: fixture.store.store_logs(logs(1, 5)), 0, "storing 1 to 5"),
        (3, lambda: fixture.store.store_logs(logs(6, 9)), 3, "storing 6 to 9"),
        (6, lambda: None, 3, "storing no entries"),
        (6, lambda: fixture.store.delete_range(9, 9), 3, "only deleting an entry"),
        (6, lambda: fixture.store.replace_suffix(logs(5, 8, term=2)), 6, "replacing 5 to 8"),
    ]
    for staged, write, highest, action in steps:
        fixture.store.stage_commit_index(staged)
        for step, when in ((write, action), (fixture.reopen, f"{action}, then reopening the store")):
            step()
            if (actual := fixture.store.get_commit_index()) > highest:
                raise _ContractViolation(f"get_commit_index() is {actual} after staging {staged} and {when}")


def writes_survive_reopening(fixture: _LogStoreFixture) -> None:
    """A completed write is still present after the store is closed and reopened.

    An acknowledged entry counts toward a quorum (Raft paper, Figure 2: persistent state, "updated on stable
    storage before responding to RPCs").
    """
    for index in (1, 2, 3):
        fixture.store.store_log(log(index))
        fixture.reopen()
    fixture.store.store_logs(logs(4, 9))
    fixture.store.delete_range(1, 2)
    fixture.expect_log(logs(3, 9), "storing 1 to 9 and deleting 1 and 2")


def what_was_stored_survives_a_kill(fixture: _LogStoreFixture) -> None:
    """A completed write survives the process being killed. Durability must not depend on close().

    A killed server never closes its store (Raft paper, Figure 2: persistent state). This contract is checked
    in a subprocess, and only if open_store is importable.
    """
    if not fixture.durable:
        return
    home = fixture.home / "killed"
    home.mkdir()
    try:
        is_stable = call_in_subprocess(_write_without_closing, fixture.open_store, str(home))
    except ImportFailedError as error:
        warn(f"check_log_store did not check that writes survive a kill: {error}")
        return
    except NotImportableError:
        return
    fixture.close()
    fixture.home, fixture.store = home, fixture.open_store(home)
    fixture.expect_log([*logs(2, 19), *logs(20, 29, term=3)], "killing the process right after its writes")
    if is_stable:
        vote = read_value(fixture.store, b"vote")
        _expect(vote, b"n1", "get() of a value set right before the process was killed")


def _write_without_closing(load: Callable[[], Any], home: str) -> bool:
    """Write to the store in the subprocess, which then exits without closing it."""
    store = load()(Path(home))
    store.store_logs(logs(1, 40))
    store.delete_range(1, 1)
    store.replace_suffix(logs(20, 29, term=3))
    is_stable = isinstance(store, StableStore)
    if is_stable:
        store.set(b"vote", b"n1")
    _kept_open.append(store)
    return is_stable


# Keeps the store alive, so that garbage collection cannot close it before the subprocess exits.
_kept_open: list[Any] = []


def lists_are_not_shared_with_caller(fixture: _LogStoreFixture) -> None:
    """The caller may modify the list that it passed to a completed write, and any list that a read returned.

    pyraft reuses the list for the next batch. If a store keeps that list or returns an internal one, entries
    that count toward a quorum can change.
    """
    for write, batch in (
        (fixture.store.store_logs, logs(1, 9)),
        (fixture.store.replace_suffix, logs(8, 12, 2)),
    ):
        write(batch)
        batch.clear()
    entries = fixture.store.get_logs(1, 12, NO_LIMIT)
    entries.clear()
    fixture.expect_log(
        [*logs(1, 7), *logs(8, 12, term=2)], "clearing the lists that were passed in and returned"
    )


def indexes_sort_numerically(fixture: _LogStoreFixture) -> None:
    """Entries are ordered numerically by index, for indexes of any size.

    Keys that sort as text or as little-endian bytes are out of order (for example, 256 before 2).
    last_index() is then wrong, and the server overwrites entries that it has acknowledged.
    """
    for first in (1, 250, 65530, 2**32 - 5):
        fixture.store.store_logs(logs(first, first + 12))
        fixture.expect_log(logs(first, first + 12), f"storing {first} to {first + 12} in an empty log")
        fixture.store.delete_range(first, first + 12)


def empty_log_accepts_any_index(fixture: _LogStoreFixture) -> None:
    """An empty log accepts any first index, including after all its entries were deleted.

    After a snapshot is installed, the log continues from the snapshot's last index (Raft paper, §7).
    """
    fixture.store.store_logs(logs(1000, 1003))
    fixture.expect_log(logs(1000, 1003), "storing 1000 to 1003 in a new store")
    fixture.store.delete_range(1000, 1003)
    fixture.expect_log([], "deleting all entries")
    fixture.store.store_logs(logs(7, 8))
    fixture.expect_log(logs(7, 8), "storing 7 and 8 after all entries were deleted")


def missing_entry_raises_log_not_found(fixture: _LogStoreFixture) -> None:
    """Reading a missing entry raises LogNotFoundError with the entry's index.

    The replicator responds to this error by sending a snapshot, and treats any other error as a disk failure
    (hashicorp/raft compares ErrLogNotFound by identity).
    """
    fixture.store.store_logs(logs(5, 8))
    _expect_missing(fixture.store, [0, 1, 4, 9, 2**40], "storing 5 to 8")
    fixture.store.delete_range(5, 6)
    _expect_missing(fixture.store, [5, 6], "deleting 5 and 6")
    for first, last in ((1, 8), (6, 7), (7, 9), (9, 12), (8, 7)):
        try:
            entries = fixture.store.get_logs(first, last, NO_LIMIT)
        except LogNotFoundError:
            continue
        raise _ContractViolation(
            f"get_logs({first}, {last}) on a log with entries 7 and 8 returned {entries} instead of raising "
            "LogNotFoundError"
        )


def store_logs_overwrites_same_index(fixture: _LogStoreFixture) -> None:
    """store_logs() overwrites entries with the same indexes and leaves all others unchanged.

    A follower replaces a conflicting entry with the leader's (Raft paper, Figure 2, AppendEntries step 3). If
    the store kept the old entry, the server would apply a different command than the rest of the cluster.
    """
    fixture.store.store_logs(logs(1, 6))
    fixture.store.store_logs(logs(3, 4, term=2))
    fixture.expect_log(
        [*logs(1, 2), *logs(3, 4, term=2), *logs(5, 6)], "overwriting 3 and 4 in a log of 1 to 6"
    )
    fixture.store.store_logs(logs(6, 8, term=3))
    fixture.expect_log(
        [*logs(1, 2), *logs(3, 4, term=2), log(5), *logs(6, 8, term=3)],
        "storing 6 to 8 in a log that ends at 6",
    )


def delete_range_is_inclusive(fixture: _LogStoreFixture) -> None:
    """delete_range() includes both ``first`` and ``last``, and ignores indexes that are not in the log.

    See hashicorp/raft, LogStore: "the range is inclusive". A leftover entry may conflict with the leader's
    log.
    """
    fixture.store.store_logs(logs(1, 20))
    fixture.store.delete_range(1, 3)
    fixture.expect_log(logs(4, 20), "deleting 1 to 3 from a log of 1 to 20")
    fixture.store.delete_range(18, 20)
    fixture.expect_log(logs(4, 17), "deleting 18 to 20 from a log of 4 to 20")
    fixture.store.delete_range(17, 99)
    fixture.store.delete_range(0, 4)
    fixture.expect_log(logs(5, 16), "deleting 17 to 99 and 0 to 4 from a log of 4 to 17")
    fixture.store.delete_range(50, 60)
    fixture.store.delete_range(9, 8)
    fixture.expect_log(logs(5, 16), "deleting 50 to 60 and 9 to 8 from a log of 5 to 16")
    fixture.store.delete_range(1, 99)
    fixture.store.delete_range(1, 99)
    fixture.expect_log([], "deleting all entries twice")


def replace_suffix_truncates_log(fixture: _LogStoreFixture) -> None:
    """replace_suffix() deletes every existing entry at or after the index of the first new entry.

    All entries after a conflicting entry must be deleted too (Raft paper, Figure 2, AppendEntries step 3).
    """
    fixture.store.store_logs(logs(1, 300))
    fixture.store.replace_suffix(logs(2, 2, term=3))
    fixture.expect_log([log(1), log(2, 3)], "replacing 2 to 300 with one entry")
    fixture.store.replace_suffix(logs(3, 6, term=3))
    fixture.expect_log(
        [log(1), *logs(2, 6, term=3)], "calling replace_suffix() with 3 to 6 on a log that ends at 2"
    )
    fixture.store.replace_suffix(logs(1, 9, term=4))
    fixture.expect_log(logs(1, 9, term=4), "replacing the entire log")


def concurrent_reads_are_consistent(fixture: _LogStoreFixture) -> None:
    """A read that is concurrent with a write returns intact entries in order, or raises LogNotFoundError.

    The replicators and the FSM thread read while the main thread appends entries and compacts the log.
    """
    fixture.store.store_logs(logs(1, 200))
    done = threading.Event()
    reader = _ConcurrentReader(fixture.store, done)
    reader.start()
    try:
        for step in range(20):
            fixture.store.store_logs(logs(201 + 10 * step, 210 + 10 * step))
            fixture.store.delete_range(1 + 10 * step, 10 + 10 * step)
    finally:
        done.set()
        reader.join()
    if reader.error is not None:
        raise reader.error
    _expect_log(fixture.store, logs(201, 400), "appending and deleting with a concurrent reader")


def close_is_idempotent(fixture: _LogStoreFixture) -> None:
    """close() is idempotent, because a server that fails partway through startup may close the store again."""
    fixture.store.store_log(log(1))
    fixture.store.close()
    fixture.store.close()


CONTRACTS: tuple[Callable[[_LogStoreFixture], None], ...] = (
    new_store_is_empty,
    all_fields_round_trip,
    missing_entry_raises_log_not_found,
    writes_survive_reopening,
    indexes_sort_numerically,
    empty_log_accepts_any_index,
    store_logs_overwrites_same_index,
    delete_range_is_inclusive,
    replace_suffix_truncates_log,
    get_logs_respects_limits,
    large_batches_round_trip,
    rejected_write_has_no_effect,
    returned_entries_do_not_change,
    lists_are_not_shared_with_caller,
    what_was_stored_survives_a_kill,
    gaps_are_rejected_or_preserved,
    configuration_indexes_match_log,
    commit_index_is_stored_with_entries,
    concurrent_reads_are_consistent,
    close_is_idempotent,
    values_round_trip,
    integers_round_trip,
    log_and_values_are_independent,
)
