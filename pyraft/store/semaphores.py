"""Replicated semaphores, on which locks, elections and queues are built.

A semaphore has a set of items and a FIFO wait queue, and grants each item to at most one session at a time.
The items of a lock are its permits, which become available again when they are released. The items of a queue
are removed when they are acknowledged. The API calls the name of a semaphore ``shelf``.

A queue item that is released without an acknowledgment has failed. After its first failure it keeps its
position. From cluster version 2 on, each later failure sets it aside until the leader resumes it at the end of
the queue. At its old position, a few items that fail slowly could occupy every worker despite the delay.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from heapq import heapify, heappop, heappush
from itertools import count, islice, takewhile
from typing import Any, NamedTuple

from .changes import OVERHEAD
from .session_table import SessionState, SessionTable
from .versions import QUEUE_BACKOFF

MAX_TICKETS = 100_000
"""The maximum number of grants and waiting requests across all semaphores."""

FIRST_DELAYED_ATTEMPT = 3
"""The first delivery of a queue item that is preceded by a backoff."""


class Item(NamedTuple):
    """A permit or a queue item. Its position is unique within the semaphore, and the lowest is granted first."""

    position: int
    content: bytes
    attempt: int
    """How many times the item has been granted, including the current or next grant."""


class Requester(NamedTuple):
    """The owner of a ticket, either waiting or holding a grant."""

    session: int
    note: bytes


class Grant(NamedTuple):
    """A lock permit or a queue item that a session holds.

    Attributes:
        shelf: The name of the lock or queue.
        item: The content of the queue item. It is empty for a lock.
        attempt: How many times the item has been granted, including this grant.
    """

    shelf: str
    ticket: int
    """The log index of the command that requested the grant."""
    token: int
    """The fencing token, which is the log index of the command that made the grant.

    It is higher than the token of any earlier holder.
    """
    item: bytes
    attempt: int


class Holder(NamedTuple):
    """A holder of a lock: the note that it supplied, and its fencing token."""

    note: bytes
    token: int


class SemaphoreInfo(NamedTuple):
    """A summary of a lock or queue, for display.

    ``holders`` and ``line`` may be truncated, but the counts are exact.

    Attributes:
        shelf: The name of the lock or queue.
        lent: The number of permits or queue items that are currently granted.
        waiting: The number of waiting requests.
        holders: The session and note of each holder.
        line: The wait queue: the session and note of each waiting request, oldest first.
    """

    shelf: str
    slots: int
    """The maximum number of concurrent holders of the lock, or 0 for a queue."""
    free: int
    """The number of available permits or queue items, including items that are backing off."""
    lent: int
    waiting: int
    holders: list[Requester]
    line: list[Requester]


class _GrantState(NamedTuple):
    requester: Requester
    item: Item
    token: int


class SemaphoreSnapshot(NamedTuple):
    """A point-in-time copy of a semaphore."""

    name: str
    slots: int
    unused: int
    free: list[Item]
    waiters: list[tuple[int, Requester]]
    granted: list[tuple[int, _GrantState]]
    delayed: list[Item]

    def sessions(self) -> Iterator[int]:
        """Yield the session of every holder and every waiter."""
        yield from (grant.requester.session for _, grant in self.granted)
        yield from (requester.session for _, requester in self.waiters)

    def with_grants_of(self, other: SemaphoreSnapshot) -> SemaphoreSnapshot:
        """Return a copy of this queue in which each free item that ``other`` has granted is also granted."""
        grants = {(grant.item.position, grant.item.content): grant for _, grant in other.granted}
        # An item that has backed off has changed its position, so only its content identifies it.
        moved = {
            grant.item.content: grant
            for grant in grants.values()
            if grant.item.attempt >= FIRST_DELAYED_ATTEMPT
        }
        free, granted = [], [*self.granted]
        for item in self.free:
            grant = grants.get((item.position, item.content))
            if grant is None and item.content in moved:
                grant = moved[item.content]._replace(item=item)
            if grant is None:
                free.append(item)
            else:
                granted.append((0, grant))
        return self._replace(free=free, granted=granted)

    def held_by(self, session: int) -> SemaphoreSnapshot:
        """Return this state without waiters, and with every grant moved to ``session``."""
        # Negative tickets cannot collide with later ones, which are log indexes.
        granted = [
            (-1 - grant.item.position, grant._replace(requester=Requester(session, grant.requester.note)))
            for _, grant in self.granted
        ]
        return self._replace(waiters=[], granted=granted)


class Semaphore:
    """A lock or queue, with its available items, waiters and grants."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.unused = 0  # Permits from this position on have never been granted, and are not in the heap.
        self.free: list[Item] = []  # A heap.
        self.waiters: OrderedDict[int, Requester] = OrderedDict()
        self.granted: dict[int, _GrantState] = {}
        self.delayed: dict[int, Item] = {}  # The queue items that are backing off, by position.

    def grant_available(self, index: int) -> list[int]:
        """Grant available items in FIFO order, with ``index`` as the fencing token, and return the tickets."""
        tickets = []
        while self.waiters and (self.free or self.unused < self.slots):
            if self.free:
                item = heappop(self.free)
            else:
                item = Item(self.unused, b"", 1)
                self.unused += 1
            ticket, requester = self.waiters.popitem(last=False)
            self.granted[ticket] = _GrantState(requester, item, index)
            tickets.append(ticket)
        return tickets

    def end(self, ticket: int, is_acked: bool, backs_off: bool) -> int:
        """End a valid ticket, and return the number of bytes freed.

        A waiter leaves the wait queue. A granted item returns to its original position, unless it is a queue
        item that was acknowledged or that ``backs_off``.
        """
        grant = self.granted.pop(ticket, None)
        if grant is None:
            del self.waiters[ticket]
        elif is_acked and not self.slots:
            return _size(grant.item)
        else:
            item = grant.item._replace(attempt=grant.item.attempt + 1)
            if backs_off:
                self.delayed[item.position] = item
            else:
                heappush(self.free, item)
        return 0

    def summarize(self, name: str, limit: int) -> SemaphoreInfo:
        """Return a summary that lists a limited number of holders and waiters."""
        free = self.slots - len(self.granted) if self.slots else len(self.free) + len(self.delayed)
        holders = [grant.requester for grant in islice(self.granted.values(), limit)]
        waiters = list(islice(self.waiters.values(), limit))
        return SemaphoreInfo(name, self.slots, free, len(self.granted), len(self.waiters), holders, waiters)

    def is_idle(self) -> bool:
        """Return whether the semaphore has no holders, waiters or queue items, and can therefore be deleted."""
        return not self.waiters and not self.granted and (self.slots > 0 or not (self.free or self.delayed))


