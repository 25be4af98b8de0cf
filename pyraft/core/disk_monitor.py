"""Says that a disk is nearly full before a write fails for it.

Looks once a second whether what this server stores can still be found by a restart.

Runs on the ``pyraft-<id>-disk`` thread, which may wait for a disk or for a network that has stalled.

Has a new snapshot taken where somebody deleted those that the log goes on from, while the state is still at hand.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

from ..runtime.threads import Inbox, Runtime
from .services import Parts

if TYPE_CHECKING:
    from .services import NodeLogger

_LOW_SHARE = 20  # of so many parts of a disk one is free ...
_LOW_BYTES = 1024**3  # ... or this much, where that is less
_MB = 1_000_000

EVERY = 1.0  # seconds

_AGAIN_AFTER = 30.0  # seconds: a large one takes long, and a full disk may get room


class DiskWatch:
    """Looks at the disks of one server when it is told to; says once that one is nearly full, and that it is over."""

    def __init__(self, runtime: Runtime, log: NodeLogger, directories: Iterable[object]) -> None:
        self._runtime = runtime
        self._log = log
        # A store is the user's, and may mean something else by that name.
        paths = [path for path in directories if isinstance(path, str | os.PathLike)]
        self._directories = sorted({os.fsdecode(path) for path in paths})
        self._low: set[str] = set()

    def look(self, snapshot_bytes: int) -> None:
        """``snapshot_bytes``: of the newest snapshot; the next one needs about as much."""
        for directory in self._directories:
            room = self._runtime.disk_room(directory)
            if room is None:
                continue
            free, size = room
            needed = max(min(size // _LOW_SHARE, _LOW_BYTES), snapshot_bytes)
            if free < needed and directory not in self._low:
                self._low.add(directory)
                self._log.warning(
                    "the disk of %s is nearly full: %d MB are free, and there should be %d MB for the log and the next "
                    "snapshot. Make room: this server stops when a write finds none",
                    directory,
                    free // _MB,
                    -(-needed // _MB),
                )
            elif free > needed + needed // 4 and directory in self._low:  # not at the very limit, to and fro
                self._low.remove(directory)
                self._log.info("the disk of %s has room again: %d MB are free", directory, free // _MB)


class _Stop:
    pass


class DirectoryWatch:
    """Makes calls that raise when something is wrong."""

    def __init__(self, runtime: Runtime, server_id: str, checks: Sequence[Callable[[], None]]) -> None:
        self._runtime = runtime
        self._checks = checks
        self._inbox: Inbox = runtime.inbox(f"{server_id}-disk")

    def stop(self) -> None:
        """Let the thread end.  Any thread."""
        self._inbox.put(_Stop())

    def run(self) -> None:
        """The thread's life.

        Raises:
            StorageError: this server must stop.
        """
        while not isinstance(self._inbox.take(self._runtime.now() + EVERY), _Stop):
            for check in self._checks:
                check()


def checks_of(*parts: object) -> list[Callable[[], None]]:
    """The method ``check_files`` of those ``parts`` that have one, each once."""
    found = [getattr(part, "check_files", None) for part in {id(part): part for part in parts}.values()]
    return [check for check in found if callable(check)]


class _Store(Protocol):
    def still_reaches(self, index: int) -> bool: ...


class SnapshotWatch:
    """Without its snapshot a log that was cut is of no use: the next start would find the state lost."""

    def __init__(self, node: Parts, store: _Store, take: Callable[[], None]) -> None:
        self._node = node
        self._store = store
        self._take = take
        self._ask_at = 0.0

    def look(self) -> None:
        """See to it that there is a snapshot that reaches the log."""
        entries = self._node.state.log
        first = entries.first_index
        needed = first - 1 if first else entries.snapshot.index
        now = self._node.runtime.now()
        if not needed or self._store.still_reaches(needed):
            self._ask_at = 0.0
        elif now >= self._ask_at:
            self._ask_at = now + _AGAIN_AFTER
            self._node.log.error(
                "the snapshots of this server were deleted while it was running, and its log, which begins after entry "
                "%d, is of no use without them: a new one is taken",
                needed,
            )
            self._take()
