"""Monitors for a running server's disk space and files.

``DiskSpaceMonitor`` warns that a disk is nearly full before a write fails. ``DirectoryMonitor`` checks once a
second that a restart would still find the server's files. It runs on its own thread, ``pyraft-<id>-disk``,
because a stalled disk or network file system can block it. One of its checks is ``SnapshotMonitor``, which
replaces deleted snapshots while the state is still in memory.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from ..errors import CorruptStoreError, NodeFailedError, StorageError
from ..logstore.base import LogStore, StableStore
from ..runtime.fs import is_io_error
from ..runtime.overrides import overrides
from ..runtime.threads import Inbox, Runtime
from .services import NodeServices
lazy from .services import NodeLogger

_LOW_SPACE_DIVISOR = 20  # A disk is nearly full when less than 1/20 of it is free.
_LOW_BYTES = 1024**3  # On large disks, the threshold is capped at this size.
_MB = 1_000_000

CHECK_INTERVAL = 1.0  # Seconds.

# Seconds between snapshot attempts. A large snapshot takes time, and a full disk may be cleaned up.
_SNAPSHOT_RETRY_INTERVAL = 30.0


class DiskSpaceMonitor:
    """A check that logs once when a disk becomes nearly full and once when it recovers."""

    def __init__(self, runtime: Runtime, log: NodeLogger, directories: Iterable[object]) -> None:
        self._runtime = runtime
        self._log = log
        # A custom store may use its ``directory`` attribute for something other than a path.
        paths = [path for path in directories if isinstance(path, str | os.PathLike)]
        self._directories = sorted({os.fsdecode(path) for path in paths})
        self._low: set[str] = set()

    def check(self, snapshot_bytes: int) -> None:
        """Check the free space in each directory.

        Args:
            snapshot_bytes: The size of the latest snapshot, as an estimate of the space that the next one
                needs.
        """
        for directory in self._directories:
            space = self._runtime.disk_room(directory)
            if space is None:
                continue
            free, size = space
            needed = max(min(size // _LOW_SPACE_DIVISOR, _LOW_BYTES), snapshot_bytes)
            if free < needed and directory not in self._low:
                self._low.add(directory)
                self._log.warning(
                    "the disk that holds %s is nearly full: %d MB free, but %d MB are needed for the log "
                    "and the next snapshot. Free up disk space; the server stops if a write fails",
                    directory,
                    free // _MB,
                    -(-needed // _MB),
                )
            # The margin prevents flapping around the threshold.
            elif free > needed + needed // 4 and directory in self._low:
                self._low.remove(directory)
                self._log.info(
                    "the disk that holds %s has enough space again: %d MB free", directory, free // _MB
                )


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
    """Return a check for each distinct one of the log store and the stable store that has ``check_files``."""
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
        # A service manager must not restart the server on missing or outdated files.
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
        self._still_reaches = still_reaches
        self._request_snapshot = request_snapshot
        self._retry_at = 0.0

    def check(self) -> None:
        """Request a new snapshot if no stored snapshot covers the compacted entries."""
        entries = self._node.state.log
        first = entries.first_index
        needed = first - 1 if first else entries.snapshot.index
        now = self._node.runtime.now()
        # An error does not show that the snapshot is lost.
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
