"""A conformance suite for snapshot stores. It does not require a test framework.

Each contract is a function whose docstring states the requirement and why Raft needs it. The requirements
come from §7 of the Raft paper and from hashicorp/raft's SnapshotStore interface (snapshot.go).
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from ..configuration import Configuration, Server, Suffrage
from ..errors import RaftError
from ..snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ..transport.inmem import InmemNetwork, InmemTransport
from .conformance.common import _ContractViolation
from .conformance.fields import expect_intact, samples
from .conformance.report import Report

LARGEST = 2**64 - 1

MEMBERS = Configuration(
    (
        Server("s1", "10.0.0.1:7000"),
        Server("s2", "[::1]:7000", Suffrage.NONVOTER),
        Server('<s&3> "\\ é\u2028', "hôte:7000", Suffrage.STAGING),
    )
)


def check_snapshot_store(
    open_store: Callable[[Path], SnapshotStore], directory: str | Path, durable: bool = True
) -> None:
    """Check that a snapshot store satisfies every contract of the ``SnapshotStore`` interface.

    For example, ``check_snapshot_store(MyStore, tempfile.mkdtemp())``. The store may keep any number of older
    snapshots besides the newest.

    Args:
        open_store: A callable that opens the store in the given directory. The directory is empty on the
            first call, and is passed again without closing anything, to simulate a crash.
            The argument is a ``Path``, whereas ``embed`` and the CLI pass a ``str`` and do not create the directory.
        directory: An existing, empty directory in which each contract creates a subdirectory. The checks write
            about 30 MB.
        durable: Whether the store keeps its data after the process exits. If False, it is never reopened.

    Raises:
        AssertionError: The store violates contracts. The message names and explains each one.
    """

    def run(contract: Callable[[_SnapshotStoreFixture], None]) -> None:
        contract(_SnapshotStoreFixture(open_store, Path(directory) / contract.__name__, durable))

    report = Report("store")
    for contract in CONTRACTS:
        (Path(directory) / contract.__name__).mkdir()
        report.check(contract, run)
    report.raise_failures()


class _SnapshotStoreFixture:
    """The store under test for one contract, and the means to reopen it."""

    def __init__(self, open_store: Callable[[Path], SnapshotStore], home: Path, durable: bool) -> None:
        self._open_store = open_store
        self._home = home
        self.transport = InmemTransport(InmemNetwork(), "10.0.0.1:7000")
        self.durable = durable
        self.store: Any = open_store(home)

    def reopen(self) -> None:
        """Open the store again, as a new process would. Do nothing if it is not durable."""
        if self.durable:
            self.store = self._open_store(self._home)

    def create(self, index: int, term: int = 1, members: Configuration = MEMBERS) -> SnapshotSink:
        """Create a snapshot with configuration index 1 and return its sink."""
        sink: SnapshotSink = self.store.create(1, index, term, members, 1, self.transport)
        return sink

    def write_snapshot(self, index: int, term: int = 1) -> str:
        """Write a complete snapshot whose contents identify its index and term, and return its ID."""
        sink = self.create(index, term)
        sink.flush()
        sink.write(state(index, term))
        sink.flush()
        sink.close()
        return sink.id

    def positions(self) -> list[tuple[int, int]]:
        """Return the (term, index) of each listed snapshot."""
        return [(meta.term, meta.index) for meta in self.store.list()]

    def read(self, id: str) -> bytes:
        _, reader = self.store.open(id)
        with reader:
            data: bytes = reader.read()
        return data

    def expect_newest(self, id: str, expected: bytes, after: str) -> None:
        """Check the ID, size and contents of the newest snapshot, both now and after reopening the store."""
        for when in (after, f"{after} and reopening the store"):
            listed = self.store.list()
            _expect(listed[0].id if listed else None, id, f"list()[0].id after {when}")
            _expect(listed[0].size, len(expected), f"list()[0].size after {when}")
            _expect(self.read(id), expected, f"the contents of the newest snapshot after {when}")
            self.reopen()


def state(index: int, term: int = 1) -> bytes:
    return b"state of %d/%d" % (index, term)


def new_store_is_empty(fixture: _SnapshotStoreFixture) -> None:
    """A new store lists no snapshots.

    A server that finds a snapshot starts from it instead of being bootstrapped.
    """
    _expect(list(fixture.store.list()), [], "list() of a new store")


def snapshot_is_listed_after_close(fixture: _SnapshotStoreFixture) -> None:
    """A snapshot is listed after close() has returned, and not before.

    Listed snapshots are sent to followers and restored at startup, so a partial one would corrupt the state.
    """
    sink = fixture.create(7)
    for step in ("create()", "write()", "a second write()"):
        _expect(list(fixture.store.list()), [], f"list() after {step}")
        sink.write(b"piece")
    sink.close()
    fixture.expect_newest(sink.id, b"piece" * 3, "close()")


def newest_is_listed_first(fixture: _SnapshotStoreFixture) -> None:
    """list() is sorted numerically by term and then index, newest first, regardless of the order of closing.

    A server restores the first snapshot in the list. A snapshot installed by the leader must not be hidden by
    an older local one that took longer to write.
    """
    newest = (0, 0)
    for term, index in ((1, 5), (1, 130), (1, 20), (1, 1000), (2, 3), (36, 2), (5, 999), (36, 1)):
        id = fixture.write_snapshot(index, term)
        newest = max(newest, (term, index))
        for _ in range(2):
            positions = fixture.positions()
            _expect(positions, sorted(positions, reverse=True), "the order of list()")
            _expect(positions[:1], [newest], f"list()[:1] after closing {id}")
            fixture.reopen()


def ties_are_listed_newest_first(fixture: _SnapshotStoreFixture) -> None:
    """Among snapshots with the same index and term, the one created last is listed first.

    recover_cluster writes a snapshot with a new configuration, possibly at the position of an existing one.
    It fails if the old one is listed first, because the server would start with the lost members.
    """
    for number in range(12):
        sink = fixture.create(7)
        sink.write(b"number %d" % number)
        sink.close()
        fixture.expect_newest(
            sink.id, b"number %d" % number, f"closing snapshot {number} with the same index and term"
        )


def all_fields_round_trip(fixture: _SnapshotStoreFixture) -> None:
    """Every field of SnapshotMeta is read back unchanged, including the lineage, which names its cluster.

    After the log is compacted, the snapshot is the only record of the cluster's membership (Raft paper, §7).
    Without the lineage, a server with a wrong store would replace its log with another cluster's snapshot.
    """
    empty = SnapshotMeta("", 2**32 + 1, 2, Configuration(), 0, 9)
    largest = SnapshotMeta("", LARGEST, LARGEST, MEMBERS, LARGEST - 1, 9)
    derived = samples(SnapshotMeta, size=9, version=1, configuration_index=2**40)
    for sent in sorted([empty, *derived, largest], key=lambda meta: meta.term):
        sink = fixture.store.create(
            1, sent.index, sent.term, sent.configuration, sent.configuration_index, fixture.transport
        )
        for name in SnapshotSink.__annotations__:  # The fields that create() does not take.
            setattr(sink, name, getattr(sent, name))
        sink.write(bytes(sent.size))
        sink.close()
        for _ in range(2):
            opened, reader = fixture.store.open(sink.id)
            reader.close()
            for meta, source in ((fixture.store.list()[0], "list()[0]"), (opened, "open()")):
                expect_intact(meta, replace(sent, id=sink.id), source)
            fixture.reopen()


def listed_snapshots_can_be_opened(fixture: _SnapshotStoreFixture) -> None:
    """Every listed snapshot can be opened and contains the data that was written to it.

    If the newest snapshot is corrupt, the server starts from the next one.
    """
    for index in range(1, 8):
        fixture.write_snapshot(index)
        fixture.reopen()
        for meta in fixture.store.list():
            _expect(
                fixture.read(meta.id), state(meta.index), f"the contents of the listed snapshot {meta.id}"
            )


def canceled_snapshot_is_not_listed(fixture: _SnapshotStoreFixture) -> None:
    """A canceled snapshot is never listed, and cancel() is idempotent.

    The server cancels a snapshot when the FSM fails or a transfer is interrupted.
    """
    before = fixture.write_snapshot(3)
    sink = fixture.create(9)
    sink.write(b"half a state")
    sink.cancel()
    sink.cancel()
    fixture.expect_newest(before, state(3), "canceling a newer snapshot")


def canceled_snapshot_cannot_be_closed(fixture: _SnapshotStoreFixture) -> None:
    """close() and write() raise after cancel(), and the snapshot is not listed.

    The server compacts the log once close() returns, and a canceled snapshot cannot replace those entries.
    """
    sink = fixture.create(9)
    sink.write(b"half a state")
    sink.cancel()
    _expect_error(sink.close, "close() after cancel()")
    _expect_error(lambda: sink.write(b"more"), "write() after cancel()")
    _expect(list(fixture.store.list()), [], "list() after cancel()")


def close_is_idempotent(fixture: _SnapshotStoreFixture) -> None:
    """close() is idempotent, and a later cancel() does nothing.

    Both the FSM and the server may close the sink, and the server cancels it if a later step fails.
    """
    sink = fixture.create(4)
    sink.write(state(4))
    sink.close()
    sink.close()
    sink.cancel()
    fixture.expect_newest(sink.id, state(4), "close(), close() and cancel()")


def write_after_close_raises(fixture: _SnapshotStoreFixture) -> None:
    """write() after close() raises and has no effect.

    The entries that the snapshot covers may already be compacted, so the snapshot must never change.
    """
    sink = fixture.create(4)
    sink.write(state(4))
    sink.close()
    _expect_error(lambda: sink.write(b"more"), "write() after close()")
    fixture.expect_newest(sink.id, state(4), "a write() following close()")


def unfinished_snapshot_is_ignored(fixture: _SnapshotStoreFixture) -> None:
    """A snapshot that was neither closed nor canceled is never listed, and does not hide other snapshots.

    A process may be killed while it writes a snapshot. The previous one must be available after the restart.
    """
    before = fixture.write_snapshot(3)
    sink = fixture.create(9)
    sink.write(bytes(2_000_000))
    _expect(fixture.positions(), [(1, 3)], "list() while a second snapshot is being written")
    fixture.expect_newest(before, state(3), "a writer stopped without close()")
    after = fixture.write_snapshot(10)
    fixture.expect_newest(after, state(10), "one writer stopped and another finished")


def snapshot_ids_are_unique(fixture: _SnapshotStoreFixture) -> None:
    """Snapshots with the same index and term that are created concurrently have different IDs.

    A leader may send the same snapshot twice at once, and the two transfers must not write to the same place.
    """
    sinks = [fixture.create(5) for _ in range(5)]
    _expect(len({sink.id for sink in sinks}), 5, "the number of distinct IDs among five snapshots")
    for number, sink in enumerate(sinks):
        sink.write(b"number %d" % number)
    for number, sink in enumerate(sinks):
        sink.close()
        for meta in fixture.store.list():
            expected = b"number %d" % next(i for i, other in enumerate(sinks) if other.id == meta.id)
            _expect(
                fixture.read(meta.id),
                expected,
                f"the contents of {meta.id} after snapshot {number} was closed",
            )


def large_snapshots_round_trip(fixture: _SnapshotStoreFixture) -> None:
    """A snapshot of any size, written and read in chunks of any size, is read back byte for byte.

    write() must accept all the data and return its length.
    """
    sink = fixture.create(1)
    sink.close()
    fixture.expect_newest(sink.id, b"", "writing an empty snapshot")
    block = bytes(range(256)) * 1021
    for index, sizes in ((2, (1, 0, 65_535, 1_048_577, 524_288)), (3, (9_000_001, 524_287))):
        expected = bytearray()
        sink = fixture.create(index)
        for number, size in enumerate(sizes):
            piece = (block[number:] * (size // len(block) + 2))[:size]
            _expect(sink.write(piece), size, f"the return value of write() for {size} bytes")
            expected += piece
        sink.close()
        fixture.expect_newest(sink.id, bytes(expected), f"writing chunks of {sizes} bytes")
        _expect(_read_in_pieces(fixture.store, sink.id), bytes(expected), "the contents when read in chunks")


def readers_are_independent(fixture: _SnapshotStoreFixture) -> None:
    """Concurrent readers of a snapshot each receive all of its data.

    A leader may send the same snapshot to several followers at once.
    """
    id = fixture.write_snapshot(6)
    _, first = fixture.store.open(id)
    head = first.read(4)
    _, second = fixture.store.open(id)
    _expect(second.read(), state(6), "the data from a second reader")
    second.close()
    _expect(head + first.read(), state(6), "the data from the first reader after the second was closed")
    first.close()
    _expect(fixture.read(id), state(6), "the data from a third reader")


def reader_survives_deletion(fixture: _SnapshotStoreFixture) -> None:
    """An open reader can finish even if its snapshot is deleted in favor of newer ones.

    Sending a snapshot can take longer than creating the next ones.
    """
    sink = fixture.create(1)
    sink.write(bytes(range(256)) * 8192)
    sink.close()
    _, reader = fixture.store.open(sink.id)
    head = reader.read(10)
    for index in range(2, 12):
        fixture.write_snapshot(index)
    _expect(head + reader.read(), bytes(range(256)) * 8192, "the data from a reader of a deleted snapshot")
    reader.close()


def missing_snapshot_raises(fixture: _SnapshotStoreFixture) -> None:
    """open() raises a RaftError for an unknown ID.

    The snapshot may have been deleted since it was listed, in which case the server lists the snapshots
    again.
    """
    fixture.write_snapshot(2)
    for id in ("1-1-1", "", "no such snapshot", "../elsewhere"):
        try:
            fixture.store.open(id)
        except RaftError:
            continue
        raise _ContractViolation(f"open({id!r}) returned instead of raising a RaftError")


def unknown_versions_are_rejected(fixture: _SnapshotStoreFixture) -> None:
    """create() supports version 1 and raises for any other version.

    The version determines how the configuration is encoded, so an unknown version would make it unreadable.
    """
    for version in (0, 2):
        create = partial(fixture.store.create, version, 1, 1, MEMBERS, 1, fixture.transport)
        _expect_error(create, f"create() with version {version}")
    _expect(list(fixture.store.list()), [], "list() after create() was rejected")


CONTRACTS: tuple[Callable[[_SnapshotStoreFixture], None], ...] = (
    new_store_is_empty,
    snapshot_is_listed_after_close,
    newest_is_listed_first,
    all_fields_round_trip,
    listed_snapshots_can_be_opened,
    canceled_snapshot_is_not_listed,
    canceled_snapshot_cannot_be_closed,
    close_is_idempotent,
    write_after_close_raises,
    unfinished_snapshot_is_ignored,
    snapshot_ids_are_unique,
    ties_are_listed_newest_first,
    large_snapshots_round_trip,
    readers_are_independent,
    reader_survives_deletion,
    missing_snapshot_raises,
    unknown_versions_are_rejected,
)


def _expect(actual: object, expected: object, description: str) -> None:
    if actual != expected:
        raise _ContractViolation(f"{description}: expected {_short(expected)}, got {_short(actual)}")


def _expect_error(call: Callable[[], object], description: str) -> None:
    try:
        call()
    except Exception:
        return
    raise _ContractViolation(f"{description} did not raise an exception")


def _short(value: object) -> str:
    text = repr(value[:100]) if isinstance(value, bytes | Sequence) else repr(value)
    size = f" ({len(value)} bytes)" if isinstance(value, bytes) else ""
    return (text if len(text) <= 200 else text[:200] + "…") + size


def _read_in_pieces(store: SnapshotStore, id: str) -> bytes:
    _, reader = store.open(id)
    with reader:
        pieces = []
        for number in count(1):
            piece = reader.read(number * 1000)
            if not piece:
                break
            pieces.append(piece)
    return b"".join(pieces)
