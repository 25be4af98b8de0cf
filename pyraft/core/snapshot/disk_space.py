"""The warning that a disk is nearly full. The snapshot thread checks the disks whenever it checks its schedule."""

import os
from collections.abc import Iterable

from ...runtime.threads import Runtime
from ..services import NodeLogger

_LOW_SPACE_DIVISOR = 20  # A disk is nearly full when less than 1/20 of it is free.
_LOW_BYTES = 1024**3  # On large disks, the threshold is capped at this size.
_MB = 1_000_000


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
        """Check each directory. ``snapshot_bytes``, the latest snapshot's size, estimates what the next one needs."""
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
