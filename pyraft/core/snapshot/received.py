"""Keep a snapshot from a leader readable until the FSM thread has opened it.

The store retains only its newest snapshots, so further transfers can displace an installed snapshot while the FSM
thread is busy. An open stream stays readable, so a *spare* stream is opened on arrival (``hold``), kept if the main
thread installs the snapshot (``keep``), and given to the FSM thread if the store can no longer open it (``open``).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

from ...errors import CorruptStoreError
from ...snapshots.base import SnapshotMeta, SnapshotStore


class ReceivedSnapshots:
    """Streams that are opened in advance, by snapshot ID. Thread-safe: a stream belongs to the thread that pops it."""

    def __init__(self, store: SnapshotStore) -> None:
        self._store = store
        self._undecided: dict[str, BinaryIO] = {}
        self._installed: dict[str, BinaryIO] = {}
        self.transfers = 0  # Rises whenever a transfer begins, which a purge must notice.
        self.in_progress: set[object] = set()

    @contextmanager
    def transfer(self) -> Iterator[None]:
        """Count a transfer that writes to the store. Runs on a transport thread."""
        self.in_progress.add(token := object())
        self.transfers += 1
        try:
            yield
        finally:
            self.in_progress.remove(token)

    @contextmanager
    def hold(self, meta: SnapshotMeta) -> Iterator[None]:
        """Hold a new snapshot open while the main thread decides on it. Runs on a transport thread."""
        with suppress(Exception):  # If the snapshot is needed, the FSM thread reports the error.
            self._undecided[meta.id] = self._store.open_unverified(meta.id)[1]
        try:
            yield
        finally:
            _close(self._undecided, meta.id)

    def keep(self, meta: SnapshotMeta) -> None:
        """Keep holding the installed snapshot ``meta``, which makes the earlier ones obsolete. Main thread only."""
        self.release()
        if (stream := self._undecided.pop(meta.id, None)) is not None:
            self._installed[meta.id] = stream

    def open(self, meta: SnapshotMeta, open_stored: Callable[[SnapshotMeta], BinaryIO]) -> BinaryIO:
        """Return ``open_stored(meta)``, which can verify the data in advance, or else the spare stream."""
        try:
            return open_stored(meta)
        except Exception as error:
            if isinstance(error, CorruptStoreError) or (stream := self._installed.pop(meta.id, None)) is None:
                raise
            return stream
        finally:
            _close(self._installed, meta.id)

    def release(self) -> None:
        """Close the stream of a snapshot that the FSM thread will not open."""
        for id in list(self._installed):
            _close(self._installed, id)


def _close(streams: dict[str, BinaryIO], id: str) -> None:
    if (stream := streams.pop(id, None)) is not None:
        with suppress(Exception):  # a user-provided store may raise anything
            stream.close()
