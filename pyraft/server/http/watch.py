"""Server-sent events: what changes in the store, for any number of watches at once.

One subscription wakes them all.  Each goes on from its own cursor, so that nothing waits in memory for a slow reader;
who is too far behind gets the whole state.

Ids of events: up to where a watch knows the store, and in which history.

An index alone is not enough.  A cluster that is set up anew, or goes on after it lost the end of its log, comes past
the same indexes again with other entries, and who resumed there would miss some for good.

Older servers and clients take decimal digits only, 19 at most.  An older server reads the whole id as an index that it
has not reached, and tells the whole state.

Whether this member hears of its cluster: one question for all who listen here.

A member that was removed, or is cut off, gets no news.  Who waits for some has to wait elsewhere.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from math import inf
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from ...errors import RaftError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...store import Changes, Entry, Store
from ..gateway.gateway import Gateway
from .messages import Receive, Refusal, Request, Send

MOST_WATCHES = 1024
_SIGN_SECONDS = 5.0
"""Between two signs of life on a quiet watch."""
_AGAIN_SECONDS = 0.5
"""Before who listens here is sent elsewhere, as we do not hear of the cluster."""
_PIECE_BYTES = 64 * 1024
_PAUSE_EACH = 0.0001
"""Seconds for each watch between two rounds: requests have to get a turn, too."""
_MOST_KEPT = 64
_PAUSE_EACH_KEY = 0.00002
_LONGEST_PAUSE = 2.0
"""Seconds between two copies of the whole state, by how many keys it has, while one is being told."""
_MOST_SHARED_BYTES = 32 * 1024 * 1024
"""Of a state whose events are kept while they are being told: to make them takes longer than to send them."""
_HEADERS = [
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),
]

_MOST_DIGITS = 19
_MARK = "0"
"""In front of a history; an index never begins with it, but for 0 itself."""
_INDEX_DIGITS = 12
_HISTORY_DIGITS = _MOST_DIGITS - _INDEX_DIGITS - len(_MARK)
_HISTORIES = 10**_HISTORY_DIGITS - 1

_SECONDS = 5.0
_COUNTS_SECONDS = 15.0
"""So long an answer says something of the present."""


def as_json(entry: Entry) -> dict[str, Any]:
    """A key for people and browsers: its value as text, or in base64 where it is none."""
    found: dict[str, Any] = {"key": entry.key, "revision": entry.revision}
    try:
        found["value"] = entry.value.decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        found["value_base64"] = b64encode(entry.value).decode()
    return found


class _Whole:
    """The whole state under a prefix, for as long as it is being told to somebody."""

    def __init__(self, store: Store, prefix: str, now: float) -> None:
        self._is_small = store.sizes().bytes <= _MOST_SHARED_BYTES
        self._made: dict[tuple[str, bool], tuple[list[bytes], Iterator[bytes]]] = {}
        self.epoch = store.epoch  # first: a state that is restored meanwhile makes this one an old one
        changes = store.changes(None, prefix)
        assert changes is not None  # as it is for those who know of no index
        self.changes = changes
        self.next_at = now + min(len(changes.puts) * _PAUSE_EACH_KEY, _LONGEST_PAUSE)

    def events(self, head: str, is_anew: bool) -> Iterator[bytes]:
        """As ``_events``; whoever comes first to one of them makes it for all, unless they are too large to keep."""
        if not self._is_small:
            yield from _events(self.changes, head, is_anew)
            return
        new = _to_its_end(_events(self.changes, head, is_anew))
        made, more = self._made.setdefault((head, is_anew), ([], new))
        for at in count():
            if at == len(made):
                made.append(next(more))
            if not made[at]:
                return
            yield made[at]


class Watches:
    """All watches of one event loop.

    Attributes:
        news: happens with the next change; another one from then on.  Take it before you look at the store.
        is_over: the server ends, and so do they.
    """

    def __init__(self, gateway: Gateway, store: Store) -> None:
        """Subscribe.  In a running loop."""
        self._gateway = gateway
        self._store = store
        self._loop = asyncio.get_running_loop()
        self._contact = Contact(gateway, self._loop.time)
        self.news = asyncio.Event()
        self._is_coming = False
        self.is_over = False
        self._count = 0
        self._not_before = 0.0
        self._confirmed_epoch = -1
        self._kept: dict[tuple[str, int, int], tuple[bytes, int]] = {}
        self._wholes: WeakValueDictionary[str, _Whole] = WeakValueDictionary()
        self._cancel = store.subscribe(self._ring)

    def close(self) -> None:
        """End them all.  In the loop."""
        self.is_over = True
        self._cancel()
        self.news.set()

    def _ring(self) -> None:
        """There may be news; on the thread that applies commands."""
        if self._is_coming:
            return
        self._is_coming = True
        try:
            self._loop.call_soon_threadsafe(self._wake_soon)
        except RuntimeError:  # the loop is closed
            self._cancel()

    def _wake_soon(self) -> None:
        wait = self._not_before - self._loop.time()
        if wait > 0:
            self._loop.call_later(wait, self._wake)
        else:
            self._wake()

    def _wake(self) -> None:
        self._is_coming = False  # first: what changes from here on rings again
        self._kept.clear()
        self._not_before = self._loop.time() + self._count * _PAUSE_EACH
        news, self.news = self.news, asyncio.Event()
        news.set()

    async def serve(self, request: Request, receive: Receive, send: Send) -> None:
        """Tell a client of changes until it goes."""
        follow = partial(self._follow, request.query.get("prefix", ""), _cursor_of(request))
        await self.stream(receive, send, follow)

    async def stream(self, receive: Receive, send: Send, follow: Callable[[Send], Awaitable[None]]) -> None:
        """Let ``follow`` send events until it ends, or the client goes.

        Raises:
            Refusal: there are too many.
        """
        if self._count >= MOST_WATCHES or self.is_over:
            raise Refusal(
                503, f"{MOST_WATCHES} watches are open here: ask another member", {"retry-after": "5"}
            )
        self._count += 1
        self._gateway.requests.watchers += 1
        gone = asyncio.ensure_future(_gone(receive))
        me = asyncio.current_task()
        assert me is not None
        is_following, cancelling = True, me.cancelling()

        def hang_up(_: object) -> None:
            if is_following:  # else it would hit whatever this task does next
                me.cancel()

        gone.add_done_callback(hang_up)
        try:
            await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
            await follow(send)
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        except asyncio.CancelledError:
            if not gone.done() or me.uncancel() > cancelling:  # not by us, or not by us alone
                raise
        finally:
            is_following = False
            self._count -= 1
            self._gateway.requests.watchers -= 1
            gone.cancel()

    async def _follow(self, prefix: str, after: Cursor | None, send: Send) -> None:
        cursor, history = (None, 0) if after is None else after
        epoch = self._store.epoch  # a state that is restored may have the index of the one before it
        is_anew = False
        while not self.is_over:
            news = self.news  # first: what happens after the look sets it
            # Nobody may take a state of the past for the present one.  And if we lack what the client knows, we are
            # behind; or the cluster was restored, and the cursor is of a time that never was.
            is_behind = cursor is None or cursor > self._store.index
            if is_behind and not await self._contact.has_all():
                await self._send_away(send)
                return
            if cursor is not None and self._never_was(cursor, history):
                cursor, is_anew = None, True
                continue
            history = 0  # from here on we see ourselves when a state is restored
            kept = self._kept.get((prefix, cursor, epoch)) if cursor is not None else None
            if kept is not None:
                event, cursor = kept
                await send({"type": "http.response.body", "body": event, "more_body": True})
                continue
            has_all = cursor is not None and epoch == self._store.epoch and self._store.reaches(cursor)
            whole = None if has_all else await self._whole(prefix)
            if whole is not None and not await self._confirm(whole.epoch):
                await self._send_away(send)
                return
            changes = self._store.changes(cursor, prefix) if whole is None else whole.changes
            if self._store.epoch != (epoch if whole is None else whole.epoch):
                continue  # replaced meanwhile: one of the two states may be a backup that is refused
            epoch = epoch if whole is None else whole.epoch
            if changes is None:
                if not await self.rest(news, send):
                    return
                continue
            before, cursor = cursor, changes.index
            self._gateway.requests.watches_restarted += changes.is_whole and (before is not None or is_anew)
            # An empty whole state is news: the client has to forget what it knows.
            if before is not None and not (changes.is_whole or changes.puts or changes.deletes):
                continue
            pieces = 0
            next_id = encode_cursor(Cursor(cursor, self._history_at(cursor)))
            head = f"id: {next_id}\nmembers: {self._gateway.members_index()}\n"
            for event in _events(changes, head, is_anew) if whole is None else whole.events(head, is_anew):
                pieces += 1
                await send({"type": "http.response.body", "body": event, "more_body": True})
            is_anew = False
            # Only a whole one: who got the last piece alone would miss the others for good.
            is_small = pieces == 1 and len(event) <= _PIECE_BYTES
            # And none that leads to where it begins, as the state of a backup may.
            if before not in (None, cursor) and is_small and len(self._kept) < _MOST_KEPT:
                self._kept[prefix, before, epoch] = event, cursor

    async def _whole(self, prefix: str) -> _Whole:
        """The state under ``prefix``, no older than this call.

        All who watch need it at once after a restart, and every copy has an entry for each key.  So there is one for
        as many as possible: who comes while an older one is being told waits a moment for the next.
        """
        epoch, index = self._store.epoch, self._store.index
        while True:
            latest, now = self._wholes.get(prefix), self._loop.time()
            if latest is not None and latest.epoch == self._store.epoch:
                if latest.changes.index >= index or latest.epoch != epoch:
                    return latest
                if now < latest.next_at:
                    await asyncio.sleep(latest.next_at - now)
                    continue
            latest = self._wholes[prefix] = _Whole(self._store, prefix, now)
            return latest

    async def _confirm(self, epoch: int) -> bool:
        """Wait until the state of ``epoch`` is committed or gone; False = nobody says which.

        Who was told of a backup that is then refused would resume from its index, and keep its keys.
        """
        if epoch != self._confirmed_epoch:
            if not await self._contact.has_all():
                return False
            self._confirmed_epoch = epoch
        return True

    def _never_was(self, index: int, history: int) -> bool:
        """Whether a cursor is of another cluster, or of what this one lost; once we hold all that was acknowledged."""
        return index > self._store.index or (history != 0 and history != self._history_at(index))

    def _history_at(self, index: int) -> int:
        return short_history(self._gateway.raft.history_at(index))

    async def rest(self, news: asyncio.Event, send: Send) -> bool:
        """Wait for ``news``, or give a sign of life after a while; False = none will come here, so end the stream."""
        try:
            async with asyncio.timeout(_SIGN_SECONDS):
                await news.wait()
        except TimeoutError:
            if self._contact.is_lost:
                await self._send_away(send)
                return False
            self._contact.look()  # for the next time: the news must not wait for it
            await send({"type": "http.response.body", "body": self._sign(), "more_body": True})
        return True

    def _sign(self) -> bytes:
        return b": still here\nmembers: %d\n\n" % self._gateway.members_index()

    async def _send_away(self, send: Send) -> None:
        """Before the stream ends: if no member hears of the others, clients must not run in circles."""
        self._contact.look()
        await send({"type": "http.response.body", "body": self._sign(), "more_body": True})
        await asyncio.sleep(_AGAIN_SECONDS)


async def _gone(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


def _cursor_of(request: Request) -> Cursor | None:
    text = request.header("last-event-id") or request.query.get("after")
    if not text:
        return None
    cursor = decode_cursor(text)
    if cursor is None:
        raise Refusal(400, f"{text!r:.80} is no id of an event")
    return cursor


def _to_its_end(events: Iterator[bytes]) -> Iterator[bytes]:
    """``events``, and an empty one: without it they broke off, and nobody may take them for all."""
    yield from events
    yield b""


def _events(changes: Changes, head: str, is_anew: bool) -> Iterator[bytes]:
    """``changes`` in pieces; only the last one has the ``head``, so that nobody resumes from half of it.

    Args:
        head: lines with the id, and what else is to be said.
        is_anew: what the client had heard is of a time that never was, as far as this cluster knows.
    """
    entries = iter(changes.puts.values())
    is_first = True
    entry = next(entries, None)
    while True:
        puts: list[dict[str, Any]] = []
        size = 0
        while entry is not None and (not puts or size < _PIECE_BYTES):
            puts.append(as_json(entry))
            size += len(entry.key) + len(entry.value) + 64
            entry = next(entries, None)
        is_last = entry is None
        data = {
            "index": changes.index,
            "whole": changes.is_whole and is_first,
            "puts": puts,
            "deletes": changes.deletes if is_last else [],
            "more": not is_last,
        }
        if is_anew:
            data["anew"] = True
        yield f"{head if is_last else ''}data: {json.dumps(data)}\n\n".encode()
        if is_last:
            return
        is_first = False


class Cursor(NamedTuple):
    """Where to go on.

    Attributes:
        after: the index of the store that a watch knows.
        history: a short number for what the log had been up to there; 0 = unknown.
    """

    after: int
    history: int = 0


def short_history(history: int) -> int:
    """What a cursor has of ``Raft.history_at``."""
    return history % _HISTORIES + 1 if history else 0


def encode_cursor(cursor: Cursor) -> str:
    """As it is sent."""
    index, history = cursor
    if not history or index >= 10**_INDEX_DIGITS:
        return str(index)
    return f"{_MARK}{history:0{_HISTORY_DIGITS}}{index:0{_INDEX_DIGITS}}"


def decode_cursor(text: str) -> Cursor | None:
    """What ``text`` says, also a mere index; None if it is no cursor."""
    if not (text.isascii() and text.isdecimal()) or len(text) > _MOST_DIGITS:
        return None
    if len(text) == _MOST_DIGITS and text.startswith(_MARK):
        return Cursor(int(text[-_INDEX_DIGITS:]), int(text[len(_MARK) : -_INDEX_DIGITS]))
    return Cursor(int(text))


class Contact:
    """Asks the leader now and then."""

    def __init__(self, gateway: Gateway, now: Callable[[], float]) -> None:
        self._gateway = gateway
        self._now = now
        self._lost_at = -inf
        self._question: RaftFuture[None] | None = None

    @property
    def is_lost(self) -> bool:
        """Whether nobody has answered the latest question."""
        return self._now() - self._lost_at < _COUNTS_SECONDS

    def look(self) -> None:
        """Ask, unless a question is under way.  Returns at once."""
        if self._question is not None and not self._question.done():
            return
        try:
            self._question = self._gateway.refresh(0.0, _SECONDS)
        except RaftError as error:  # our server has stopped
            self._note(error)
        else:
            self._question.add_done_callback(partial(self._take, self._question))

    def _take(self, question: RaftFuture[None], _: object) -> None:
        self._note(question.exception())

    async def has_all(self) -> bool:
        """Whether our state machine holds all that was acknowledged before this call."""
        try:
            await self._gateway.refresh(0.0, _SECONDS)
        except RaftError as error:
            return self._note(error)
        return self._note(None)

    def _note(self, error: BaseException | None) -> bool:
        """What came of a question.  A Go server that leads confirms nothing, and feeds us all the same."""
        is_heard = error is None or isinstance(error, UnsupportedProtocolError)
        self._lost_at = -inf if is_heard else self._now()
        return is_heard
