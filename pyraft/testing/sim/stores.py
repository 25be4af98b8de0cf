"""The log store, stable store and snapshot store on a simulated disk.

Snapshots are stored atomically, but can be corrupted later. The real store writes a snapshot under a
temporary name, syncs it, renames it and syncs the directory. A power loss therefore only determines whether a
snapshot that was being closed exists afterward.

A *switch point* is a call of ``runtime.enter()``, at which the scheduler may run another thread. A *crash point*
(``pass_point``) is a place at which ``SimCluster.crash_at`` can crash the server.
"""

import io
from collections.abc import Sequence
from dataclasses import replace
from typing import BinaryIO

from ..._util.checksums import crc64
from ...configuration import Configuration
from ...core.apply.record.replay import KEPT_LOG_BYTES, RecordFile
from ...core.state.checkpoint import CHECKPOINT_KEY
from ...errors import (
    ConfigError,
    CorruptStoreError,
    LogNotFoundError,
    RaftError,
    StorageError,
    StoreFullError,
)
from ...log import Log
from ...logstore._lmdb.records import MAX_INDEX
from ...logstore.base import LogStore, StableStore
from ...snapshots.base import SnapshotMeta, SnapshotSink, SnapshotStore
from ...snapshots.inmem import VERSION
from ...transport.base import Transport
from .disk import COMMITTED, SimDisk, StoredSnapshot, Transaction, describe
from .runtime import SimRuntime
from .violation import Violation

LARGEST_KEY_BYTES = 510
"""The same limit as LMDB's, so that the simulator rejects the keys that the real store rejects."""

_RETAIN = 2  # the number of snapshots to keep


