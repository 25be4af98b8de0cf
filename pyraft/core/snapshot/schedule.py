"""When a snapshot is due: so many entries, or so many bytes, after the last one.

The snap thread looks now and then; the FSM thread wakes it early when the log has grown by many
bytes.  And it looks at once when a server starts: one that never runs for long, because it is a
short program or falls again and again, would otherwise never get to it.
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
    """The snap thread's, but for ``has_grown``."""

    def __init__(self, node: Parts, store: SnapshotStore, log_directory: object) -> None:
        self._node = node
        self._store = store
        self._rng = node.runtime.random(f"snapshot:{node.id}")
        self._disks = DiskWatch(node.runtime, node.log, (log_directory, store.directory))
        self._wakes_at = inf  # bytes that the log had since the start
        self._is_behind = False  # an earlier run has left so much that it is due as soon as that is committed

    def begin(self, newest: int) -> float:
        """The server starts, and its newest snapshot is of the entry ``newest``; return when to look first."""
        node, log = self._node, self._node.state.log
        wanted = max(node.config.snapshot_bytes, node.config.trailing_bytes)
        try:
            log.sizes.look_back(wanted, log.first_index, log.read)
        except RaftError as error:  # whoever needs those entries will say more
            node.log.debug("how large the log is could not be found out: %s", error)
        self._is_behind = self._is_much(log.last.index, newest)
        self.look_at_disks()
        self.set_alarm(newest)
        return node.runtime.now() if self._is_behind else self.next_look()

    def next_look(self) -> float:
        """The instant of the next look."""
        node = self._node
        if self._is_behind:
            return node.runtime.now() + node.config.heartbeat_timeout
        return node.runtime.now() + randomized(node.config.snapshot_interval, self._rng)

    def is_due(self, newest: int) -> bool:
        """Whether to take one now."""
        node = self._node
        if not self._is_behind:
            return self._is_much(node.fsm.applied_index, newest)
        # The FSM may still be busy with what an earlier run has left, and gives its state after that.
        return self._is_much(node.state.commit_index, newest)

    def tried(self, newest: int, is_taken: bool) -> None:
        """One was taken, or could not be; the newest is of the entry ``newest``."""
        self._is_behind = False
        if is_taken:
            self.set_alarm(newest)
        else:  # the next try may not be better
            self._wakes_at = self._node.state.log.sizes.total + self._node.config.snapshot_bytes

    def set_alarm(self, newest: int) -> None:
        """From now on, let ``has_grown`` tell when there are too many bytes behind the entry ``newest``."""
        sizes = self._node.state.log.sizes
        self._wakes_at = sizes.total - sizes.behind(newest) + self._most_bytes()

    def has_grown(self) -> bool:
        """Whether the log has so many bytes more that somebody should look; says so once.  Any thread."""
        if self._node.state.log.sizes.total < self._wakes_at:
            return False
        self._wakes_at = inf
        return True

    def look_at_disks(self) -> None:
        """Warn of a disk that is nearly full."""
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
        """So many may stand behind a snapshot.  A large state is not written anew for every little change."""
        return max(self._node.config.snapshot_bytes, self._newest_size())

    def _newest_size(self) -> int:
        try:
            return max([meta.size for meta in self._store.list()[:1]], default=0)
        except Exception:  # the store is the user's; taking one will tell
            return 0
