"""Watches: streams of changes to the key-value store."""

from abc import abstractmethod
from base64 import b64decode
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from ...errors import ConfigError, ForkedProcessError, RaftError
from ...store.changes import Changes, Entry
from ..futures import ClientFuture
from ..http.events import EventStream
lazy from ..context import ClientContext


class Watch:
    """An iterator over changes to keys, for use with ``for`` or ``async for``.

    The first batch is a full snapshot, unless the watch resumes from a cursor. A watch survives the failure,
    partition or removal of a server. If the consumer falls behind, updates are coalesced: it receives one
    batch with the latest value of each changed key. Iteration ends when the watch or its client is closed.

    If no server serves the watch for the client's ``timeout``, the watch logs a warning and keeps retrying.
    """

    def __init__(self, client: object, feed: WatchStream) -> None:
        self._client = client  # Keeps the client from being garbage collected.
        self._stream = feed
        feed.start()

    @property
    def cursor(self) -> str | None:
        """The position after the last delivered batch.

        Pass it to ``Client.watch`` as ``after`` to resume, even in another process.
        """
        return self._stream.cursor

    def close(self) -> None:
        """Stop watching and end the iteration."""
        self._stream.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Changes:
        changes = self._stream.next().result()
        if changes is None:
            raise StopIteration
        return self._stream.mark_delivered(changes)

    def __aiter__(self) -> Watch:
        return self

    async def __anext__(self) -> Changes:
        changes = await self._stream.next()
        if changes is None:
            raise StopAsyncIteration
        return self._stream.mark_delivered(changes)

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __del__(self) -> None:
        self._stream.stop()


class ChangeStream(EventStream):
    """An event stream of the changes to the keys under a prefix."""

    def __init__(self, context: ClientContext, prefix: str, after: str | None, timeout: float) -> None:
        runtime, transport, endpoints = context.runtime, context.new_transport(), context.endpoints
        description = f"the watch of prefix {prefix!r:.200}"
        super().__init__(
            runtime, transport, endpoints, "pyraft-client-watch", description=description, warn_after=timeout
        )
        self._target = f"/v1/watch?prefix={quote(prefix, safe='')}"
        self._last_event_id = after
        self._pieces: list[dict[str, Any]] = []  # A large batch arrives as several events.

    @abstractmethod
    def on_changes(self, changes: Changes) -> None:
        """Handle the changes since the previous call. Runs on the stream's thread."""

    def on_reset(self) -> None:
        """Handle a reset: the cluster does not know the history reported so far, and a full snapshot follows."""

    @abstractmethod
    def on_end(self, error: RaftError | None) -> None:
        """Handle the end of the stream."""

    def close(self) -> None:
        self.stop()
        if not self._runtime.is_forked():  # In a forked child, an inherited lock may never be released.
            self.on_end(None)

    def next_request(self) -> tuple[str, Mapping[str, str]]:
        self._pieces = []  # Discard the pieces of a batch that was cut off.
        return self._target, {} if self._last_event_id is None else {"last-event-id": self._last_event_id}

    def on_event(self, id: str, data: dict[str, Any]) -> None:
        if not data:  # The server has reset the cursor, so the next connection starts with a snapshot.
            self._last_event_id = None
            return
        self._pieces.append(data)
        if not data["more"]:
            changes = _decode_changes(self._pieces)
            self._pieces = []
            self._last_event_id = id or str(changes.index)
            if data.get("anew"):  # "anew" marks a reset.
                self.on_reset()
            self.on_changes(changes)

    def on_rejection(self, error: RaftError) -> bool:
        self.on_end(error)
        return False


