"""A snapshot store that keeps nothing, for servers whose entire history fits in the log."""

from collections.abc import Sequence
from typing import BinaryIO

from ..configuration import Configuration
from ..errors import RaftError
from ..transport.base import Transport
from .base import SnapshotMeta, SnapshotSink, SnapshotStore


class DiscardSnapshotStore(SnapshotStore):
    """A snapshot store that accepts snapshots and discards them.

    The log is then never compacted, and each restart replays all of it. Do not use this store with an
    ``OnDiskFSM``, whose log is compacted anyway.
    """

    is_local = True

    def create(
        self,
        version: int,
        index: int,
        term: int,
        configuration: Configuration,
        configuration_index: int,
        transport: Transport,
    ) -> SnapshotSink:
        return _DiscardSink()

    def list(self) -> Sequence[SnapshotMeta]:
        return ()

    def open(self, id: str) -> tuple[SnapshotMeta, BinaryIO]:
        """Raise RaftError, because this store never has a snapshot to open."""
        raise RaftError(f"there is no snapshot {id!r}: DiscardSnapshotStore keeps none")


class _DiscardSink(SnapshotSink):
    @property
    def id(self) -> str:
        return "discarded"

    def write(self, data: bytes) -> int:
        return len(data)

    def close(self) -> None:
        pass

    def cancel(self) -> None:
        pass