_Timeline = OrderedDict[tuple[str, int], int]
"""The log index at which each key was added, oldest first. Keys from a snapshot are in no particular order."""


def _added_after(timeline: _Timeline, index: int) -> list[tuple[str, int]]:
    """Return the keys that were added after ``index``, without visiting the older ones.

    ``index`` must be 0, or at least the index of the snapshot that the timeline was restored from.
    """
    return [key for key, _ in takewhile(lambda entry: entry[1] > index, reversed(timeline.items()))]


class SemaphoreTable:
    """All semaphores, by name. Not thread-safe.

    Attributes:
        bytes: The approximate size of all queue items.
        tickets: The number of grants plus the number of waiting requests.
        failing: The name and position of each queue item that would have backed off at a higher cluster
            version. It is not part of the replicated state.
    """

    def __init__(self) -> None:
        self.failing: set[tuple[str, int]] = set()
        self._delayed: _Timeline = OrderedDict()
        self.bytes = 0
        self.tickets = 0
        self._semaphores: dict[str, Semaphore] = {}
        self._tickets_by_session: dict[int, set[tuple[str, int]]] = {}
        self._grants_by_session: dict[int, _Timeline] = {}

    def slots(self, name: str) -> int | None:
        """Return the number of slots of a lock, 0 for a queue, or None if the name is not in use."""
        semaphore = self._semaphores.get(name)
        return semaphore.slots if semaphore else None

    def enqueue(self, name: str, content: bytes, index: int) -> None:
        """Append an item to a queue, and grant it if a request is waiting."""
        semaphore = self._semaphores.setdefault(name, Semaphore(0))
        item = Item(index, content, 1)
        heappush(semaphore.free, item)
        self.bytes += _size(item)
        self._grant_or_delete(name, index)

    def acquire(self, name: str, slots: int, requester: Requester, index: int) -> None:
        """Add a request with the ticket ``index`` to the wait queue, and grant it if an item is available."""
        semaphore = self._semaphores.get(name)
        if semaphore is None:
            semaphore = self._semaphores[name] = Semaphore(slots)
        semaphore.waiters[index] = requester
        self._tickets_by_session.setdefault(requester.session, set()).add((name, index))
        self.tickets += 1
        self._grant_or_delete(name, index)

    def end(self, name: str, ticket: int, session: int, index: int, is_acked: bool, version: int) -> bool:
        """Release or acknowledge a ticket. Return False if the session no longer has it."""
        if (name, ticket) not in self._tickets_by_session.get(session, ()):
            return False
        self._end_ticket(name, ticket, session, index, is_acked, version)
        self._grant_or_delete(name, index)
        return True

    def resume(self, name: str, position: int, index: int) -> bool:
        """Move an item that is backing off to the end of its queue. Return False if there is no such item."""
        if self._delayed.pop((name, position), None) is None:
            return False
        semaphore = self._semaphores[name]
        heappush(semaphore.free, semaphore.delayed.pop(position)._replace(position=index))
        self._grant_or_delete(name, index)
        return True

    def delayed_items(self, after: int) -> list[tuple[str, Item]]:
        """Return the items whose current backoff started after the log index ``after``, with their queues."""
        keys = _added_after(self._delayed, after)
        return [(name, self._semaphores[name].delayed[position]) for name, position in keys]

    def end_session(self, session: int, index: int, version: int) -> bool:
        """End all tickets of a session, and return whether it had any.

        Items are granted again only after all tickets have ended, so that none goes back to the same session.
        """
        tickets = sorted(self._tickets_by_session.get(session, ()))
        for name, ticket in tickets:
            self._end_ticket(name, ticket, session, index, False, version)
        for name in dict.fromkeys(name for name, _ in tickets):
            self._grant_or_delete(name, index)
        return bool(tickets)

    def has_tickets(self, session: int) -> bool:
        """Return whether a session holds or waits for anything."""
        return bool(self._tickets_by_session.get(session))

    def get_grant(self, name: str, ticket: int) -> Grant | None:
        """Return the grant for a ticket, or None if the ticket is waiting or unknown."""
        semaphore = self._semaphores.get(name)
        state = semaphore.granted.get(ticket) if semaphore else None
        return state and Grant(name, ticket, state.token, state.item.content, state.item.attempt)

    def session_grants(self, session: int, after: int = 0) -> list[Grant]:
        """Return the grants that a session received after the log index ``after``, sorted by name and ticket."""
        keys = _added_after(self._grants_by_session.get(session, OrderedDict()), after)
        grants = (self.get_grant(name, ticket) for name, ticket in sorted(keys))
        return [grant for grant in grants if grant]

    def holders(self, name: str) -> list[Holder]:
        """Return the holders of a semaphore, oldest grant first."""
        semaphore = self._semaphores.get(name)
        granted = (
            sorted(semaphore.granted.values(), key=lambda grant: (grant.token, grant.item.position))
            if semaphore
            else ()
        )
        return [Holder(grant.requester.note, grant.token) for grant in granted]

    def waiting(self, name: str) -> int:
        """Return the number of waiting requests."""
        semaphore = self._semaphores.get(name)
        return len(semaphore.waiters) if semaphore else 0

    def all(self) -> list[tuple[str, Semaphore]]:
        """Return a new list of all semaphores with their names."""
        return list(self._semaphores.items())

    def _end_ticket(
        self, name: str, ticket: int, session: int, index: int, is_acked: bool, version: int
    ) -> None:
        semaphore, backs_off = self._semaphores[name], False
        grant = None if semaphore.slots else semaphore.granted.get(ticket)
        if grant is not None and grant.item.attempt + 1 >= FIRST_DELAYED_ATTEMPT:
            key = name, grant.item.position
            self.failing.discard(key)
            backs_off = not is_acked and version >= QUEUE_BACKOFF
            if backs_off:
                self._delayed[key] = index
            elif not is_acked:
                self.failing.add(key)
        self.bytes -= semaphore.end(ticket, is_acked, backs_off)
        tickets = self._tickets_by_session[session]
        tickets.remove((name, ticket))
        if session in self._grants_by_session:
            self._grants_by_session[session].pop((name, ticket), None)
        if not tickets:
            del self._tickets_by_session[session]
            self._grants_by_session.pop(session, None)
        self.tickets -= 1

    def _grant_or_delete(self, name: str, index: int) -> None:
        semaphore = self._semaphores[name]
        for ticket in semaphore.grant_available(index):
            self._record_grant(name, ticket, semaphore.granted[ticket])
        if semaphore.is_idle():
            del self._semaphores[name]

    def _record_grant(self, name: str, ticket: int, grant: _GrantState) -> None:
        self._grants_by_session.setdefault(grant.requester.session, OrderedDict())[name, ticket] = grant.token

    # Snapshots

    def capture(self) -> list[SemaphoreSnapshot]:
        """Return a point-in-time copy of all semaphores."""
        return [
            SemaphoreSnapshot(
                name,
                semaphore.slots,
                semaphore.unused,
                [*semaphore.free],
                [*semaphore.waiters.items()],
                [*semaphore.granted.items()],
                [*semaphore.delayed.values()],
            )
            for name, semaphore in self._semaphores.items()
        ]

    def restore_semaphore(self, fields: Any) -> None:
        """Add a semaphore from its snapshot representation."""
        name, slots, unused, free, waiters, granted, *delayed = fields
        semaphore = self._semaphores[name] = Semaphore(slots)
        semaphore.unused = unused
        semaphore.free = [Item(*item) for item in free]
        heapify(semaphore.free)
        for position, content, attempt in delayed:
            semaphore.delayed[position] = Item(position, content, attempt)
            self._delayed[name, position] = position
        semaphore.waiters.update((ticket, Requester(session, note)) for ticket, session, note in waiters)
        for ticket, session, note, token, *item in granted:
            semaphore.granted[ticket] = _GrantState(Requester(session, note), Item(*item), token)
            self._record_grant(name, ticket, semaphore.granted[ticket])
        for ticket, requester in [
            *semaphore.waiters.items(),
            *((held, state.requester) for held, state in semaphore.granted.items()),
        ]:
            self._tickets_by_session.setdefault(requester.session, set()).add((name, ticket))
            self.tickets += 1
        if not slots:
            held = (grant.item for grant in semaphore.granted.values())
            self.bytes += sum(map(_size, [*semaphore.free, *semaphore.delayed.values(), *held]))


