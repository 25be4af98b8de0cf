"""Replicated semaphores, on which locks, elections and queues are built.

A semaphore has a set of items and a FIFO wait queue, and grants each item to at most one session at a time.
The items of a lock are its permits, which become available again when they are released. The items of a queue
are removed when they are acknowledged. The API calls the name of a semaphore ``shelf``.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from heapq import heapify, heappop, heappush
from itertools import count, islice
from typing import Any, NamedTuple

from .changes import OVERHEAD
from .session_table import SessionState, SessionTable

MAX_TICKETS = 100_000
"""The maximum number of grants and waiting requests across all semaphores."""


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
    """A lock permit or a queue item that a session holds."""

    shelf: str
    ticket: int
    """The log index of the command that requested the grant."""
    token: int
    """The fencing token: the log index of the command that made the grant. It is higher than that of any
    earlier holder.
    """
    item: bytes
    attempt: int


class Holder(NamedTuple):
    """A holder of a lock: the note that it supplied, and its fencing token."""

    note: bytes
    token: int


class SemaphoreInfo(NamedTuple):
    """A summary of a lock or queue, for display. ``holders`` and ``line`` may be truncated, but the counts
    are exact.
    """

    shelf: str
    slots: int
    """The maximum number of concurrent holders of the lock, or 0 for a queue."""
    free: int
    """The number of available permits or queue items."""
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

    def sessions(self) -> Iterator[int]:
        """Yield the session of every holder and every waiter."""
        yield from (one.requester.session for _, one in self.granted)
        yield from (asker.session for _, asker in self.waiters)

    def with_grants_of(self, other: SemaphoreSnapshot) -> SemaphoreSnapshot:
        """Return this queue with those of its free items granted that ``other`` has granted."""
        grants = {(one.item.position, one.item.content): one for _, one in other.granted}
        free, lent = [], [*self.granted]
        for item in self.free:
            grant = grants.get((item.position, item.content))
            if grant is None:
                free.append(item)
            else:
                lent.append((0, grant))
        return self._replace(free=free, granted=lent)

    def held_by(self, session: int) -> SemaphoreSnapshot:
        """Return this state without waiters, and with every grant moved to ``session``."""
        # Negative tickets cannot collide with later ones, which are log indexes.
        lent = [
            (-1 - one.item.position, one._replace(requester=Requester(session, one.requester.note)))
            for _, one in self.granted
        ]
        return self._replace(waiters=[], granted=lent)


class Semaphore:
    """A lock or queue, with its available items, waiters and grants."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.unused = 0  # Permits from this position on have never been granted, and are not in the heap.
        self.free: list[Item] = []  # A heap.
        self.waiters: OrderedDict[int, Requester] = OrderedDict()
        self.granted: dict[int, _GrantState] = {}

    def grant_available(self, index: int) -> None:
        """Grant available items to waiters in order, with ``index`` as the fencing token, until either runs
        out.
        """
        while self.waiters and (self.free or self.unused < self.slots):
            if self.free:
                item = heappop(self.free)
            else:
                item = Item(self.unused, b"", 1)
                self.unused += 1
            ticket, asker = self.waiters.popitem(last=False)
            self.granted[ticket] = _GrantState(asker, item, index)

    def end(self, ticket: int, is_acked: bool) -> int:
        """End a valid ticket, and return the number of bytes freed.

        A waiter leaves the wait queue. A granted item returns to its original position, unless it is a queue
        item that was acknowledged.
        """
        lent = self.granted.pop(ticket, None)
        if lent is None:
            del self.waiters[ticket]
        elif is_acked and not self.slots:
            return _size(lent.item)
        else:
            heappush(self.free, lent.item._replace(attempt=lent.item.attempt + 1))
        return 0

    def summarize(self, name: str, limit: int) -> SemaphoreInfo:
        """Return a summary that lists a limited number of holders and waiters."""
        free = self.slots - len(self.granted) if self.slots else len(self.free)
        holders = [one.requester for one in islice(self.granted.values(), limit)]
        line = list(islice(self.waiters.values(), limit))
        return SemaphoreInfo(name, self.slots, free, len(self.granted), len(self.waiters), holders, line)

    def is_idle(self) -> bool:
        """Return whether the semaphore has no holders, waiters or queue items, and can therefore be deleted."""
        return not self.waiters and not self.granted and (self.slots > 0 or not self.free)


