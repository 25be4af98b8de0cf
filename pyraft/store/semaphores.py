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
from .session_table import Session, SessionTable

MOST_TICKETS = 100_000
"""The maximum number of grants and waiting requests across all semaphores."""


class Item(NamedTuple):
    """A permit or a queue item. Its position is unique within the semaphore, and the lowest is granted first."""

    place: int
    content: bytes
    attempt: int
    """How many times the item has been granted, including the current or next grant."""


class Asker(NamedTuple):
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
    holders: list[Asker]
    line: list[Asker]


class _Lent(NamedTuple):
    asker: Asker
    item: Item
    token: int


class Captured(NamedTuple):
    """A point-in-time copy of a semaphore."""

    name: str
    slots: int
    unused: int
    free: list[Item]
    line: list[tuple[int, Asker]]
    lent: list[tuple[int, _Lent]]

    def sessions(self) -> Iterator[int]:
        """Yield the session of every holder and every waiter."""
        yield from (one.asker.session for _, one in self.lent)
        yield from (asker.session for _, asker in self.line)

    def with_grants_of(self, other: Captured) -> Captured:
        """Return this queue with those of its free items granted that ``other`` has granted."""
        grants = {(one.item.place, one.item.content): one for _, one in other.lent}
        free, lent = [], [*self.lent]
        for item in self.free:
            grant = grants.get((item.place, item.content))
            if grant is None:
                free.append(item)
            else:
                lent.append((0, grant))
        return self._replace(free=free, lent=lent)

    def held_by(self, session: int) -> Captured:
        """Return this state without waiters, and with every grant moved to ``session``."""
        # Negative tickets cannot collide with later ones, which are log indexes.
        lent = [
            (-1 - one.item.place, one._replace(asker=Asker(session, one.asker.note))) for _, one in self.lent
        ]
        return self._replace(line=[], lent=lent)


class Shelf:
    """A lock or queue, with its available items, waiters and grants."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.unused = 0  # Permits from this position on have never been granted, and are not in the heap.
        self.free: list[Item] = []  # A heap.
        self.line: OrderedDict[int, Asker] = OrderedDict()
        self.lent: dict[int, _Lent] = {}

    def lend(self, index: int) -> None:
        """Grant available items to waiters in order, with ``index`` as the fencing token, until either runs
        out.
        """
        while self.line and (self.free or self.unused < self.slots):
            if self.free:
                item = heappop(self.free)
            else:
                item = Item(self.unused, b"", 1)
                self.unused += 1
            ticket, asker = self.line.popitem(last=False)
            self.lent[ticket] = _Lent(asker, item, index)

    def end(self, ticket: int, is_done: bool) -> int:
        """End a valid ticket, and return the number of bytes freed.

        A waiter leaves the wait queue. A granted item returns to its original position, unless it is a queue
        item that was acknowledged.
        """
        lent = self.lent.pop(ticket, None)
        if lent is None:
            del self.line[ticket]
        elif is_done and not self.slots:
            return _size(lent.item)
        else:
            heappush(self.free, lent.item._replace(attempt=lent.item.attempt + 1))
        return 0

    def look(self, name: str, most: int) -> SemaphoreInfo:
        """Return a summary that lists a limited number of holders and waiters."""
        free = self.slots - len(self.lent) if self.slots else len(self.free)
        holders = [one.asker for one in islice(self.lent.values(), most)]
        line = list(islice(self.line.values(), most))
        return SemaphoreInfo(name, self.slots, free, len(self.lent), len(self.line), holders, line)

    def is_idle(self) -> bool:
        """Return whether the semaphore has no holders, waiters or queue items, and can therefore be deleted."""
        return not self.line and not self.lent and (self.slots > 0 or not self.free)


class Shelves:
    """All semaphores, by name. Not thread-safe.

    Attributes:
        bytes: The approximate size of all queue items.
        tickets: The number of grants plus the number of waiting requests.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self.tickets = 0
        self._shelves: dict[str, Shelf] = {}
        self._of_session: dict[int, set[tuple[str, int]]] = {}

    def slots(self, name: str) -> int | None:
        """Return the number of slots of a lock, 0 for a queue, or None if the name is not in use."""
        shelf = self._shelves.get(name)
        return shelf.slots if shelf else None

    def stock(self, name: str, content: bytes, index: int) -> None:
        """Append an item to a queue, and grant it if a request is waiting."""
        shelf = self._shelves.setdefault(name, Shelf(0))
        item = Item(index, content, 1)
        heappush(shelf.free, item)
        self.bytes += _size(item)
        shelf.lend(index)

    def take(self, name: str, slots: int, asker: Asker, index: int) -> None:
        """Add a request to the wait queue, and grant it if an item is available. ``index`` becomes its
        ticket.
        """
        shelf = self._shelves.get(name)
        if shelf is None:
            shelf = self._shelves[name] = Shelf(slots)
        shelf.line[index] = asker
        self._of_session.setdefault(asker.session, set()).add((name, index))
        self.tickets += 1
        shelf.lend(index)

    def end(self, name: str, ticket: int, session: int, index: int, is_done: bool) -> bool:
        """Release or acknowledge a ticket. Return False if the session no longer has it."""
        if (name, ticket) not in self._of_session.get(session, ()):
            return False
        self._end_ticket(name, ticket, session, is_done)
        self._settle(name, index)
        return True

    def end_session(self, session: int, index: int) -> bool:
        """End all tickets of a session, and return whether it had any.

        Items are granted again only after all tickets have ended, so that none goes back to the same session.
        """
        tickets = sorted(self._of_session.get(session, ()))
        for name, ticket in tickets:
            self._end_ticket(name, ticket, session, False)
        for name in dict.fromkeys(name for name, _ in tickets):
            self._settle(name, index)
        return bool(tickets)

    def loan(self, name: str, ticket: int) -> Grant | None:
        """Return the grant for a ticket, or None if the ticket is waiting or unknown."""
        shelf = self._shelves.get(name)
        lent = shelf.lent.get(ticket) if shelf else None
        return lent and Grant(name, ticket, lent.token, lent.item.content, lent.item.attempt)

    def loans_of(self, session: int) -> list[Grant]:
        """Return the grants of a session, sorted by name and ticket."""
        found = (self.loan(name, ticket) for name, ticket in sorted(self._of_session.get(session, ())))
        return [loan for loan in found if loan]

    def holders(self, name: str) -> list[Holder]:
        """Return the holders of a semaphore, oldest grant first."""
        shelf = self._shelves.get(name)
        lent = sorted(shelf.lent.values(), key=lambda one: (one.token, one.item.place)) if shelf else ()
        return [Holder(one.asker.note, one.token) for one in lent]

    def waiting(self, name: str) -> int:
        """Return the number of waiting requests."""
        shelf = self._shelves.get(name)
        return len(shelf.line) if shelf else 0

    def all(self) -> list[tuple[str, Shelf]]:
        """Return a new list of all semaphores with their names."""
        return list(self._shelves.items())

    def _end_ticket(self, name: str, ticket: int, session: int, is_done: bool) -> None:
        self.bytes -= self._shelves[name].end(ticket, is_done)
        tickets = self._of_session[session]
        tickets.remove((name, ticket))
        if not tickets:
            del self._of_session[session]
        self.tickets -= 1

    def _settle(self, name: str, index: int) -> None:
        shelf = self._shelves[name]
        shelf.lend(index)
        if shelf.is_idle():
            del self._shelves[name]

    # Snapshots

    def captured(self) -> list[Captured]:
        """Return a point-in-time copy of all semaphores."""
        return [
            Captured(
                name, shelf.slots, shelf.unused, [*shelf.free], [*shelf.line.items()], [*shelf.lent.items()]
            )
            for name, shelf in self._shelves.items()
        ]

    def restore_shelf(self, fields: Any) -> None:
        """Add a semaphore from its snapshot representation."""
        name, slots, unused, free, line, lent = fields
        shelf = self._shelves[name] = Shelf(slots)
        shelf.unused = unused
        shelf.free = [Item(*item) for item in free]
        heapify(shelf.free)
        shelf.line.update((ticket, Asker(session, note)) for ticket, session, note in line)
        for ticket, session, note, token, *item in lent:
            shelf.lent[ticket] = _Lent(Asker(session, note), Item(*item), token)
        for ticket, asker in [*shelf.line.items(), *((one, of.asker) for one, of in shelf.lent.items())]:
            self._of_session.setdefault(asker.session, set()).add((name, ticket))
            self.tickets += 1
        if not slots:
            self.bytes += sum(map(_size, [*shelf.free, *(one.item for one in shelf.lent.values())]))