class MinimalSimStore(LogStore, StableStore):
    """One incarnation's log and stable store on a ``SimDisk``, with only the required methods.

    Every call is a switch point.
    """

    def __init__(self, disk: SimDisk, runtime: SimRuntime, used_by_server: bool = False) -> None:
        """Open the store on ``disk``.

        Args:
            used_by_server: Whether a server uses the store. A server knows which entries it has written, so
                reading beyond them violates an invariant.

        Raises:
            CorruptStoreError: If the file is truncated.
        """
        if disk.is_truncated:
            raise CorruptStoreError(f"the store file on {disk.server}'s disk is truncated")
        self.directory = f"disk of {disk.server}"
        self._disk = disk
        self._runtime = runtime
        self._used_by_server = used_by_server
        self._write_error: str | None = None
        self._closed = False

    def first_index(self) -> int:
        self._enter()
        return self._disk.first_index

    def last_index(self) -> int:
        self._enter()
        return self._disk.last_index

    def get_log(self, index: int) -> Log:
        self._enter()
        disk = self._disk
        if disk.read_time:
            self._runtime.scheduler.delay(disk.draw_read_time())
        if disk.fails_read():
            raise ConnectionResetError(f"the connection to {disk.server}'s store was lost")
        return disk.entry(index)

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store ``logs`` in two commits, so that a crash can leave a prefix of them."""
        middle = len(logs) // 2
        for part in filter(None, (logs[:middle], logs[middle:])):
            self._commit(Transaction(logs=tuple(part)))

    def delete_range(self, first: int, last: int) -> None:
        first, last = max(first, self._disk.first_index), min(last, self._disk.last_index)
        if first <= last:
            self._commit_step("compaction", Transaction((first, last)))

    def set(self, key: bytes, value: bytes) -> None:
        _check_key(key)
        transaction = Transaction(values=((bytes(key), bytes(value)),))
        if key == CHECKPOINT_KEY:
            self._commit_step("checkpoint", transaction)
        else:
            self._commit(transaction)

    def get(self, key: bytes) -> bytes | None:
        _check_key(key)
        self._enter()
        return self._disk.value(bytes(key))

    def close(self) -> None:
        self._closed = True

    def _enter(self) -> None:
        self._runtime.enter()
        if self._closed:
            raise StorageError(f"the store on {self._disk.server}'s disk is closed; reopen it before use")

    def _commit_step(self, step: str, transaction: Transaction) -> None:
        """Commit ``transaction`` between the two crash points of ``step``."""
        self._pass_point(f"before {step}")
        self._commit(transaction)
        self._pass_point(f"after {step}")

    def _pass_point(self, point: str) -> None:
        if not self._runtime.group.dead:
            self._disk.pass_point(point)

    def _commit(self, transaction: Transaction) -> None:
        runtime, disk = self._runtime, self._disk
        self._enter()
        if self._write_error is not None:
            raise StorageError(
                f"the store rejects writes because an earlier write failed: {self._write_error}"
            )
        if disk.is_full or disk.happens_with(disk.conditions.full):
            disk.counts["full"] += 1
            self._write_error = "the disk was full"
            raise StoreFullError(f"no space left on {disk.server}'s disk")
        disk.in_flight = transaction
        runtime.scheduler.delay(disk.draw_commit_time())
        if disk.happens_with(disk.conditions.io_error):
            disk.counts["io_errors"] += 1
            self._write_error = "input/output error"
            disk.crash()  # as in a crash, the write may or may not survive
            raise StorageError(
                f"input/output error on {disk.server}'s disk: the commit may or may not have been written"
            )
        disk.in_flight = None
        disk.commit(transaction)
        runtime.scheduler.record("commit", describe(transaction))
        if disk.conditions.late_return:
            runtime.scheduler.delay(disk.draw_return_delay())
        else:
            runtime.scheduler.switch()


class SimStore(MinimalSimStore):
    """A store that behaves like ``LMDBStore``: it has the optional methods, and each write is one commit."""

    _staged = 0  # the commit index to store with the next entries

    def get_logs(self, first: int, last: int, max_bytes: int) -> list[Log]:
        self._enter()
        if self._used_by_server and self._reads_unwritten_entries(first, last):
            self._runtime.scheduler.fail(
                Violation(
                    "I9", f"{self._disk.server} requested entry {last} from its log store before writing it"
                )
            )
        logs: list[Log] = []  # Read in a single step, because a read transaction sees one consistent state.
        size = 0
        for index in range(first, last + 1):
            log = self._disk.entry(index)
            size += len(log.data) + len(log.extensions)
            if not logs or size <= max_bytes:
                logs.append(log)
            if size > max_bytes:
                break  # do not probe for the next entry
        if not logs:
            raise LogNotFoundError(first)
        return logs

    def _reads_unwritten_entries(self, first: int, last: int) -> bool:
        """Return whether a read extends past the last entry ever written.

        A newly installed snapshot becomes the end of the log before the old entries are deleted, so reads up
        to a snapshot's index are legitimate.
        """
        disk = self._disk
        return last > disk.max_index_written >= first > 0 and all(
            last > snapshot.meta.index for snapshot in disk.snapshots
        )

    def configuration_indexes(self) -> tuple[int, ...]:
        self._enter()
        return self._disk.configuration_indexes

    def store_logs(self, logs: Sequence[Log]) -> None:
        _check_ascending(logs)
        if logs:
            self._commit(Transaction(logs=tuple(logs), values=self._staged_value()))

    def replace_suffix(self, logs: Sequence[Log]) -> None:
        _check_ascending(logs)
        if logs:
            first, last = logs[0].index, self._disk.last_index
            delete = (first, last) if last >= first else None
            self._commit(Transaction(delete, tuple(logs), self._staged_value()))

    def stage_commit_index(self, index: int) -> None:
        self._staged = index

    def get_commit_index(self) -> int:
        self._runtime.enter()
        return int.from_bytes(self._disk.value(COMMITTED) or b"", "big")

    def _staged_value(self) -> tuple[tuple[bytes, bytes], ...]:
        return ((COMMITTED, self._staged.to_bytes(8, "big")),) if self._staged else ()


def _check_ascending(logs: Sequence[Log]) -> None:
    previous = 0
    for log in logs:
        if not previous < log.index <= MAX_INDEX:
            raise ConfigError(
                f"cannot store log entry {log.index}: its index must be between {previous + 1} and "
                f"{MAX_INDEX}, because indexes are positive and strictly increasing within a batch"
            )
        previous = log.index


def _check_key(key: bytes) -> None:
    if len(key) > LARGEST_KEY_BYTES:
        raise ConfigError(f"key must be at most {LARGEST_KEY_BYTES} bytes long, got {len(key)} bytes")


class SimRecordFile(RecordFile):
    """The record of outcomes on a ``SimDisk``. No call is a switch point, because only one thread uses it."""

    def __init__(self, disk: SimDisk) -> None:
        self._data, self._digests = disk.outcomes, disk.digests

    def read(self) -> bytes:
        return bytes(self._data)

    def append(self, data: bytes) -> None:
        self._data += data

    def replace(self, data: bytes) -> None:
        self._data[:] = data

    def read_digests(self) -> bytes:
        return bytes(self._digests)

    def replace_digests(self, data: bytes, is_synced: bool) -> None:
        self._digests[:] = data

    def free_bytes(self) -> int:
        return KEPT_LOG_BYTES


class SnapshotReader(io.BytesIO):
    """A reader for a stored snapshot that also carries the snapshot's metadata."""

    def __init__(self, stored: StoredSnapshot) -> None:
        super().__init__(stored.data)
        self.meta = stored.meta

    def _pyraft_crc64(self, size: int) -> int:
        """Return the checksum of the data, as a stream of ``FileSnapshotStore`` does."""
        return crc64(self.getvalue(), 0)


