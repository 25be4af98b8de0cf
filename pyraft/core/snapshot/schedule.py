"""The schedule for automatic snapshots, based on the entries and bytes logged since the last one.

The snapshot thread checks periodically, and the FSM thread wakes it early when the log has grown by enough
bytes. A snapshot that is already due at startup is checked for immediately. Otherwise a short-lived or
crash-looping process would never take one.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from ...errors import RaftError
from ..disk_monitor import DiskWatch
from ..rules.timing import randomized
from ..services import Parts

if TYPE_CHECKING:
    from ...snapshots.base import SnapshotStore


class SnapshotSchedule:
    """The decision when to take a snapshot. Snapshot thread only, except for ``has_grown``."""

    def __init__(self, node: Parts, store: SnapshotStore, log_directory: object) -> None:
        self._node = node
        self._store = store
        self._rng = node.runtime.random(f"snapshot:{node.id}")
        self._disks = DiskWatch(node.runtime, node.log, (log_directory, store.directory))
        self._wakes_at = inf  # the total of logged bytes at which to wake the snapshot thread
        # Whether a previous run left enough entries that a snapshot is due as soon as they are committed.
        self._is_behind = False

    def begin(self, newest: int) -> float:
        """Start the schedule from the newest snapshot's index, and return the time of the first check."""
        node, log = self._node, self._node.state.log
        wanted = max(node.config.snapshot_bytes, node.config.trailing_bytes)
        try:
            log.sizes.look_back(wanted, log.first_index, log.read)
        except RaftError as error:  # the code that needs these entries will report the error
            node.log.debug("failed to determine the size of the log: %s", error)
        self._is_behind = self._is_much(log.last.index, newest)
        self.look_at_disks()
        self.set_alarm(newest)
        return node.runtime.now() if self._is_behind else self.next_look()

    def next_look(self) -> float:
        """Return the time of the next check."""
        node = self._node
        if self._is_behind:
            return node.runtime.now() + node.config.heartbeat_timeout
        return node.runtime.now() + randomized(node.config.snapshot_interval, self._rng)

    def is_due(self, newest: int) -> bool:
        """Return whether to take a snapshot now, given the index of the newest one."""
        node = self._node
        if not self._is_behind:
            return self._is_much(node.fsm.applied_index, newest)
        # Use the commit index: the FSM may still be applying the backlog, and the capture is queued behind
        # it.
        return self._is_much(node.state.commit_index, newest)

    def tried(self, newest: int, is_taken: bool) -> None:
        """Record an attempt to take a snapshot. ``newest`` is the index of the newest snapshot afterward."""
        self._is_behind = False
        if is_taken:
            self.set_alarm(newest)
        else:  # an immediate retry would probably fail too
            self._wakes_at = self._node.state.log.sizes.total + self._node.config.snapshot_bytes

    def set_alarm(self, newest: int) -> None:
        """Set the threshold of ``has_grown`` relative to the snapshot at index ``newest``."""
        sizes = self._node.state.log.sizes
        self._wakes_at = sizes.total - sizes.behind(newest) + self._most_bytes()

    def has_grown(self) -> bool:
        """Return True once when the log has crossed the byte threshold. May be called from any thread."""
        if self._node.state.log.sizes.total < self._wakes_at:
            return False
        self._wakes_at = inf
        return True

    def look_at_disks(self) -> None:
        """Log a warning if a disk is nearly full."""
        self._disks.look(self._newest_size())

    def _is_much(self, last: int, newest: int) -> bool:
        config = self._node.config
        if last <= newest:
            return False
        if last - newest >= config.snapshot_threshold:
            return True
        size = self._node.state.log.sizes.behind(newest)
        return size >= config.snapshot_bytes and size >= self._most_bytes()

    def _most_bytes(self) -> int:
        """Return how many bytes may be logged after a snapshot before the next one is due.

        The limit is at least the size of the snapshot, so that a large state is not rewritten for a small
        change.
        """
        return max(self._node.config.snapshot_bytes, self._newest_size())

    def _newest_size(self) -> int:
        try:
            return max([meta.size for meta in self._store.list()[:1]], default=0)
        except Exception:  # a user-provided store; taking a snapshot will report the error
            return 0
