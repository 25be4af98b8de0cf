"""Loans: something that at most one session has at a time.  Locks, elections and queues are made of them.

A shelf has items, and a line of those who ask.  A lock's shelf has one item for each that may
have it, and they come back; a queue's items are gone when they are done.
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
"""Loans and places in lines, of all shelves together."""


class Item(NamedTuple):
    """What is lent.  The smallest place goes first, and none is there twice."""

    place: int
    content: bytes
    attempt: int
    """How often it was lent, this time or the next one included."""


class Asker(NamedTuple):
    """Who has a ticket."""

    session: int
    note: bytes


class Grant(NamedTuple):
    """An item that a session has."""

    shelf: str
    ticket: int
    """The index of the command that asked for it."""
    token: int
    """The index of the command that lent it: greater than that of all who had it before."""
    item: bytes
    attempt: int


class Holder(NamedTuple):
    """Who has a lock, in his own words."""

    note: bytes
    token: int


class SemaphoreInfo(NamedTuple):
    """A lock or queue for people who look at it.  Lists of persons may be cut off; numbers are whole."""

    shelf: str
    slots: int
    """How many may have the lock at a time; 0: it is a queue."""
    free: int
    """Items of a queue that nobody has, or how many more may have the lock."""
    lent: int
    waiting: int
    holders: list[Asker]
    line: list[Asker]


class _Lent(NamedTuple):
    asker: Asker
    item: Item
    token: int


class Captured(NamedTuple):
    """A shelf at some moment."""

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
    """Items, those who ask, and those who have."""

    def __init__(self, slots: int) -> None:
        self.slots = slots
        self.unused = 0  # the places of a lock from here on were never lent, and are not in the heap
        self.free: list[Item] = []  # a heap
        self.line: OrderedDict[int, Asker] = OrderedDict()
        self.lent: dict[int, _Lent] = {}

    def lend(self, index: int) -> None:
        """The first free item goes to the first in line, as often as there are both."""
        while self.line and (self.free or self.unused < self.slots):
            if self.free:
                item = heappop(self.free)
            else:
                item = Item(self.unused, b"", 1)
                self.unused += 1
            ticket, asker = self.line.popitem(last=False)
            self.lent[ticket] = _Lent(asker, item, index)

    def end(self, ticket: int, is_done: bool) -> int:
        """A good ticket is over: out of the line, or the item goes back to its place unless it is done.

        Returns how many bytes of items are gone.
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
        """What people want to know, with the first ``most`` holders and the first ``most`` in line."""
        free = self.slots - len(self.lent) if self.slots else len(self.free)
        holders = [one.asker for one in islice(self.lent.values(), most)]
        line = list(islice(self.line.values(), most))
        return SemaphoreInfo(name, self.slots, free, len(self.lent), len(self.line), holders, line)

    def is_idle(self) -> bool:
        """Nobody has or wants anything, and there is nothing that could be lost."""
        return not self.line and not self.lent and (self.slots > 0 or not self.free)


class Shelves:
    """All shelves by name.  Not for several threads at once.

    Attributes:
        bytes: what the items of queues take, about.
        tickets: how many are good, of those who have something and those who wait.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self.tickets = 0
        self._shelves: dict[str, Shelf] = {}
        self._of_session: dict[int, set[tuple[str, int]]] = {}

    def slots(self, name: str) -> int | None:
        """How many may have that lock, 0 for a queue; None if there is neither."""
        shelf = self._shelves.get(name)
        return shelf.slots if shelf else None

    def stock(self, name: str, content: bytes, index: int) -> None:
        """Put an item into a queue."""
        shelf = self._shelves.setdefault(name, Shelf(0))
        item = Item(index, content, 1)
        heappush(shelf.free, item)
        self.bytes += _size(item)
        shelf.lend(index)

    def take(self, name: str, slots: int, asker: Asker, index: int) -> None:
        """Stand in line; the index is the ticket."""
        shelf = self._shelves.get(name)
        if shelf is None:
            shelf = self._shelves[name] = Shelf(slots)
        shelf.line[index] = asker
        self._of_session.setdefault(asker.session, set()).add((name, index))
        self.tickets += 1
        shelf.lend(index)

    def end(self, name: str, ticket: int, session: int, index: int, is_done: bool) -> bool:
        """Give back, or be done; False if the session has no such ticket any more."""
        if (name, ticket) not in self._of_session.get(session, ()):
            return False
        self._end_ticket(name, ticket, session, is_done)
        self._settle(name, index)
        return True

    def end_session(self, session: int, index: int) -> bool:
        """All its tickets are over.  Only then does anybody else get what it had."""
        tickets = sorted(self._of_session.get(session, ()))
        for name, ticket in tickets:
            self._end_ticket(name, ticket, session, False)
        for name in dict.fromkeys(name for name, _ in tickets):
            self._settle(name, index)
        return bool(tickets)

    def loan(self, name: str, ticket: int) -> Grant | None:
        """What was lent for a ticket; None while it is in line."""
        shelf = self._shelves.get(name)
        lent = shelf.lent.get(ticket) if shelf else None
        return lent and Grant(name, ticket, lent.token, lent.item.content, lent.item.attempt)

    def loans_of(self, session: int) -> list[Grant]:
        """What a session has, in order."""
        found = (self.loan(name, ticket) for name, ticket in sorted(self._of_session.get(session, ())))
        return [loan for loan in found if loan]

    def holders(self, name: str) -> list[Holder]:
        """Who has something of that shelf, the first one first."""
        shelf = self._shelves.get(name)
        lent = sorted(shelf.lent.values(), key=lambda one: (one.token, one.item.place)) if shelf else ()
        return [Holder(one.asker.note, one.token) for one in lent]

    def waiting(self, name: str) -> int:
        """How many stand in line."""
        shelf = self._shelves.get(name)
        return len(shelf.line) if shelf else 0

    def all(self) -> list[tuple[str, Shelf]]:
        """Every shelf, as a list that stays as it is."""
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

    # snapshots

    def captured(self) -> list[Captured]:
        """The state as it is now, in values that nobody changes."""
        return [
            Captured(
                name, shelf.slots, shelf.unused, [*shelf.free], [*shelf.line.items()], [*shelf.lent.items()]
            )
            for name, shelf in self._shelves.items()
        ]

    def restore_shelf(self, fields: Any) -> None:
        """Take in what ``stored`` made of a shelf."""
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
    """As ``restore_shelf`` takes it: the same list for the same state, however it came about."""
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
        elif shelf.free:  # a queue with items has no waiters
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
