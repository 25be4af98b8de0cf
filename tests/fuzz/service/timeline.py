"""The actual history of a run, derived from the committed log and from the servers' clocks.

The log fixes the order of all commands, so the checkers need not search for a linearization. Replaying it
through the real state machine shows which entries were applied rather than deduplicated or rejected. A
separate model then computes the keys and the results, so that a bug in the store cannot vouch for itself.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from io import BytesIO
from typing import Any, NamedTuple

from pyraft.errors import ConflictError, StateFullError
from pyraft.log import Log, LogType
from pyraft.store import Store, commands, extensions
from pyraft.store.changes import OVERHEAD
from pyraft.testing.checkers.by_index import ByIndex
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim_kv import KvFsm

from .beside import combine
from .history import JOBS, LOCKS, QUEUE, Keys
from .jobs import JobModel

_SAMPLE_INTERVAL = 0.05  # virtual seconds


class ClockLog:
    """A record of how fast the fastest server clock ran.

    Guarantees that are stated in seconds assume a bound on the clock rates, which some faults exceed.
    """

    def __init__(self, cluster: BaseCluster) -> None:
        self._cluster = cluster
        self._readings: dict[str, float] = {}
        self._samples: list[tuple[float, float]] = [(cluster.now, 0.0)]  # (time, largest advance)
        self._sample()

    def _sample(self) -> None:
        now = self._cluster.now
        readings = {id: server.clock.read() for id, server in self._cluster.servers.items()}
        advance = max((readings[id] - before for id, before in self._readings.items()), default=0.0)
        self._readings = readings
        self._samples.append((now, advance))
        self._cluster.scheduler.call_at(now + _SAMPLE_INTERVAL, self._sample)

    def excess(self, start: float, end: float, rate: float) -> float:
        """Return the true seconds that the servers' clocks gained in a period by running faster than ``rate``."""
        samples = self._samples
        first = max(bisect_left(samples, (start,)), 1)
        last = bisect_right(samples, (end + 2 * _SAMPLE_INTERVAL,))
        gains = (samples[n][1] / rate - (samples[n][0] - samples[n - 1][0]) for n in range(first, last))
        return sum(gain for gain in gains if gain > 1e-9)


class Applied(NamedTuple):
    """An execution of a command, with the result according to the model."""

    log_index: int
    result: Any


class _RecordingStore(Store):
    def __init__(self) -> None:
        super().__init__()
        self.received: list[Log] = []

    def apply_batch(self, logs: Sequence[Log]) -> list[Any]:
        self.received += logs
        return super().apply_batch(logs)


class _RecordingKvFsm(KvFsm):
    def __init__(self, applied: dict[bytes, list[Applied]]) -> None:
        super().__init__()
        self._applied = applied

    def apply(self, log: Log) -> Any:
        result = super().apply(log)
        self._applied.setdefault(log.data, []).append(Applied(log.index, result))
        return result