class WatchStream(ChangeStream):
    """The stream behind a ``Watch``. Undelivered batches are coalesced, so no backlog builds up."""

    def __init__(self, context: ClientContext, prefix: str, after: str | None, timeout: float) -> None:
        super().__init__(context, prefix, after, timeout)
        self.cursor = after
        self._lock = context.runtime.lock()
        self._new_future = context.new_future
        self._pending = PendingChanges()
        # The cursors after the batches in ``_pending`` and in ``_next``. ``cursor`` advances only on delivery.
        self._pending_cursor = self._next_cursor = after
        self._next: ClientFuture[Changes | None] | None = None
        self._is_ended = False
        self._error: RaftError | None = None

    def next(self) -> ClientFuture[Changes | None]:
        """Return a future of the next batch, or of None at the end of the stream.

        The same future is returned until ``mark_delivered`` is called, so a canceled wait loses no changes.

        Raises:
            ForkedProcessError: The caller is a forked child, in which the stream's thread does not run.
        """
        if self._runtime.is_forked():
            raise ForkedProcessError(
                "the watch was started before this process was forked and belongs to the parent. Start a new "
                "one with client.watch(prefix, after=watch.cursor)"
            )
        with self._lock:
            future = self._next
            if future is None:
                future = self._next = self._new_future("watch")
                if (changes := self._pending.take()) is not None:
                    self._next_cursor = self._pending_cursor
                    future.finish(changes)
                elif self._is_ended:
                    future.finish(None, self._error)
            return future

    def mark_delivered(self, changes: Changes) -> Changes:
        """Record that the application has received ``changes``, and advance the cursor."""
        with self._lock:
            self._next = None
            self.cursor = self._next_cursor
        return changes

    def on_end(self, error: RaftError | None) -> None:
        """End the iteration, with ``error`` if the stream failed."""
        with self._lock:
            if not self._is_ended:
                self._is_ended, self._error = True, error
            future = self._next
        if future is not None:  # If this future already holds a batch, the next one reports the error.
            future.finish(None, error)

    def on_changes(self, changes: Changes) -> None:
        with self._lock:
            if self._next is not None and not self._next.done():
                future, self._next_cursor = self._next, self._last_event_id
            else:
                self._pending_cursor = self._last_event_id
                self._pending.add(changes)
                return
        future.finish(changes)


class PendingChanges:
    """Undelivered batches, coalesced in place so that adding one costs time proportional to its own size."""

    def __init__(self) -> None:
        self._index: int | None = None
        self._puts: dict[str, Entry] = {}
        self._deletes: dict[str, None] = {}  # An ordered set.
        self._is_full = False

    def add(self, changes: Changes) -> None:
        if changes.is_full:
            self._puts, self._deletes, self._is_full = {}, {}, True
        self._index = changes.index
        for key in changes.deletes:
            self._puts.pop(key, None)
            if not self._is_full:
                self._deletes[key] = None
        for key in changes.puts:
            self._deletes.pop(key, None)
        self._puts.update(changes.puts)

    def take(self) -> Changes | None:
        """Remove the pending batches and return one with the same effect, or None if there are none."""
        if self._index is None:
            return None
        changes = Changes(self._index, self._puts, [*self._deletes], self._is_full)
        self._index, self._puts, self._deletes, self._is_full = None, {}, {}, False
        return changes


def checked_cursor(after: Any) -> str | None:
    """Return ``after``, or raise ``ConfigError`` if it is neither a cursor nor None."""
    if after is None or (
        isinstance(after, str) and after.isascii() and after.isdecimal() and len(after) < 20
    ):
        return after
    raise ConfigError(
        f"after must be the cursor of a watch, or None to start with a full snapshot, got {after!r:.80}"
    )


def _decode_changes(pieces: list[dict[str, Any]]) -> Changes:
    puts = {}
    for piece in pieces:
        for entry in piece["puts"]:
            value = entry["value"].encode() if "value" in entry else b64decode(entry["value_base64"])
            puts[entry["key"]] = Entry(entry["key"], value, entry["revision"])
    last = pieces[-1]
    return Changes(last["index"], puts, last["deletes"], pieces[0]["whole"])
