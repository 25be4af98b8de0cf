"""Changes of the store as they happen, for ``for`` and ``async for``."""

from __future__ import annotations

from abc import abstractmethod
from base64 import b64decode
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from ...errors import ConfigError, RaftError
from ...store.changes import Changes, Entry
from ..futures import Promise
from ..http.events import Follower

if TYPE_CHECKING:
    from ...runtime import Runtime
    from ..http.endpoints import Servers
    from ..http.transport import Wire


class Watch:
    """The whole state first, then what changed since, each key once as it is by then.

    Nothing is lost in between, whichever servers fail.  Who is slow gets the changes of the meantime together.
    ``close`` ends it, and so does the end of the client.
    """

    def __init__(self, client: object, feed: Feed) -> None:
        self._client = client  # which goes on as long as this one
        self._feed = feed
        feed.start()

    @property
    def cursor(self) -> str | None:
        """Pass it as ``after`` to go on behind the changes that were taken last, in another program, too."""
        return self._feed.cursor

    def close(self) -> None:
        """Listen no more."""
        self._feed.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Changes:
        changes = self._feed.next().result()
        if changes is None:
            raise StopIteration
        return self._feed.taken(changes)

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Changes:
        changes = await self._feed.next()
        if changes is None:
            raise StopAsyncIteration
        return self._feed.taken(changes)

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._feed.stop()


class Listener(Follower):
    """Listens to the changes below a prefix."""

    def __init__(
        self, runtime: Runtime, wire: Wire, servers: Servers, prefix: str, after: str | None = None
    ) -> None:
        super().__init__(runtime, wire, servers, "pyraft-client-watch")
        self._target = f"/v1/watch?prefix={quote(prefix, safe='')}"
        self._heard = after
        self._pieces: list[dict[str, Any]] = []

    @abstractmethod
    def changed(self, changes: Changes) -> None:
        """That is what happened since the last call; on our thread."""

    def forget(self) -> None:
        """What servers told before never happened, as far as they know; the whole state comes next."""

    @abstractmethod
    def end(self, error: RaftError | None) -> None:
        """Nothing more comes."""

    def close(self) -> None:
        """Listen no more, and say so."""
        self.stop()
        if not self._runtime.is_forked():  # whose locks may be taken for ever
            self.end(None)

    def question(self) -> tuple[str, Mapping[str, str]]:
        self._pieces = []  # of a state that was not told to its end
        return self._target, {} if self._heard is None else {"last-event-id": self._heard}

    def take(self, id: str, data: dict[str, Any]) -> None:
        self._pieces.append(data)
        if not data["more"]:
            changes = _changes_of(self._pieces)
            self._pieces = []
            self._heard = id or str(changes.index)
            if data.get("anew"):  # older servers do not say it
                self.forget()
            self.changed(changes)

    def fail(self, error: RaftError) -> bool:
        self.end(error)
        return False


class Feed(Listener):
    """Listens for one ``Watch``.  What was not taken yet is put together, so that it never grows."""

    def __init__(
        self,
        runtime: Runtime,
        wire: Wire,
        servers: Servers,
        prefix: str,
        after: str | None,
        new_promise: Callable[[], Promise[Changes | None]],
    ) -> None:
        super().__init__(runtime, wire, servers, prefix, after)
        self.cursor = after
        self._lock = runtime.lock()
        self._new_promise = new_promise
        self._pending: Changes | None = None
        self._cursor_of_pending = self._cursor_of_next = after
        self._next: Promise[Changes | None] | None = None
        self._is_ended = False
        self._error: RaftError | None = None

    def next(self) -> Promise[Changes | None]:
        """What comes next; None at the end.  The same again until it was ``taken``: a wait may be given up."""
        with self._lock:
            promise = self._next
            if promise is None:
                promise = self._next = self._new_promise()
                if self._pending is not None:
                    changes, self._pending = self._pending, None
                    self._cursor_of_next = self._cursor_of_pending
                    promise.finish(changes)
                elif self._is_ended:
                    promise.finish(None, self._error)
            return promise

    def taken(self, changes: Changes) -> Changes:
        """The program has them."""
        with self._lock:
            self._next = None
            self.cursor = self._cursor_of_next
        return changes

    def end(self, error: RaftError | None) -> None:
        """Nothing more comes."""
        with self._lock:
            if not self._is_ended:
                self._is_ended, self._error = True, error
            promise = self._next
        if promise is not None:  # if it has changes that were not taken yet, the next one has the error
            promise.finish(None, error)

    def changed(self, changes: Changes) -> None:
        with self._lock:
            if self._next is not None and not self._next.done():
                promise, self._cursor_of_next = self._next, self._heard
            else:
                self._cursor_of_pending = self._heard
                self._pending = changes if self._pending is None else together(self._pending, changes)
                return
        promise.finish(changes)


def together(first: Changes, then: Changes) -> Changes:
    """One that does what both do, one after the other."""
    if then.is_whole:
        return then
    gone = {*then.deletes}
    puts = {key: entry for key, entry in first.puts.items() if key not in gone} | then.puts
    if first.is_whole:
        return Changes(then.index, puts, [], True)
    deletes = [key for key in first.deletes if key not in then.puts and key not in gone]
    return Changes(then.index, puts, deletes + then.deletes, False)


def checked_cursor(after: Any) -> str | None:
    """``after`` as a watch has it.

    Raises:
        ConfigError: it is no cursor.
    """
    if after is None or (
        isinstance(after, str) and after.isascii() and after.isdecimal() and len(after) < 20
    ):
        return after
    raise ConfigError(
        f"after={after!r:.80} is no cursor: use the cursor of a watch, or None for the whole state"
    )


def _changes_of(pieces: list[dict[str, Any]]) -> Changes:
    puts = {}
    for piece in pieces:
        for entry in piece["puts"]:
            value = entry["value"].encode() if "value" in entry else b64decode(entry["value_base64"])
            puts[entry["key"]] = Entry(entry["key"], value, entry["revision"])
    last = pieces[-1]
    return Changes(last["index"], puts, last["deletes"], pieces[0]["whole"])
