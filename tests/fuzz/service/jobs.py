"""A model of the queue whose items have delays and limits, checked against the store after every entry."""

from dataclasses import dataclass
from typing import Any, NamedTuple

from pyraft.log import Log
from pyraft.store import Store
from pyraft.store._keys.locks_and_queues import NO_ERROR, SESSION_ENDED
from pyraft.store.changes import OVERHEAD

from .history import JOBS


class _Observed(NamedTuple):
    state: str
    """One of "ready", "delayed", "granted" and "dead"."""
    failures: int
    ticket: int = 0
    error: str = ""


@dataclass
class Job:
    """An item that was put into the queue.

    Attributes:
        put: The log index of the put.
        delay: The delay in seconds.
        max_attempts: The producer's limit, or 0.
        available: The index of the first entry after which the item was not delayed, or 0.
        was_revived: Whether the item has been requeued as a dead letter.
    """

    put: int
    delay: float
    max_attempts: int
    available: int = 0
    was_revived: bool = False


class JobModel:
    """The history of each item in the queue ``JOBS``. No two items have the same content.

    Attributes:
        jobs: Every item that was ever added, by content.
        faults: A description of each transition that the commands do not justify.
    """

    def __init__(self) -> None:
        self.jobs: dict[bytes, Job] = {}
        self.faults: list[str] = []
        self._items: dict[bytes, _Observed] = {}
        self._ticket_limits: dict[int, int] = {}
        self._unseen: set[int] = set()  # The tickets that had to wait, and have sent no receipt.

    @property
    def size(self) -> int:
        """The number of bytes that the items count toward the size limit of the store."""
        return sum(len(content) + len(item.error) + OVERHEAD for content, item in self._items.items())

    def restore(self, store: Store, index: int) -> None:
        """Adopt the state after a user restore."""
        self._adopt(_observe(store), index)

    def apply(self, store: Store, log: Log, command: list[Any]) -> list[bytes]:
        """Check the effect of an entry, and return the items that it removed other than by a purge.

        Args:
            command: The verb and the fields of the command, or an empty list if the entry executed none.
        """
        items, removed = _observe(store), []
        verb = command[0] if command[1:2] == [JOBS] else ""
        if verb in ("take_item", "take_job"):
            self._ticket_limits[log.index] = command[2]
            if verb == "take_job" and all(item.ticket != log.index for item in items.values()):
                self._unseen.add(log.index)
        elif verb == "received":
            self._unseen.discard(command[2])
        elif verb == "put_item" and command[2] in items:
            _, _, content, delay, max_attempts, max_size = command
            if content in self.jobs:
                self.faults.append(f"entry {log.index} added the item {content!r} again")
            if 0 < max_size <= sum(item.state != "dead" for item in self._items.values()):
                self.faults.append(f"entry {log.index} added {content!r} beyond max_size={max_size}")
            self.jobs[content] = Job(log.index, delay / 1000, max_attempts)
        for content, before in self._items.items():
            after = items.get(content)
            if after is None:
                if (verb, before.state) not in _PURGES:
                    removed.append(content)
            elif (after.state == "dead", after.failures, after.error) != (
                expected := self._expect(content, before, after, verb, command)
            ):
                self.faults.append(
                    f"entry {log.index} turned the item {content!r} from {before} into {after}, but (is dead, "
                    f"failures, error) should be {expected}"
                )
        self._adopt(items, log.index)
        return removed

    def _expect(
        self, content: bytes, before: _Observed, after: _Observed, verb: str, command: list[Any]
    ) -> tuple[bool, int, str]:
        """Return whether an item that remains should be dead, its number of failures, and its error."""
        if before.state == "dead" and verb == "requeue_dead":
            self.jobs[content].was_revived = True
            return False, 0, ""
        if before.ticket in (0, after.ticket) or verb == "withdraw" or before.ticket in self._unseen:
            return before.state == "dead", before.failures, before.error
        limits = self.jobs[content].max_attempts, self._ticket_limits.get(before.ticket, 0)
        if not any(0 < limit <= before.failures + 1 for limit in limits):
            return False, before.failures + 1, ""
        error = command[3] if verb == "fail" else NO_ERROR if verb == "back" else SESSION_ENDED
        return True, before.failures + 1, error

    def _adopt(self, items: dict[bytes, _Observed], index: int) -> None:
        self._items = items
        for content, item in items.items():
            if item.state != "delayed":
                self.jobs[content].available = self.jobs[content].available or index


_PURGES = {("purge", "ready"), ("purge", "delayed"), ("purge_dead", "dead")}
"""The states from which each verb may remove an item that no worker has acknowledged."""


def _observe(store: Store) -> dict[bytes, _Observed]:
    items: dict[bytes, _Observed] = {}
    for queue in store._capture_semaphores():
        if queue.name == JOBS:
            for state, waiting in ("ready", queue.free), ("delayed", queue.delayed):
                items |= {item: _Observed(state, attempt - 1) for _, item, attempt in waiting}
            for ticket, grant in queue.granted:
                items[grant.item.content] = _Observed("granted", grant.item.attempt - 1, ticket)
            items |= {item: _Observed("dead", count, error=error) for _, item, count, error in queue.dead}
    return items
