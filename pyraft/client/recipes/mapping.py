"""A dict-like view of the key-value store, with reads from a local cache.

A watch keeps the ``MappingCache`` up to date. The mapping also records its own writes there at once, so the two sources
can arrive in either order. The higher revision wins, and a *tombstone* keeps the revision at which a key was deleted. A
watch needs a quorum, so a mapping with ``max_age`` uses a stale read of the keys until the first snapshot arrives.
"""

import builtins
import json
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from ...errors import (
    ConfigError,
    ConflictError,
    NotAppliedError,
    RaftError,
    ReadTimeoutError,
    WouldDeadlockError,
)
from ...runtime.process import is_before_uwsgi_fork
from ...store import commands
from ...store.changes import Changes, Entry
from .watch import ChangeStream
lazy from ...futures import RaftFuture
lazy from ..context import ClientContext
lazy from ..outbox import DoneCallback

_PAGE_KEYS = 100
"""The number of keys that ``popitem`` and ``clear`` read at a time."""
_MISSING = object()
_MAX_INDEX = 1 << 64
"""An index that no log ever reaches."""
_STALE_READ_SECONDS = 1.0
"""Seconds that a mapping with ``max_age`` waits for its watch, and then between two reads of stale keys."""


class Codec(Protocol):
    """The interface for converting the values of a ``ReplicatedDict`` to and from bytes."""

    def encode(self, value: Any) -> bytes:
        """Serialize ``value``."""

    def decode(self, data: bytes) -> Any:
        """Deserialize ``data``."""


class Json:
    """The default codec, which stores values as JSON so that other tools can read them."""

    def encode(self, value: Any) -> bytes:
        """Serialize ``value`` as UTF-8 JSON."""
        return json.dumps(value, ensure_ascii=False).encode()

    def decode(self, data: bytes) -> Any:
        """Parse ``data`` as JSON."""
        return json.loads(data)


class KeyValueClient(Protocol):
    """The methods of ``Client`` that a ``ReplicatedDict`` calls."""

    @property
    def _context(self) -> ClientContext: ...

    def get(self, key: str) -> RaftFuture[Entry | None]: ...

    def list(
        self, prefix: str, *, after: str = "", limit: int | None = None, max_age: float = 0.0
    ) -> RaftFuture[builtins.list[Entry]]: ...

    def put(self, key: str, value: bytes, *, expect: int | None) -> RaftFuture[int]: ...

    def write(
        self, puts: Mapping[str, bytes], deletes: Iterable[str] = (), expect: Mapping[str, int] | None = None
    ) -> RaftFuture[int]: ...

    def _send(self, description: str, data: bytes, transform: Callable[[Any], Any]) -> RaftFuture[Any]: ...