class SemaphoreTable:
    """All semaphores, by name. Not thread-safe.

    Attributes:
        bytes: The approximate size of all queue items.
        tickets: The number of grants plus the number of waiting requests.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self.tickets = 0
        self._semaphores: dict[str, Semaphore] = {}
        self._tickets_by_session: dict[int, set[tuple[str, int]]] = {}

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
        semaphore.grant_available(index)

    def acquire(self, name: str, slots: int, requester: Requester, index: int) -> None:
        """Add a request to the wait queue, and grant it if an item is available. ``index`` becomes its
        ticket.
        """
        semaphore = self._semaphores.get(name)
        if semaphore is None:
            semaphore = self._semaphores[name] = Semaphore(slots)
        semaphore.waiters[index] = requester
        self._tickets_by_session.setdefault(requester.session, set()).add((name, index))
        self.tickets += 1
        semaphore.grant_available(index)

    def end(self, name: str, ticket: int, session: int, index: int, is_acked: bool) -> bool:
        """Release or acknowledge a ticket. Return False if the session no longer has it."""
        if (name, ticket) not in self._tickets_by_session.get(session, ()):
            return False
        self._end_ticket(name, ticket, session, is_acked)
        self._grant_or_delete(name, index)
        return True

    def end_session(self, session: int, index: int) -> bool:
        """End all tickets of a session, and return whether it had any.

        Items are granted again only after all tickets have ended, so that none goes back to the same session.
        """
        tickets = sorted(self._tickets_by_session.get(session, ()))
        for name, ticket in tickets:
            self._end_ticket(name, ticket, session, False)
        for name in dict.fromkeys(name for name, _ in tickets):
            self._grant_or_delete(name, index)
        return bool(tickets)

    def get_grant(self, name: str, ticket: int) -> Grant | None:
        """Return the grant for a ticket, or None if the ticket is waiting or unknown."""
        semaphore = self._semaphores.get(name)
        state = semaphore.granted.get(ticket) if semaphore else None
        return state and Grant(name, ticket, state.token, state.item.content, state.item.attempt)

    def session_grants(self, session: int) -> list[Grant]:
        """Return the grants of a session, sorted by name and ticket."""
        found = (
            self.get_grant(name, ticket) for name, ticket in sorted(self._tickets_by_session.get(session, ()))
        )
        return [loan for loan in found if loan]

    def holders(self, name: str) -> list[Holder]:
        """Return the holders of a semaphore, oldest grant first."""
        semaphore = self._semaphores.get(name)
        granted = (
            sorted(semaphore.granted.values(), key=lambda one: (one.token, one.item.position))
            if semaphore
            else ()
        )
        return [Holder(one.requester.note, one.token) for one in granted]

    def waiting(self, name: str) -> int:
        """Return the number of waiting requests."""
        semaphore = self._semaphores.get(name)
        return len(semaphore.waiters) if semaphore else 0

    def all(self) -> list[tuple[str, Semaphore]]:
        """Return a new list of all semaphores with their names."""
        return list(self._semaphores.items())

    def _end_ticket(self, name: str, ticket: int, session: int, is_acked: bool) -> None:
        self.bytes -= self._semaphores[name].end(ticket, is_acked)
        tickets = self._tickets_by_session[session]
        tickets.remove((name, ticket))
        if not tickets:
            del self._tickets_by_session[session]
        self.tickets -= 1

    def _grant_or_delete(self, name: str, index: int) -> None:
        semaphore = self._semaphores[name]
        semaphore.grant_available(index)
        if semaphore.is_idle():
            del self._semaphores[name]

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
            )
            for name, semaphore in self._semaphores.items()
        ]

    def restore_semaphore(self, fields: Any) -> None:
        """Add a semaphore from its snapshot representation."""
        name, slots, unused, free, waiters, granted = fields
        semaphore = self._semaphores[name] = Semaphore(slots)
        semaphore.unused = unused
        semaphore.free = [Item(*item) for item in free]
        heapify(semaphore.free)
        semaphore.waiters.update((ticket, Requester(session, note)) for ticket, session, note in waiters)
        for ticket, session, note, token, *item in granted:
            semaphore.granted[ticket] = _GrantState(Requester(session, note), Item(*item), token)
        for ticket, asker in [
            *semaphore.waiters.items(),
            *((one, of.requester) for one, of in semaphore.granted.items()),
        ]:
            self._tickets_by_session.setdefault(asker.session, set()).add((name, ticket))
            self.tickets += 1
        if not slots:
            self.bytes += sum(
                map(_size, [*semaphore.free, *(one.item for one in semaphore.granted.values())])
            )


def serialize_semaphore(semaphore: SemaphoreSnapshot) -> list[Any]:
    """Return the snapshot representation of a semaphore. Equal states give equal lists, whatever their
    history.
    """
    waiters = [[ticket, *asker] for ticket, asker in semaphore.waiters]
    granted = [[ticket, *one.requester, one.token, *one.item] for ticket, one in sorted(semaphore.granted)]
    return [semaphore.name, semaphore.slots, semaphore.unused, sorted(semaphore.free), waiters, granted]


def _size(item: Item) -> int:
    return len(item.content) + OVERHEAD


_FIRST_PLACEHOLDER = 1 << 62
"""Other session ids are log indexes, which stay below this value."""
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
            # Waiters count too: a release that was in flight may have served one on another member.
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
    for semaphore in _merge(restored, replaced):
        if semaphore.granted:
            delay = delays[semaphore.name]
            if delay not in placeholders:
                placeholders[delay] = next(ids)
                table.add(placeholders[delay], SessionState(delay, 0))
            result.append(semaphore.held_by(placeholders[delay]))
        elif semaphore.free:  # A queue with items has no waiters.
            result.append(semaphore)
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
    return list(merged.values())