class StagedSnapshotReader(io.BytesIO):
    """A reader for a staged snapshot that is not yet stored. ``meta`` gives its intended log position."""

    def __init__(self, data: bytes, meta: SnapshotMeta) -> None:
        super().__init__(data)
        self.meta = meta


class SimSnapshotStore(SnapshotStore):
    """One incarnation's snapshot store on a ``SimDisk``. Every call is a switch point."""

    is_local = True

    def __init__(self, disk: SimDisk, runtime: SimRuntime) -> None:
        self._disk = disk
        self._runtime = runtime

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        transport: Transport,
    ) -> SnapshotSink:
        self._runtime.enter()
        if version != VERSION:
            raise ConfigError(f"snapshot version must be {VERSION}, got {version!r}")
        self._runtime.scheduler.delay(self._disk.draw_snapshot_create_time())
        self._disk.snapshots_created += 1
        id = f"{term}-{index}-{self._disk.snapshots_created}"
        meta = SnapshotMeta(id, index, term, configuration, configuration_index, 0, version)
        return _SimSink(self._disk, self._runtime, meta)

    def list(self) -> Sequence[SnapshotMeta]:
        self._runtime.enter()
        return [stored.meta for stored in self._disk.snapshots]

    def open(self, id: str) -> tuple[SnapshotMeta, BinaryIO]:
        self._runtime.enter()
        for stored in self._disk.snapshots:
            if stored.meta.id == id:
                if stored.is_damaged:
                    raise CorruptStoreError(f"snapshot {id} on {self._disk.server}'s disk is corrupt")
                return stored.meta, SnapshotReader(stored)
        raise RaftError(f"snapshot {id!r} not found on {self._disk.server}'s disk")

    def remove(self, id: str) -> None:
        disk = self._disk
        self._runtime.enter()
        disk.pass_point("before snapshot removal")
        disk.snapshots = [stored for stored in disk.snapshots if stored.meta.id != id]
        self._runtime.scheduler.record("snapshot removed", id)
        disk.on_snapshot_removed()
        disk.pass_point("after snapshot removal")


class _SimSink(SnapshotSink):
    def __init__(self, disk: SimDisk, runtime: SimRuntime, meta: SnapshotMeta) -> None:
        self._disk = disk
        self._runtime = runtime
        self._meta = meta
        self._parts: list[bytes] = []
        self._is_finished = self._is_canceled = False

    @property
    def id(self) -> str:
        return self._meta.id

    def write(self, data: bytes) -> int:
        self._runtime.enter()
        if self._is_finished:
            raise StorageError(f"snapshot {self.id} is closed or canceled")
        if self._disk.is_full:
            raise StoreFullError(f"no space left for a snapshot on {self._disk.server}'s disk")
        self._parts.append(bytes(data))
        return len(data)

    def read_back(self) -> BinaryIO:
        self._runtime.enter()
        if self._is_finished:
            raise StorageError(f"snapshot {self.id} is closed or canceled")
        return StagedSnapshotReader(b"".join(self._parts), self._meta)

    def close(self) -> None:
        disk, runtime = self._disk, self._runtime
        runtime.enter()
        if self._is_canceled:
            raise RaftError(f"snapshot {self.id} was canceled")
        if self._is_finished:
            return
        self._is_finished = True
        data, meta = b"".join(self._parts), self._meta
        stored = StoredSnapshot(replace(meta, size=len(data), lineage=self.lineage), data)
        if disk.is_full:
            raise StoreFullError(f"no space left for a snapshot on {disk.server}'s disk")
        disk.pass_point("before snapshot")
        disk.closing.append(stored)
        runtime.scheduler.delay(disk.draw_commit_time())
        if stored not in disk.closing or disk.happens_with(disk.conditions.io_error):
            if stored in disk.closing:
                disk.settle_snapshot(stored)
            raise StorageError(
                f"input/output error on {disk.server}'s disk: the snapshot may or may not have been written"
            )
        disk.closing.remove(stored)
        disk.keep_snapshot(stored, _RETAIN)
        runtime.scheduler.record("snapshot", meta.id, len(data))
        disk.pass_point("after snapshot")
        runtime.scheduler.switch()

    def cancel(self) -> None:
        self._runtime.enter()
        if not self._is_finished:
            self._is_finished = self._is_canceled = True
            self._parts.clear()