def serialize_semaphore(semaphore: SemaphoreSnapshot) -> list[Any]:
    """Return the snapshot representation of a semaphore, which is the same for equal states."""
    waiters = [[ticket, *requester] for ticket, requester in semaphore.waiters]
    granted = [
        [ticket, *grant.requester, grant.token, *grant.item] for ticket, grant in sorted(semaphore.granted)
    ]
    # Delayed items follow the six fields of cluster version 1, which never has any.
    free, delayed = sorted(semaphore.free), sorted(semaphore.delayed)
    return [semaphore.name, semaphore.slots, semaphore.unused, free, waiters, granted, *delayed]


def _size(item: Item) -> int:
    return len(item.content) + OVERHEAD


_FIRST_PLACEHOLDER = 1 << 62
"""The lowest ID of a placeholder session. Other session IDs are log indexes, which stay below it."""
_IDS_PER_RESTORE = 1 << 20


def delay_grants(
    restored: list[SemaphoreSnapshot],
    table: SessionTable,
    replaced: list[SemaphoreSnapshot],
    replaced_ttls: Mapping[int, float],
    index: int,
) -> list[SemaphoreSnapshot]:
    """Return the locks and queues after a restore: no waiters, and every grant held by a placeholder session.

    A holder relies on its grant for up to one session TTL without contacting the cluster. The leader therefore
    moves every grant, from the backup and from the state that the backup replaces, to a placeholder session
    with that TTL. No client can keep a placeholder alive, so it expires and frees its grants.

    The result is an ordinary snapshot. The delay therefore survives restarts and leader changes, and members
    that run an older version enforce it too.

    Args:
        restored: The locks and queues in the backup.
        table: The sessions in the backup. The placeholders are added to it.
        replaced: The locks and queues before the restore.
        replaced_ttls: The ttl of each session before the restore.
        index: The log index of the restored state.
    """
    delays: dict[str, float] = {}
    restored_ttls = {id: session.ttl for id, session in table.open.items()}
    for semaphores, ttls in (restored, restored_ttls), (replaced, replaced_ttls):
        for semaphore in semaphores:
            # Include the waiters: another member may already have applied a release and granted the item to
            # one of them.
            longest = (
                max((ttls.get(id, 0.0) for id in semaphore.sessions()), default=0.0)
                if semaphore.granted
                else 0.0
            )
            delays[semaphore.name] = max(delays.get(semaphore.name, 0.0), longest)

    # Each restore uses its own ids, so that a delayed expiry of an earlier placeholder cannot end a new one.
    first = _FIRST_PLACEHOLDER + index * _IDS_PER_RESTORE % _FIRST_PLACEHOLDER
    ids = (id for id in count(first) if id not in table.open)
    placeholders: dict[float, int] = {}
    result = []
    # End every backoff, because the cluster may have a version that does not support it.
    restored = [queue._replace(free=queue.free + queue.delayed, delayed=[]) for queue in restored]
    for semaphore in _merge(restored, replaced):
        if semaphore.granted:
            delay = delays[semaphore.name]
            if delay not in placeholders:
                placeholders[delay] = next(ids)
                table.add(placeholders[delay], SessionState(delay, 0))
            result.append(semaphore.held_by(placeholders[delay]))
        elif semaphore.free:
            result.append(semaphore._replace(waiters=[]))
    return result


def _merge(restored: list[SemaphoreSnapshot], replaced: list[SemaphoreSnapshot]) -> list[SemaphoreSnapshot]:
    """Add the grants of the replaced state to the backup. Queue items always come from the backup."""
    merged = {semaphore.name: semaphore for semaphore in restored}
    for semaphore in replaced:
        in_backup = merged.get(semaphore.name)
        if in_backup is None or in_backup.slots or not (in_backup.free or in_backup.granted):
            if semaphore.slots:
                merged[semaphore.name] = semaphore
        elif not semaphore.slots:
            merged[semaphore.name] = in_backup.with_grants_of(semaphore)
        elif not in_backup.granted:
            # The name is a queue in the backup and a held lock now. It could become a lock again as soon as
            # the queue is empty, so hold back the last item. Its release must not count as a failed attempt.
            *free, last = sorted(in_backup.free)
            _, grant = semaphore.granted[0]
            held = grant._replace(item=last._replace(attempt=last.attempt - 1))
            merged[semaphore.name] = in_backup._replace(free=free, granted=[(0, held)])
    return list(merged.values())
