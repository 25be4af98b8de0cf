"""A state machine that is ready to use: bytes under keys, and things that are lent."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from heapq import nlargest
from itertools import islice
from threading import Lock
from typing import Any, BinaryIO

from ..errors import CommandTooLargeError, ConfigError, ConflictError, StateFullError
from ..fsm import BatchingFSM
from ..log import Log
from . import store_snapshot
from .changes import OVERHEAD, Changes, Entry, Page, Recent, Sizes
from .codec import pack_answer, pack_refusal, refusal
from .commands import LARGEST_NUMBER, decode
from .extensions import session_of
from .semaphores import MOST_TICKETS, Asker, Captured, Grant, Holder, SemaphoreInfo, Shelves, stored
from .session_table import MOST_ANSWER_BYTES
from .table import Read, Table

_log = logging.getLogger(__name__)

MOST_BYTES = 1 << 30
"""What the state may take at first.  All servers must agree on it, so only the log may change it."""
_ROOM_IN_ANSWER = 100
"""More bytes than an answer has beside its item."""
_FEW_KEYS = 1000
"""They fit into an answer, however long they are."""


class Store(BatchingFSM):
    """Keys with bytes, revisions, expectations, and loans.  Its commands are made by ``pyraft.store.commands``.

    The revision of a key is the log index of the command that wrote it last.  Everything is in
    memory: it is for coordination and settings, 100,000 keys and more.

    Every method that reads may be called on any thread, and what it returns is of one index.

    It has as many methods as there are questions and commands; what they work on is in files of its own.
    """

    def __init__(self, *, recent_bytes: int = 64 << 20) -> None:
        """Make an empty one.

        Args:
            recent_bytes: how much of the latest changes is kept for those who follow them with
                ``changes``.  Servers may differ in it.
        """
        if type(recent_bytes) is not int or recent_bytes < 0:
            raise ConfigError(f"recent_bytes={recent_bytes!r} is not a number of bytes: use 0 or more")
        self._recent_bytes = recent_bytes
        self._lock = Lock()  # commands against readers
        self._watchers: dict[object, Callable[[], Any]] = {}  # any thread: each use is one operation
        self._most_bytes = MOST_BYTES
        self._index = 0
        self._replaced_index = 0  # as it was before the latest restore
        self._epoch = 0
        self._table = Table({})
        self._shelves = Shelves()
        self._recent = Recent(recent_bytes)

    # ── the state machine ──

    def apply_batch(self, logs: Sequence[Log]) -> list[Any]:
        """Apply commands; an answer that is an exception says what speaks against one."""
        answers = []
        if logs:
            self._recent.begin(logs[0].index)
        for log in logs:
            with self._lock:  # not for the whole batch, which readers would wait for
                answers.append(self._answer(log))
        self._tell_watchers()
        return answers

    def session_ended(self, session: int, log: Log) -> None:
        """Delete what is bound to a session, and lend to others what it had."""
        with self._lock:
            self._recent.begin(log.index)
            self._index = log.index
            for key in self._table.bound_to(session):
                self._delete(key, log.index)
            self._shelves.end_session(session, log.index)
        self._tell_watchers()

    def set_limit(self, name: str, value: int) -> bool:
        """``store_bytes``: what the state may take.  False for other names."""
        if name != "store_bytes":
            return False
        self._most_bytes = value
        return True

    def snapshot(self) -> store_snapshot.StoreSnapshot:
        """The state as it is; commands wait for a copy of the dictionary only."""
        with self._lock:
            header = store_snapshot.Header(self._index, self._most_bytes)
            return store_snapshot.StoreSnapshot(header, dict(self._table.cells), self._shelves.captured())

    def restore(self, source: BinaryIO) -> None:
        """Replace everything; whoever follows changes gets the whole state next."""
        header, cells, shelves = store_snapshot.read(source)
        table = Table(cells)
        with self._lock:
            self._replaced_index = self._index
            self._index, self._most_bytes = header
            self._epoch += 1
            self._table, self._shelves = table, shelves
            self._recent = Recent(self._recent_bytes, start=self._index)
        self._tell_watchers()

    def _capture_shelves(self) -> list[Captured]:
        """Return a copy of all locks and queues, for ``Sessions.restore_backup``."""
        with self._lock:
            return self._shelves.captured()

    def _replace_shelves(self, captured: list[Captured]) -> None:
        """Replace all locks and queues, for ``Sessions.restore_backup``."""
        shelves = Shelves()
        for shelf in captured:
            shelves.restore_shelf(stored(shelf))
        with self._lock:
            self._shelves = shelves

    # ── reading ──

    @property
    def index(self) -> int:
        """The log index of the latest command that it was given."""
        return self._index

    @property
    def epoch(self) -> int:
        """Another number once a state was restored: then an index may come again, with other keys."""
        return self._epoch

    def get(self, key: str) -> Entry | None:
        """A key, or None if there is no such key."""
        with self._lock:  # else who reads two keys could see half a command
            cell = self._table.cells.get(key)
        return Entry(key, cell[0], cell[1]) if cell else None

    def page(self, prefix: str = "", after: str = "", limit: int = 1000, most_bytes: int = 4 << 20) -> Page:
        """The first keys that begin with ``prefix`` and come behind ``after``, in order.

        Args:
            limit: the most keys.
            most_bytes: it ends before it is larger, but has one key at least.
        """
        with self._lock:
            return self._table.page(prefix, after, self._index, Read(limit, most_bytes))

    def reaches(self, after: int) -> bool:
        """Whether ``changes`` tells what happened since that cursor, and not the whole state."""
        with self._lock:
            return self._has_nothing_since(after) or self._recent.reaches(after)

    def changes(self, after: int | None, prefix: str = "", most_bytes: int = 1 << 20) -> Changes | None:
        """What happened to keys under ``prefix`` since a cursor; None if nothing did to any key.

        Args:
            after: ``Changes.index`` of the last answer, of this server's or another one's; None = the
                whole state.
            most_bytes: it ends with the first command that makes it larger.  The whole state comes at
                once, but nothing of it is copied.
        """
        with self._lock:
            if after is not None and self._has_nothing_since(after):
                return None
            if after is None or not self._recent.reaches(after):
                index, cells = self._index, list(self._table.all(prefix))
                is_full = True
            else:
                index, recent = self._recent.after(after, self._index, most_bytes)
                is_full = False
        if is_full:
            return Changes(index, {key: Entry(key, cell[0], cell[1]) for key, cell in cells}, [], True)
        latest = {key: (at, value) for at, (key, value) in recent if key.startswith(prefix)}
        puts = {key: Entry(key, value, at) for key, (at, value) in latest.items() if value is not None}
        return Changes(index, puts, [key for key in latest if key not in puts], False)

    def subscribe(self, callback: Callable[[], Any]) -> Callable[[], None]:
        """Call ``callback`` whenever there may be news, until the function that is returned is called.

        It is called on the thread that applies commands, which waits for it: it should only wake
        somebody, as ``lambda: loop.call_soon_threadsafe(event.set)`` does.
        """
        key = object()
        self._watchers[key] = callback
        return partial(self._unsubscribe, key)

    def grants(self, session: int) -> list[Grant]:
        """What a session has, in the order of shelves and tickets."""
        with self._lock:
            return self._shelves.loans_of(session)

    def holders(self, shelf: str) -> list[Holder]:
        """Who has the lock, or items of the queue, of that name."""
        with self._lock:
            return self._shelves.holders(shelf)

    def waiting(self, shelf: str) -> int:
        """How many stand in line for it."""
        with self._lock:
            return self._shelves.waiting(shelf)

    def busiest(self, limit: int = 50, most_people: int = 10) -> list[SemaphoreInfo]:
        """The locks and queues for which most wait, for people who look: with the first of those who have and wait."""
        with self._lock:
            shelves = self._shelves.all()
        # Without the lock, as there may be very many: it is only about which ones to show.
        chosen = nlargest(limit, shelves, key=lambda one: (len(one[1].line), len(one[1].lent)))
        with self._lock:
            found = [shelf.look(name, most_people) for name, shelf in chosen if not shelf.is_idle()]
        return sorted(found, key=lambda one: (-one.waiting, one.shelf))

    def sizes(self) -> Sizes:
        """How much there is of everything."""
        with self._lock:
            table, shelves = self._table, self._shelves
            return Sizes(len(table.cells), table.bytes + shelves.bytes, shelves.tickets)

    def granted(self) -> int:
        """How many locks and items clients have now; the other tickets of ``sizes`` wait."""
        with self._lock:
            return sum(len(shelf.lent) for _, shelf in self._shelves.all())

    loans = grants
    """Alias of ``grants``."""
    lent = granted
    """Alias of ``granted``."""

    def _has_nothing_since(self, cursor: int) -> bool:
        """Whether it is of now, or of a member that is further; not of our time before an older state came back."""
        return cursor >= self._index and not self._index < cursor <= self._replaced_index

    # ── commands ──

    def _answer(self, log: Log) -> Any:
        self._index = log.index
        try:
            command = decode(log.data)
        except (ConfigError, CommandTooLargeError):
            return refusal("BadCommand")
        return _VERBS[command[1]](self, log, *command[2:])

    def _write(
        self, log: Log, puts: dict[str, bytes], deletes: list[str], expect: dict[str, int], bound: bool
    ) -> Any:
        table = self._table
        session = session_of(log) if bound else 0
        if bound and not session:
            return refusal("NeedsSession")
        if expect:
            found = {
                key: table.revision(key) for key, wanted in expect.items() if table.revision(key) != wanted
            }
            if found:
                return _conflict(found)
        if puts and self._is_full(table.growth(puts, deletes)):
            return StateFullError()
        for key, value in puts.items():
            self._put(key, value, log.index, session)
        deleted = [key for key in deletes if self._delete(key, log.index)]
        return log.index if puts or deleted or not deletes else 0

    def _add(self, log: Log, key: str, amount: int) -> Any:
        cell = self._table.cells.get(key)
        old, session = (_number(cell[0]), cell[2]) if cell else (0, 0)
        if old is None or abs(old + amount) > LARGEST_NUMBER:
            return refusal("NotANumber")
        value = b"%d" % (old + amount)
        if self._is_full(self._table.growth({key: value}, [])):
            return StateFullError()
        self._put(key, value, log.index, session)
        return old + amount

    def _stock(self, log: Log, shelf: str, item: bytes) -> Any:
        if self._shelves.slots(shelf):
            return refusal("WrongShelf", self._shelves.slots(shelf))
        if self._is_full(len(item) + OVERHEAD):
            return StateFullError()
        self._shelves.stock(shelf, item, log.index)
        return log.index

    def _take(self, log: Log, shelf: str, slots: int, note: bytes) -> Any:
        session = session_of(log)
        if not session:
            return refusal("NeedsSession")
        there = self._shelves.slots(shelf)
        if there is not None and there != slots:
            return refusal("WrongShelf", there)
        if self._shelves.tickets >= MOST_TICKETS:
            return StateFullError("tickets")
        self._shelves.take(shelf, slots, Asker(session, note), log.index)
        loan = self._shelves.loan(shelf, log.index)
        if loan is None:
            return [log.index, 0, b"", 0]
        answer = [log.index, loan.token, loan.item, loan.attempt]
        # As if others were first: a session would keep no such answer, and nobody would know what he has.
        return [log.index, 0, b"", loan.attempt] if _is_too_large(answer, loan.item) else answer

    def _end(self, log: Log, shelf: str, ticket: int, is_done: bool) -> bool:
        return self._shelves.end(shelf, ticket, session_of(log), log.index, is_done)

    def _back(self, log: Log, shelf: str, ticket: int) -> bool:
        return self._end(log, shelf, ticket, False)

    def _done(self, log: Log, shelf: str, ticket: int) -> bool:
        return self._end(log, shelf, ticket, True)

    def _put(self, key: str, value: bytes, index: int, session: int) -> None:
        self._table.put(key, value, index, session)
        self._recent.add(index, (key, value))

    def _delete(self, key: str, index: int) -> bool:
        if not self._table.delete(key):
            return False
        self._recent.add(index, (key, None))
        return True

    def _is_full(self, growth: int) -> bool:
        return growth > 0 and self._table.bytes + self._shelves.bytes + growth > self._most_bytes

    # ── watchers ──

    def _unsubscribe(self, key: object) -> None:
        self._watchers.pop(key, None)

    def _tell_watchers(self) -> None:
        for callback in list(self._watchers.values()):
            try:
                callback()
            except Exception:
                _log.exception("a subscriber of the Store failed, and the Store goes on")


_VERBS: dict[str, Callable[..., Any]] = {
    "write": Store._write,
    "add": Store._add,
    "stock": Store._stock,
    "take": Store._take,
    "back": Store._back,
    "done": Store._done,
}


def _conflict(found: dict[str, int]) -> ConflictError:
    """What speaks against a command; of very many long keys only the first, or no session could keep the answer."""
    error = ConflictError(found)
    if len(found) > _FEW_KEYS and len(pack_refusal(error)) > MOST_ANSWER_BYTES:
        return ConflictError(dict(islice(found.items(), _FEW_KEYS)))
    return error


def _is_too_large(answer: list[Any], item: bytes) -> bool:
    """Whether no session keeps ``answer``, which has ``item`` in it."""
    most = MOST_ANSWER_BYTES
    return len(item) > most - _ROOM_IN_ANSWER and len(pack_answer(answer)) > most


def _number(text: bytes) -> int | None:
    """The number that was written as ``text`` says; None if it is none of 64 bits."""
    if len(text) > 20 or not text.removeprefix(b"-").isdigit():
        return None
    return int(text)
