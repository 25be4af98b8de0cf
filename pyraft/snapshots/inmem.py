"""An in-memory snapshot store, for tests, simulations and state that can be lost."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from io import BytesIO
from itertools import count
from typing import BinaryIO

from ..configuration import Configuration
from ..errors import ConfigError, RaftError
from ..transport.base import Transport
from .base import SnapshotMeta, SnapshotSink, SnapshotStore

VERSION = 1


class InmemSnapshotStore(SnapshotStore):
    """A thread-safe store that keeps the newest complete snapshot in memory.

    Unlike in hashicorp/raft, a snapshot replaces the previous one only when its sink is closed. Otherwise a
    leader could send a follower a partial state, and a failed write would destroy the last good snapshot.
    """

    is_local = True

    def __init__(self) -> None:
        # Holds more than one snapshot only briefly. Appending and removing are atomic, so no lock is needed.
        self._snapshots: list[_CompleteSnapshot] = []
        self._numbers = count(1)

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        transport: Transport,
    ) -> SnapshotSink:
        if version != VERSION:
            raise ConfigError(f"snapshot version must be {VERSION}, got {version!r}")
        number = next(self._numbers)  # A counter rather than a timestamp, to keep simulations deterministic.
        meta = SnapshotMeta(
            f"{term}-{index}-{number}", index, term, configuration, configuration_index, 0, version
        )
        return _InmemSink(self, meta, number)

    def list(self) -> Sequence[SnapshotMeta]:
        newest = self._newest()
        return [] if newest is None else [newest.meta]

    def open(self, id: str) -> tuple[SnapshotMeta, BinaryIO]:
        newest = self._newest()
        if newest is None or newest.meta.id != id:
            raise RaftError(
                f"there is no snapshot {id!r} in this store; it may have been replaced by a newer one"
            )
        return newest.meta, BytesIO(newest.state)  # BytesIO is copy-on-write.

    def remove(self, id: str) -> None:
        for snapshot in tuple(self._snapshots):
            if snapshot.meta.id == id:
                with suppress(ValueError):  # Another thread removed it first.
                    self._snapshots.remove(snapshot)

    def take(self, whole: _CompleteSnapshot) -> None:
        """Make the completed snapshot ``whole`` visible, unless the store already has a newer one.

        This method is internal: the store's sinks call it when they are closed.
        """
        self._snapshots.append(whole)
        newest = self._newest()
        for other in tuple(self._snapshots):
            # Never remove a newer one that was added concurrently.
            if newest is not None and other.sort_key < newest.sort_key:
                with suppress(ValueError):  # Another thread removed it first.
                    self._snapshots.remove(other)

    def _newest(self) -> _CompleteSnapshot | None:
        return max(tuple(self._snapshots), key=lambda snapshot: snapshot.sort_key, default=None)


class _CompleteSnapshot:
    __slots__ = ("meta", "sort_key", "state")

    def __init__(self, meta: SnapshotMeta, state: bytes, number: int) -> None:
        self.meta = meta
        self.state = state
        self.sort_key = (meta.term, meta.index, number)


class _InmemSink(SnapshotSink):
    def __init__(self, store: InmemSnapshotStore, meta: SnapshotMeta, number: int) -> None:
        self._store = store
        self._meta = meta
        self._number = number
        self._state: bytearray | None = bytearray()
        self._closed = False

    @property
    def id(self) -> str:
        return self._meta.id

    def write(self, data: bytes) -> int:
        state = self._open_state()
        view = memoryview(data).cast("B")
        state += view
        return len(view)

    def read_back(self) -> BinaryIO:
        return BytesIO(self._open_state())

    def close(self) -> None:
        if self._closed:
            return
        state = bytes(self._open_state())
        self._store.take(
            _CompleteSnapshot(replace(self._meta, size=len(state), lineage=self.lineage), state, self._number)
        )
        self._state, self._closed = None, True

    def cancel(self) -> None:
        self._state = None

    def _open_state(self) -> bytearray:
        if self._state is None:
            problem = (
                "is closed and cannot be written to" if self._closed else "was canceled. Create a new one"
            )
            raise RaftError(f"the snapshot {self.id} {problem}")
        return self._state