class ReplicatedDict(MutableMapping[str, Any]):
    """A dict that is shared by all clients of a cluster.

    Reads use a local cache, which reflects this mapping's own writes immediately and other clients' writes
    shortly afterward. Writes block until they are committed. Each read decodes a new object, so assign a
    modified value back to store it. A write makes its key permanent, even if the key had a TTL.

    A coroutine must not block, so it awaits ``load`` before the first read, and writes with ``put``, ``delete``
    and ``write``.

    If the codec cannot decode a value, reading that value raises the codec's error, which names the key. The
    key can still be tested with ``in``, assigned and deleted.

    While no server is reachable, reads return the cached values, and a warning is logged after the client's
    ``timeout``.
    """

    def __init__(
        self,
        client: KeyValueClient,
        core: ClientContext,
        prefix: str,
        codec: Codec,
        call_timeout: float | None = None,
        max_age: float = 0.0,
    ) -> None:
        """Create a mapping. Use ``Client.mapping`` instead of calling this directly."""
        if not all(callable(getattr(codec, name, None)) for name in ("encode", "decode")):
            raise ConfigError(
                f"codec must have encode and decode methods like pyraft.client.Json, got {codec!r:.80}"
            )
        self._client = client
        self._timeout = call_timeout or core.timeout
        self._prefix = prefix
        self._codec = codec
        self._max_age = max_age
        self._is_closed = False
        self._caches: dict[ClientContext, MappingCache] = {}  # A forked child adds its own.
        if not is_before_uwsgi_fork():  # A running thread could make the forked workers hang.
            self._caches[core] = MappingCache(core, prefix)
            self._caches[core].start()

    @property
    def _cache(self) -> MappingCache:
        context = self._client._context
        context.check_process()
        cache = self._caches.get(context)
        if cache is None:
            new = MappingCache(context, self._prefix)
            cache = self._caches.setdefault(context, new)
            if self._is_closed:
                cache.close()
            elif cache is new:
                cache.start()
        return cache

    def __getitem__(self, key: Any) -> Any:
        entry = self._entries().get(self._prefix + key) if isinstance(key, str) else None
        if entry is None:
            raise KeyError(key)
        return self._decode(entry)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self._prefix + key in self._entries()

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(key[len(self._prefix) :] for key in [*self._entries()]))

    def __len__(self) -> int:
        return len(self._entries())

    def __setitem__(self, key: str, value: Any) -> None:
        self.update({key: value})

    def __delitem__(self, key: str) -> None:
        self._check_can_block()
        if not self.delete(key).result():
            raise KeyError(key)

    def __repr__(self) -> str:
        return f"<ReplicatedDict {self._prefix!r:.200}>"

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Set several keys atomically."""
        self._check_can_block()
        if puts := self._encode({**dict(other), **more}):
            self._cache.record_write(puts, [], self._client.write(puts).result())

    def load(self) -> RaftFuture[ReplicatedDict]:
        """Return a future that resolves to this mapping once its reads no longer block.

        Raises:
            ReadTimeoutError: Through the future, if the keys did not arrive within the client's timeout.
        """
        cache, context = self._cache, self._client._context
        context.check_usable()
        future = context.new_future("load")
        cache.when_loaded(future.map_callback(lambda _: self), self._timeout, self._stale_reader())
        return future

    def put(self, key: str, value: Any) -> RaftFuture[int]:
        """Set a key without blocking, and return a future of its new revision."""
        return self.write({key: value})

    def delete(self, key: str) -> RaftFuture[bool]:
        """Delete a key without blocking, and return a future of whether it existed."""
        return self._write({}, [key], bool)

    def write(self, puts: Mapping[str, Any], deletes: Iterable[str] = ()) -> RaftFuture[int]:
        """Set and delete several keys atomically without blocking, and return a future of the revision.

        This mapping's reads reflect the change by the time the future is done.
        """
        if not isinstance(puts, Mapping):
            raise ConfigError(f"puts must be a dict, got {type(puts).__name__}")
        if isinstance(deletes, str | bytes) or not isinstance(deletes, Iterable):
            raise ConfigError(f"deletes must be a list of keys, got {deletes!r:.80}")
        return self._write(puts, deletes, int)

    def _write[T: (int, bool)](
        self, puts: Mapping[str, Any], deletes: Iterable[str], kind: type[T]
    ) -> RaftFuture[T]:
        encoded, deleted, cache = self._encode(puts), [*map(self._full_key, deletes)], self._cache

        def record(revision: int) -> object:
            if revision:
                cache.record_write(encoded, deleted, revision)
            return kind(revision)

        return self._client._send("write", commands.write(encoded, deleted), record)

    def setdefault(self, key: str, default: Any = None) -> Any:
        """Return the value of ``key``, setting it to ``default`` if it is missing.

        If several clients call this concurrently, only one default is stored, and all of them receive it.
        """
        self._check_can_block()
        value = self._codec.encode(default)
        while True:
            try:
                self._cache.record_write(
                    {self._full_key(key): value},
                    [],
                    self._client.put(self._full_key(key), value, expect=0).result(),
                )
                return default
            except ConflictError:
                entry = self._client.get(self._full_key(key)).result()
                if entry is not None:
                    return self._decode(entry)

    def pop(self, key: str, default: Any = _MISSING) -> Any:
        """Remove ``key`` and return its value, or ``default`` if it is missing.

        If several clients pop the same key concurrently, only one of them receives the value.

        Raises:
            KeyError: The key is missing and no default was given.
        """
        self._check_can_block()
        full_key = self._full_key(key)
        while (entry := self._client.get(full_key).result()) is not None:
            value = self._decode(entry)
            with suppress(ConflictError):  # Retry if another client changed the key.
                self._cache.record_write(
                    {}, [full_key], self._client.write({}, [full_key], {full_key: entry.revision}).result()
                )
                return value
        if default is _MISSING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[str, Any]:
        """Remove an arbitrary key and return ``(key, value)``. Only one client receives the pair.

        Raises:
            KeyError: The mapping is empty.
        """
        self._check_can_block()
        claims, claim, after = self._cache.popping, object(), ""
        while (page := self._client.list(self._prefix, after=after, limit=_PAGE_KEYS).result()) or after:
            for key in [entry.key[len(self._prefix) :] for entry in page]:
                # If n threads competed for the first key, they would conflict about n * n / 2 times.
                if claims.setdefault(key, claim) is claim:
                    try:
                        with suppress(KeyError):  # Another client removed the key first.
                            return key, self.pop(key)
                    finally:
                        del claims[key]
            after = page[-1].key if len(page) == _PAGE_KEYS else ""
        raise KeyError("popitem(): mapping is empty")

    def clear(self) -> None:
        """Delete all keys without decoding their values.

        The keys are deleted in batches, so a key that another client adds during the call may remain.
        """
        self._check_can_block()
        last = ""
        while page := self._client.list(self._prefix, after=last, limit=_PAGE_KEYS).result():
            keys = [entry.key for entry in page]
            if revision := self._client.write({}, keys).result():
                for key in keys:
                    self._cache.record_write({}, [key], revision)
            last = keys[-1]

    def items(self) -> ItemsView[str, Any]:
        """Return a view of the items. Each iteration sees a consistent snapshot in key order."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values. Each iteration sees a consistent snapshot in key order."""
        return _Values(self)

    def close(self) -> None:
        """Stop updating the local cache. Later reads raise ``NotAppliedError``."""
        self._is_closed = True
        for cache in [*self._caches.values()]:
            cache.close()

    def __del__(self) -> None:
        for cache in self.__dict__.get("_caches", {}).values():  # It is missing if ``__init__`` raised.
            cache.stop()

    def _snapshot_items(self) -> list[tuple[str, Any]]:
        """Return a consistent, sorted list of the items. Reading key by key could miss a key or see half of a write."""
        self._entries()
        prefix_length = len(self._prefix)
        return [(entry.key[prefix_length:], self._decode(entry)) for entry in self._cache.snapshot()]

    def _encode(self, values: Mapping[str, Any]) -> dict[str, bytes]:
        return {self._full_key(key): self._codec.encode(value) for key, value in values.items()}

    def _decode(self, entry: Entry) -> Any:
        """Decode the value of ``entry``. An error keeps its class, which callers may catch, and names the key."""
        try:
            return self._codec.decode(entry.value)
        except Exception as error:
            # The message omits the value, which may be a secret.
            text = (
                f"failed to decode the value of key {entry.key!r:.200} ({len(entry.value)} bytes) with the "
                f"codec {type(self._codec).__name__}; overwrite or delete the key"
            )
            if isinstance(error, KeyError):  # Callers, including ``get``, would take the key to be missing.
                raise ValueError(f"{text}: {error!r}") from error
            if type(error) is json.JSONDecodeError:
                raise json.JSONDecodeError(f"{text}: {error.msg}", error.doc, error.pos) from None
            if isinstance(error, UnicodeDecodeError):
                error.reason = f"{error.reason}: {text}"
            else:
                error.add_note(text)
            raise

    def _full_key(self, key: Any) -> str:
        if not isinstance(key, str):
            raise ConfigError(f"key must be a string, got {key!r:.80}")
        return self._prefix + key

    def _entries(self) -> Mapping[str, Entry]:
        """Return the cached entries, waiting for the initial snapshot if necessary."""
        cache = self._cache
        if not cache.is_ready:
            if cache.must_wait:
                self._check_can_block()
            if read := self._stale_reader():
                cache.read_stale(read, self._timeout)
        return cache.entries(self._timeout)

    def _stale_reader(self) -> Callable[[], RaftFuture[list[Entry]]] | None:
        return partial(self._client.list, self._prefix, max_age=self._max_age) if self._max_age else None

    def _check_can_block(self) -> None:
        context = self._client._context
        context.check_process()
        reason = context.runtime.must_not_wait()
        if reason is not None:
            raise WouldDeadlockError(
                f"waiting for the servers here could deadlock, because {reason}; await the mapping's load(), "
                "put(), delete() or write() instead"
            )


