"""Confirm that the store has the snapshot that a user restore has written, although it may list it late or never.

The leader must either replace its log with that snapshot, or be certain that the store does not have it.
Otherwise, the next start could load the snapshot and apply entries that follow the earlier state.
See docs/design/snapshots-and-restore.md#stores-that-list-badly.
"""

from collections.abc import Callable, Sequence

from ...errors import RaftError, StorageError
from ...snapshots.base import SnapshotMeta, SnapshotStore
from ..services import NodeServices
from .startup import snapshot_position

_WAIT_SECONDS = 20.0
"""How long a store may take to show the snapshot. This is fixed, because a store's delay is unrelated to Raft's."""
_POLL_SECONDS = 1.0


class RestoredSnapshot:
    """The latest snapshot that a restore has stored on this server."""

    def __init__(self, node: NodeServices, store: SnapshotStore, is_remote: bool) -> None:
        self._node = node
        self._store = store
        self._is_remote = is_remote
        self._accepted: SnapshotMeta | None = None  # Set by the main thread, and read by any thread.

    def accept_or_withdraw(
        self, meta: SnapshotMeta, needs_earlier: bool, is_stopping: Callable[[], bool]
    ) -> bool:
        """Return True if ``meta`` may replace the log, and False if the store no longer has it. Main thread only.

        Args:
            needs_earlier: Whether a restart with the present log would need one of the earlier snapshots.
            is_stopping: Returns whether to end the wait for the store.

        Raises:
            StorageError: If neither is certain. The server must stop.
        """
        if not self._is_remote:
            # A local store lists a snapshot at once, so one of these checks decides, unless there is an I/O error.
            if self._is_listed(meta):
                return True
            if self._is_missing(meta):
                return False
        elif self._wait_for(lambda: self._is_listed(meta), is_stopping):
            self._accepted = meta
            return True
        is_only_late = self._is_only_late(meta, needs_earlier)
        if is_only_late and self._wait_for(lambda: self._open_error(meta) is None, is_stopping):
            self._node.log.warning(
                "the snapshot store does not list snapshot %s, so this server cannot restart until it does",
                meta.id,
            )
            self._accepted = meta
            return True
        self._withdraw(meta, needs_earlier)
        return False

    def find_unlisted(self) -> SnapshotMeta | None:
        """Return the accepted snapshot if the log continues from it, and the store lists none that is as new.

        No write commits until a quorum has that snapshot, so the followers must not depend on the listing.
        """
        meta, position = self._accepted, self._node.state.log.snapshot
        if meta is None or snapshot_position(meta) != position:
            return None
        return None if any(snapshot_position(other) >= position for other in self._list()) else meta

    def _wait_for(self, condition: Callable[[], bool], is_stopping: Callable[[], bool]) -> bool:
        runtime = self._node.runtime
        deadline = runtime.now() + _WAIT_SECONDS
        while not condition():
            if is_stopping() or runtime.now() >= deadline:
                return False
            runtime.signal().wait(_POLL_SECONDS)
        return True

    def _is_only_late(self, meta: SnapshotMeta, needs_earlier: bool) -> bool:
        """Return whether the store's listing seems merely late, so that a later start will find ``meta``."""
        listed = self._list()
        if any(
            other.id != meta.id and snapshot_position(other) >= snapshot_position(meta) for other in listed
        ):
            return False  # A start may prefer that other snapshot.
        # A remote store that lists nothing may never list anything, and the server could then not start once its
        # log is replaced. With ``needs_earlier``, a start depends on the listing anyway, so that adds no risk.
        return bool(listed) or needs_earlier or not self._is_remote

    def _withdraw(self, meta: SnapshotMeta, needs_earlier: bool) -> None:
        """Ensure that the store does not have ``meta``, or raise StorageError."""
        # Closing the sink may have deleted the earlier snapshots, and then ``meta`` is the only one left.
        if not needs_earlier:
            try:
                self._store.remove(meta.id)
            except Exception as error:  # The snapshot may be gone nevertheless.
                self._node.log.warning("failed to remove snapshot %s: %r", meta.id, error)
        if not self._is_missing(meta):
            raise StorageError(f"the snapshot store does not list snapshot {meta.id}, but may still have it")

    def _is_listed(self, meta: SnapshotMeta) -> bool:
        return any(other.id == meta.id for other in self._list())

    def _list(self) -> Sequence[SnapshotMeta]:
        """Return the store's listing, or an empty one if it fails."""
        try:
            return self._store.list()
        except Exception as error:  # A user-provided store may raise anything.
            self._node.log.warning("the snapshot store failed to list its snapshots: %r", error)
            return ()

    def _is_missing(self, meta: SnapshotMeta) -> bool:
        """Return whether the store reports that ``meta`` does not exist. A failed read does not show that."""
        error = self._open_error(meta)
        is_failed_read = isinstance(error, StorageError)
        return isinstance(error, RaftError | KeyError | FileNotFoundError) and not is_failed_read

    def _open_error(self, meta: SnapshotMeta) -> Exception | None:
        try:
            self._store.open(meta.id)[1].close()
        except Exception as error:  # A user-provided store may raise anything.
            return error
        return None
