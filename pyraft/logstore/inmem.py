"""An in-memory log store and stable store, for tests and simulations.

Nothing survives the process, so a server that uses this store can vote twice in one term if it restarts.
"""

from collections.abc import Sequence
from typing import NamedTuple

from ..errors import LogNotFoundError
from ..log import Log, LogType
from .base import LogStore, StableStore, _by_index


class _View(NamedTuple):
    """The entries and their bounds. Replaced as a unit, so that a reader always sees matching values."""

    entries: dict[int, Log]
    first: int
    last: int


class InmemStore(LogStore, StableStore):
    """An in-memory ``LogStore`` and ``StableStore``.

    The store supports one writer and any number of readers without locks. Each read uses a single view of the
    log. Appending and deleting a prefix modify the view's dict in place, so a reader gets either an intact
    entry or LogNotFoundError. Any write that replaces an entry creates a new dict, so that no reader sees a
    mix of old and new entries.
    """

    def __init__(self) -> None:
        self._view = _View({}, 0, 0)
        self._values: dict[bytes, bytes] = {}
        self._staged = self._committed = 0  # The commit index for the next write, and the stored one.

    def first_index(self) -> int:
        return self._view.first

    def last_index(self) -> int:
        return self._view.last

    def get_log(self, index: int) -> Log:
        log = self._view.entries.get(index)
        if log is None:
            raise LogNotFoundError(index)
        return log

    def get_logs(self, first: int, last: int, max_bytes: int) -> list[Log]:
        entries = self._view.entries
        logs: list[Log] = []
        size = 0
        for index in range(first, last + 1):
            log = entries.get(index)
            if log is None:
                raise LogNotFoundError(index)
            size += len(log.data) + len(log.extensions)
            if not logs or size <= max_bytes:
                logs.append(log)
            if size > max_bytes:
                break  # Do not read the next entry, which may not exist.
        if not logs:
            raise LogNotFoundError(first)
        return logs

    def store_logs(self, logs: Sequence[Log]) -> None:
        """Store ``logs``. Raise ConfigError if their indexes do not ascend."""
        added = _by_index(logs)
        if not added:
            return
        entries, first, last = self._view
        if logs[0].index > last:
            entries.update(added)
        else:
            entries = entries | added
        self._committed = self._staged
        # Publish the view last: last_index() must never refer to an entry that is not stored yet.
        self._view = _View(entries, min(first or logs[0].index, logs[0].index), max(last, logs[-1].index))

    def replace_suffix(self, logs: Sequence[Log]) -> None:
        """Atomically replace all entries from the first index in ``logs`` onward with ``logs``."""
        added = _by_index(logs)
        if not added:
            return
        first = logs[0].index
        if first > self._view.last:
            self.store_logs(logs)
        else:
            self._committed = self._staged
            self._publish({index: log for index, log in self._view.entries.items() if index < first} | added)

    def stage_commit_index(self, index: int) -> None:
        self._staged = index

    def get_commit_index(self) -> int:
        return self._committed

    def delete_range(self, first: int, last: int) -> None:
        entries, oldest, newest = self._view
        if first > oldest or last + 1 not in entries or last - oldest > len(entries):
            self._publish({index: log for index, log in entries.items() if not first <= index <= last})
            return
        # Delete a contiguous prefix in place. Compaction deletes in slices, and copying a long log for each
        # slice would take quadratic time.
        self._view = _View(entries, last + 1, newest)
        for index in range(oldest, last + 1):
            entries.pop(index, None)

    def configuration_indexes(self) -> tuple[int, ...]:
        """Return the indexes of the configuration entries in the log, in ascending order."""
        entries = list(self._view.entries.items())
        return tuple(sorted(index for index, log in entries if log.type is LogType.CONFIGURATION))

    def set(self, key: bytes, value: bytes) -> None:
        self._values[bytes(key)] = bytes(value)

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def _publish(self, entries: dict[int, Log]) -> None:
        self._view = _View(entries, min(entries, default=0), max(entries, default=0))