def stored(shelf: Captured) -> list[Any]:
    """Return the snapshot representation of a semaphore. Equal states give equal lists, whatever their
    history.
    """
    line = [[ticket, *asker] for ticket, asker in shelf.line]
    lent = [[ticket, *one.asker, one.token, *one.item] for ticket, one in sorted(shelf.lent)]
    return [shelf.name, shelf.slots, shelf.unused, sorted(shelf.free), line, lent]


def _size(item: Item) -> int:
    return len(item.content) + OVERHEAD


_FIRST_PLACEHOLDER = 1 << 62
"""Other session ids are log indexes, which stay below this value."""
_IDS_PER_RESTORE = 1 << 20


def delay_grants(
    restored: list[Captured],
    table: SessionTable,
    replaced: list[Captured],
    replaced_ttls: Mapping[int, float],
    index: int,
) -> list[Captured]:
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
    for shelves, ttls in (restored, restored_ttls), (replaced, replaced_ttls):
        for shelf in shelves:
            # Waiters count too: a release that was in flight may have served one on another member.
            longest = max((ttls.get(id, 0.0) for id in shelf.sessions()), default=0.0) if shelf.lent else 0.0
            delays[shelf.name] = max(delays.get(shelf.name, 0.0), longest)

    # Each restore uses its own ids, so that a delayed expiry of an earlier placeholder cannot end a new one.
    first = _FIRST_PLACEHOLDER + index * _IDS_PER_RESTORE % _FIRST_PLACEHOLDER
    ids = (id for id in count(first) if id not in table.open)
    placeholders: dict[float, int] = {}
    result = []
    for shelf in _merge(restored, replaced):
        if shelf.lent:
            delay = delays[shelf.name]
            if delay not in placeholders:
                placeholders[delay] = next(ids)
                table.add(placeholders[delay], Session(delay, 0))
            result.append(shelf.held_by(placeholders[delay]))
        elif shelf.free:  # A queue with items has no waiters.
            result.append(shelf)
    return result


def _merge(restored: list[Captured], replaced: list[Captured]) -> list[Captured]:
    """Add the grants of the replaced state to the backup. Queue items always come from the backup."""
    merged = {shelf.name: shelf for shelf in restored}
    for shelf in replaced:
        in_backup = merged.get(shelf.name)
        if in_backup is None or in_backup.slots or not (in_backup.free or in_backup.lent):
            if shelf.slots:
                merged[shelf.name] = shelf
        elif not shelf.slots:
            merged[shelf.name] = in_backup.with_grants_of(shelf)
    return list(merged.values())