class Timeline:
    """The effects of the committed log.

    Attributes:
        times: The time at which each entry was committed, by index.
        keys: The keys after each entry, by index.
        applied: The executions of each command.
        restores: The indexes of the user restores.
        expired: The index at which the end of a session deleted a key, by the session's ID.
        lifetimes: The index and the TTL of the write that limits a key's life, by the key and its revision.
            It is complete only up to the first restore.
        revoked: The index at which a grant ended, by (name, fencing token).
        timed_out: The index at which the leader expired a session, by the session's ID and TTL.
        stalled: An (index, name) pair whenever a lock or queue has both a waiter and something to grant.
        removed: An (index, item) pair for each item that left a queue other than by a restore or a purge.
        jobs: The model of the queue with delays and limits.
    """

    def __init__(self, cluster: BaseCluster, is_beside: bool = False) -> None:
        self.times = cluster.checker.observed.committed_at
        self.keys: ByIndex[Keys] = ByIndex()
        self.applied: dict[bytes, list[Applied]] = {}
        self.restores: list[int] = []
        self.expired: dict[int, int] = {}
        self.lifetimes: dict[tuple[str, int], tuple[int, float]] = {}
        self.revoked: dict[tuple[str, int], int] = {}
        self.timed_out: dict[tuple[int, float], int] = {}
        self.stalled: list[tuple[int, str]] = []
        self.removed: list[tuple[int, bytes]] = []
        self.jobs = JobModel()
        self._store = _RecordingStore()
        self._sessions = combine(self._store, _RecordingKvFsm(self.applied) if is_beside else None)
        self._cells: dict[str, tuple[bytes, int, int]] = {}  # The value, the revision and the owning session.
        self._items: list[bytes] = []
        restores = cluster.checker.restores
        for log in cluster.checker.committed:
            if restores.is_user_restore(log.index, log.term):
                self._restore(log.index, restores.state_of(log.index, log.term))
            elif log.index and log.type is LogType.COMMAND:
                self._apply(log)
            self.keys.put(
                log.index, {key: (value, revision) for key, (value, revision, _) in self._cells.items()}
            )

    def index_at(self, time: float) -> int:
        """Return the index of the last entry that was committed by ``time``."""
        return max(bisect_right(self.times, time) - 1, 0)

    def _restore(self, index: int, state: bytes) -> None:
        self.restores.append(index)
        grants = self._grants()
        self._sessions.restore(BytesIO(state))
        # A lock must remain held, but not necessarily under the same token.
        self._revoke(
            index, {grant for grant in grants if grant[0] in LOCKS and not self._store.holders(grant[0])}
        )
        self._cells = dict(self._store._table.cells.items())
        self._items = queue_items(self._store)
        self.jobs.restore(self._store, index)

    def _apply(self, log: Log) -> None:
        grants = self._grants()
        was_open = self._sessions.open
        self._sessions.apply(log)
        match extensions.read_extension(log):
            case extensions.End(id, term) if term and id in was_open and not self._sessions.is_open(id):
                self.timed_out.setdefault((id, was_open[id]), log.index)
        for semaphore in self._store._capture_semaphores():
            if semaphore.waiters and (semaphore.free or len(semaphore.granted) < semaphore.slots):
                self.stalled.append((log.index, semaphore.name))
        if self._store.received and commands.required_version(log.data) > self._sessions.cluster_version:
            self._store.received.clear()  # The store has rejected it.
        command = commands.decode(log.data)[1:] if self._store.received else []
        self.removed += [(log.index, item) for item in self.jobs.apply(self._store, log, command)]
        if self._store.received:
            self._store.received.clear()
            self.applied.setdefault(log.data, []).append(Applied(log.index, self._execute(log)))
        for key, (_, revision, session) in list(self._cells.items()):
            if session and not self._sessions.is_open(session):
                del self._cells[key]
                self.expired[session] = log.index
            elif session and not self.restores and not self._sessions.is_open(session, answered_below=1):
                self.lifetimes[key, revision] = session, self._sessions._table.open[session].ttl
        self._revoke(log.index, grants - self._grants())
        items = queue_items(self._store)
        self.removed += [(log.index, item) for item in self._items if item not in items]
        self._items = items

    def _revoke(self, index: int, grants: set[tuple[str, int]]) -> None:
        for grant in grants:
            self.revoked.setdefault(grant, index)  # A restore can bring back a grant that has ended.

    def _grants(self) -> set[tuple[str, int]]:
        return {
            (name, holder.token) for name in (*LOCKS, QUEUE, JOBS) for holder in self._store.holders(name)
        }

    def _execute(self, log: Log) -> Any:
        """Apply a command to the model and return its result. Undo it if it grows the state beyond the limit."""
        cells, items, size = dict(self._cells), list(self._items), self._size()
        result = self._execute_without_limit(log)
        if self._size() > max(size, self._store._max_bytes):
            self._cells, self._items = cells, items
            return StateFullError()
        return result

    def _size(self) -> int:
        sizes = [len(key) + len(value) for key, (value, _, _) in self._cells.items()]
        return self.jobs.size + sum(size + OVERHEAD for size in (*sizes, *map(len, self._items)))

    def _execute_without_limit(self, log: Log) -> Any:
        cells = self._cells
        match commands.decode(log.data)[1:]:
            case ["write", puts, deletes, expect, is_bound]:
                found = {key: cells[key][1] if key in cells else 0 for key in expect}
                if found != expect:
                    return ConflictError(found)
                session = extensions.session_of(log) if is_bound else 0
                cells.update({key: (value, log.index, session) for key, value in puts.items()})
                for key in deletes:
                    cells.pop(key, None)
            case ["delete_prefix", prefix]:
                self._cells = {key: cell for key, cell in cells.items() if not key.startswith(prefix)}
                return len(cells) - len(self._cells)
            case ["add" | "add_bound" as verb, key, amount]:
                value, _, session = cells.get(key, (b"0", 0, log.index if verb == "add_bound" else 0))
                cells[key] = b"%d" % (int(value) + amount), log.index, session
                return int(value) + amount
            case ["stock", _, item]:
                self._items.append(item)
        return log.index


def queue_items(store: Store) -> list[bytes]:
    """Return the items in the queue, whether they are free, granted or backing off."""
    return [
        content
        for queue in store._capture_semaphores()
        if queue.name == QUEUE
        for _, content, _ in (*queue.free, *queue.delayed, *(grant.item for _, grant in queue.granted))
    ]