class _Items(ItemsView[str, Any]):
    _mapping: ReplicatedDict

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(self._mapping._snapshot_items())


class _Values(ValuesView[Any]):
    _mapping: ReplicatedDict

    def __iter__(self) -> Iterator[Any]:
        return iter([value for _, value in self._mapping._snapshot_items()])

    def __contains__(self, value: object) -> bool:
        return any(stored is value or stored == value for stored in self)


class MappingCache(ChangeStream):
    """The cached keys under a prefix. It ``is_ready`` once the watch has sent its first snapshot."""

    def __init__(self, context: ClientContext, prefix: str) -> None:
        super().__init__(context, prefix, None, context.timeout)
        self.is_ready = False
        self.popping: dict[str, object] = {}
        """The keys that calls of ``popitem`` in this process are removing, each with a token of its call."""
        self._lock = context.runtime.lock()
        self._ready = context.new_future("loading a mapping")
        self._entries: dict[str, Entry] = {}
        self._tombstones: dict[str, int] = {}
        self._index = 0  # The log index up to which the watch has reported changes.
        self._is_ended = False
        self._error: RaftError | None = None
        self._stale: dict[str, Entry] | None = None  # Used only until the watch has sent its snapshot.
        self._stale_read: RaftFuture[list[Entry]] | None = None
        self._stale_read_at = context.runtime.now()
        self._timers = context.timers
        self._waiters: list[DoneCallback] = []
        context.register_stream(self)

    @property
    def must_wait(self) -> bool:
        """Whether neither the watch nor ``read_stale`` has provided entries yet."""
        return self._stale is None and not self.is_ready  # ``on_changes`` sets these in the opposite order.

    def when_loaded(
        self, done: DoneCallback, timeout: float, read: Callable[[], RaftFuture[list[Entry]]] | None
    ) -> None:
        """Call ``done`` once ``entries`` no longer blocks, or with an error. ``read`` is as for ``read_stale``."""
        with self._lock:
            self._waiters.append(done)
        if not self.must_wait or self._is_ended:
            self._wake_waiters()
            return
        self._timers.call_at(self._runtime.now() + timeout, partial(self._time_out, done, timeout))
        if read is not None:
            self._timers.call_at(self._stale_read_due(timeout), partial(self._start_first_stale_read, read))

    def _wake_waiters(self) -> None:
        with self._lock:
            waiters, self._waiters = self._waiters, []
        for done in waiters:
            done(None, self._ended_error() if self._is_ended else None)

    def _time_out(self, done: DoneCallback, timeout: float) -> None:
        with self._lock:
            if done not in self._waiters:
                return
            self._waiters.remove(done)
        done(None, self._timeout_error(timeout))

    def _timeout_error(self, timeout: float) -> ReadTimeoutError:
        return ReadTimeoutError(
            f"failed to load the mapping: no server sent its keys within {timeout:g} s. {self.last_error}"
        )

    def _ended_error(self) -> NotAppliedError:
        reason = "the mapping is closed" if self._error is None else f"its watch failed: {self._error}"
        return NotAppliedError(f"the cached keys may be out of date because {reason}. Create a new mapping")

    def _stale_read_due(self, timeout: float) -> float:
        return self._stale_read_at + min(_STALE_READ_SECONDS, timeout / 2)

    def _start_first_stale_read(self, read: Callable[[], RaftFuture[list[Entry]]]) -> None:
        if self.must_wait and not self._is_ended:
            with suppress(NotAppliedError):  # The client is closing, which ends the watch and the wait.
                self._start_stale_read(read)

    def _start_stale_read(self, read: Callable[[], RaftFuture[list[Entry]]]) -> RaftFuture[list[Entry]]:
        future = self._stale_read = read()
        self._stale_read_at = self._runtime.now()
        future.add_done_callback(lambda done: self._store_stale(future))
        return future

    def read_stale(self, read: Callable[[], RaftFuture[list[Entry]]], timeout: float) -> None:
        """Get entries from ``read`` if the watch is late. Only the first such read is waited for.

        The read is repeated, because a server that has just started may still be replaying its log.
        """
        wait = self._stale_read_due(timeout) - self._runtime.now()
        if self._stale_read is None:
            self._ready.wait(max(wait, 0.0))
        if self._ready.done() or self._is_ended:
            return
        future = self._stale_read
        if future is None or (future.done() and (wait <= 0 or self.must_wait)):
            future = self._start_stale_read(read)
        if self.must_wait:
            future.result()
            self._store_stale(future)  # The callback may not have run yet.

    def _store_stale(self, future: RaftFuture[list[Entry]]) -> None:
        if future.exception() is None:
            entries = {entry.key: entry for entry in future.result()}
            with self._lock:
                if not self.is_ready and (future is self._stale_read or self._stale is None):
                    self._stale = entries
            self._wake_waiters()

    def _current(self) -> Mapping[str, Entry]:
        """Return the watch's entries, or else the stale ones and this mapping's writes. Requires the lock."""
        if self.is_ready or self._stale is None:
            return self._entries
        if not self._entries and not self._tombstones:
            return self._stale
        newest = sorted([*self._stale.values(), *self._entries.values()], key=lambda entry: entry.revision)
        return {entry.key: entry for entry in newest if entry.revision > self._tombstones.get(entry.key, 0)}

    def entries(self, timeout: float) -> Mapping[str, Entry]:
        """Return all entries. The caller must not modify the result.

        Raises:
            ReadTimeoutError: The initial snapshot did not arrive in time.
            NotAppliedError: The cache is no longer being updated.
        """
        if self.must_wait:
            try:
                self._ready.result(timeout)
            except TimeoutError as error:
                raise self._timeout_error(timeout) from error
        if self._is_ended:
            raise self._ended_error()
        if self.is_ready:
            return self._entries
        with self._lock:
            return self._current()

    def snapshot(self) -> list[Entry]:
        """Return a consistent snapshot of all entries in key order."""
        with self._lock:
            entries = [*self._current().values()]
        return sorted(entries)

    def record_write(self, puts: Mapping[str, bytes], deletes: list[str], revision: int) -> None:
        """Record a committed write by this mapping."""
        self._merge({key: Entry(key, value, revision) for key, value in puts.items()}, deletes, revision)

    def on_changes(self, changes: Changes) -> None:
        if changes.is_full:
            self._load_snapshot(changes)
        else:
            self._merge(changes.puts, changes.deletes, changes.index)
        with self._lock:
            self._index = changes.index
            self._tombstones = {
                key: index for key, index in self._tombstones.items() if index > changes.index
            }
            self.is_ready, self._stale = True, None
        self._ready.finish(None)
        self._wake_waiters()

    def on_reset(self) -> None:
        with self._lock:
            self._index = _MAX_INDEX  # Makes ``_load_snapshot`` discard this mapping's own writes.

    def on_end(self, error: RaftError | None) -> None:
        self._error = self._error or error
        self._is_ended = True
        self._ready.finish(None, error)
        self._wake_waiters()

    def _load_snapshot(self, changes: Changes) -> None:
        """Replace the cache with a full snapshot, keeping this mapping's more recent writes.

        A snapshot with a lower index than before comes from a restored or different cluster. It is unknown
        which local writes it contains, so all of them are discarded.
        """
        with self._lock:
            since = changes.index
            if changes.index < self._index:
                since, self._tombstones = _MAX_INDEX, {}
            local = {key: entry for key, entry in self._entries.items() if entry.revision > since}
            puts = {
                key: entry for key, entry in changes.puts.items() if self._tombstones.get(key, 0) <= since
            }
            self._entries = puts | local

    def _merge(self, puts: Mapping[str, Entry], deletes: list[str], index: int) -> None:
        """Apply the changes that are newer than the cached entries."""
        with self._lock:
            entries = self._entries
            for key in deletes:
                if key not in entries or entries[key].revision <= index:
                    entries.pop(key, None)
                    self._tombstones[key] = max(index, self._tombstones.get(key, 0))
            for key, entry in puts.items():
                old = entries.get(key)
                # A local write may be recorded after the watch has already reported both the write and a
                # later deletion.
                floor = max(self._tombstones.get(key, 0), self._index)
                if entry.revision > floor and (old is None or entry.revision >= old.revision):
                    entries[key] = entry
