"""Monitors for a running server's files.

``DirectoryMonitor`` checks once a second that a restart would still find the server's files. It runs on its own
thread, ``pyraft-<id>-disk``, because a stalled disk or network file system can block it. One of its checks is
``SnapshotMonitor``, which replaces deleted snapshots while the state is still in memory.
"""

from collections.abc import Callable, Sequence
from functools import partial

from ..._util.fs import is_io_error
from ..._util.overrides import overrides
from ...errors import CorruptStoreError, NodeFailedError, StorageError
from ...logstore.base import LogStore, StableStore
from ...runtime.threads import Inbox, Runtime
from ..services import NodeServices

CHECK_INTERVAL = 1.0  # Seconds.

# Seconds between snapshot attempts. A large snapshot takes time, and a full disk may be cleaned up.
_SNAPSHOT_RETRY_INTERVAL = 30.0


class _Stop:
    pass


class DirectoryMonitor:
    """A loop that periodically runs checks, each of which raises an exception if it finds a fatal problem."""

    def __init__(self, runtime: Runtime, server_id: str, checks: Sequence[Callable[[], None]]) -> None:
        self._runtime = runtime
        self._checks = checks
        self._inbox: Inbox = runtime.inbox(f"{server_id}-disk")

    def stop(self) -> None:
        """Signal the loop to exit. May be called from any thread."""
        self._inbox.put(_Stop())

    def run(self) -> None:
        """Run the checks until ``stop`` is called.

        Raises:
            StorageError: If a check fails. The server must stop.
        """
        while not isinstance(self._inbox.take(self._runtime.now() + CHECK_INTERVAL), _Stop):
            for check in self._checks:
                check()


def file_checks(*stores: LogStore | StableStore) -> list[Callable[[], None]]:
    """Return a check for each store that defines ``check_files``. An object that is both stores gets one check."""
    checks: dict[int, Callable[[], None]] = {}
    for name, store in zip(("log store", "stable store"), stores, strict=False):
        if overrides(store, LogStore.check_files) and overrides(store, StableStore.check_files):
            checks.setdefault(id(store), partial(_check_files, name, store.check_files))
    return list(checks.values())


def _check_files(name: str, check: Callable[[], None]) -> None:
    try:
        return check()
    except NodeFailedError as error:
        if is_io_error(error) or not isinstance(error, StorageError):
            raise
        # The files are missing or outdated. The exit code for this error tells a service manager not to restart.
        raise CorruptStoreError(str(error)) from error
    except Exception as error:
        raise StorageError(
            f"the {name} failed to check its files: {error!r}. Restart the server once the store is available"
        ) from error


class SnapshotMonitor:
    """A check for deleted snapshots. A server cannot restart from a compacted log without its snapshot."""

    def __init__(
        self, node: NodeServices, still_reaches: Callable[[int], bool], request_snapshot: Callable[[], None]
    ) -> None:
        self._node = node
        self._still_reaches = still_reaches  # Whether the store has a snapshot at this index or later.
        self._request_snapshot = request_snapshot
        self._retry_at = 0.0

    def check(self) -> None:
        """Request a new snapshot if no stored snapshot covers the compacted entries."""
        entries = self._node.state.log
        first = entries.first_index
        needed = first - 1 if first else entries.snapshot.index  # The last index that the log no longer has.
        now = self._node.runtime.now()
        # ``run_diagnostic`` returns None if the store raises an error, which does not show that the snapshot is lost.
        is_lost = needed and self._node.run_diagnostic(
            "ask the snapshot store for its snapshot", lambda: not self._still_reaches(needed)
        )
        if not is_lost:
            self._retry_at = 0.0
        elif now >= self._retry_at:
            self._retry_at = now + _SNAPSHOT_RETRY_INTERVAL
            self._node.log.error(
                "the snapshots were deleted while the server was running, and the log is compacted up to "
                "entry %d, so a restart would fail; taking a new snapshot",
                needed,
            )
            self._request_snapshot()
