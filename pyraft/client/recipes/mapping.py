"""Keys of the store as a dict: reading asks nobody, writing waits until it is committed."""

from __future__ import annotations

import json
from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from ...errors import (
    ConfigError,
    ConflictError,
    NotAppliedError,
    RaftError,
    ReadTimeoutError,
    WouldDeadlockError,
)
from ...store.changes import Changes, Entry
from .watch import Listener

if TYPE_CHECKING:
    from ...futures import RaftFuture
    from ..context import Core


_FEW = 100
_NOTHING = object()
_NEVER = 1 << 64
"""No log comes to this index."""


class Codec(Protocol):
    """How values become bytes, and are read again."""

    def encode(self, value: Any) -> bytes:
        """The bytes of ``value``."""

    def decode(self, data: bytes) -> Any:
        """The value that was encoded as ``data``."""


class Json:
    """Values as JSON, which people and other programs can read."""

    def encode(self, value: Any) -> bytes:
        """The text of ``value``."""
        return json.dumps(value, ensure_ascii=False).encode()

    def decode(self, data: bytes) -> Any:
        """The value of a text."""
        return json.loads(data)


class KeyValueClient(Protocol):
    """The methods of ``Client`` that a ``ReplicatedDict`` calls."""

    def get(self, key: str) -> RaftFuture[Entry | None]:
        """Read a key."""

    def list(self, prefix: str, *, limit: int) -> RaftFuture[list[Entry]]:
        """Read the first keys that start with ``prefix``."""

    def put(self, key: str, value: bytes, *, expect: int | None) -> RaftFuture[int]:
        """Set a key."""

    def write(
        self, puts: Mapping[str, bytes], deletes: Iterable[str] = (), expect: Mapping[str, int] | None = None
    ) -> RaftFuture[int]:
        """Set and delete several keys atomically."""


class ReplicatedDict(MutableMapping[str, Any]):
    """A dict that every program of the cluster has.

    Reading looks into a copy here, which has all that this program wrote, and follows what others write.  Writing
    blocks until it is committed.  What is read is a new object each time: to change it, set it again.
    """

    def __init__(self, client: KeyValueClient, core: Core, prefix: str, codec: Codec) -> None:
        """``Client.mapping`` makes them."""
        if not all(callable(getattr(codec, name, None)) for name in ("encode", "decode")):
            raise ConfigError(f"codec={codec!r:.80} has no methods encode and decode: see pyraft.client.Json")
        self._client = client
        self._runtime = core.runtime
        self._check_process = core.check_process
        self._timeout = core.timeout
        self._prefix = prefix
        self._codec = codec
        self._copy = Copy(core, prefix)
        self._copy.start()

    def __getitem__(self, key: Any) -> Any:
        entry = self._entries().get(self._prefix + key) if isinstance(key, str) else None
        if entry is None:
            raise KeyError(key)
        return self._codec.decode(entry.value)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(key[len(self._prefix) :] for key in [*self._entries()]))

    def __len__(self) -> int:
        return len(self._entries())

    def __setitem__(self, key: str, value: Any) -> None:
        self.update({key: value})

    def __delitem__(self, key: str) -> None:
        self._check_wait()
        revision = self._client.write({}, [self._full(key)]).result()
        if not revision:
            raise KeyError(key)
        self._copy.deleted(self._full(key), revision)

    def __repr__(self) -> str:
        return f"<ReplicatedDict {self._prefix!r:.200}>"

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Set several keys, all or none."""
        self._check_wait()
        puts = {self._full(key): self._codec.encode(value) for key, value in {**dict(other), **more}.items()}
        if puts:
            self._copy.put(puts, self._client.write(puts).result())

    def setdefault(self, key: str, default: Any = None) -> Any:
        """The value of the key, which is set to ``default`` if there is none.  Only one program can do that."""
        self._check_wait()
        value = self._codec.encode(default)
        while True:
            try:
                self._copy.put(
                    {self._full(key): value}, self._client.put(self._full(key), value, expect=0).result()
                )
                return default
            except ConflictError:
                entry = self._client.get(self._full(key)).result()
                if entry is not None:
                    return self._codec.decode(entry.value)

    def pop(self, key: str, default: Any = _NOTHING) -> Any:
        """Remove a key, and return its value.  Only one program gets that."""
        self._check_wait()
        full = self._full(key)
        while (entry := self._client.get(full).result()) is not None:
            value = self._codec.decode(entry.value)
            with suppress(ConflictError):  # somebody else has changed it: again
                self._copy.deleted(full, self._client.write({}, [full], {full: entry.revision}).result())
                return value
        if default is _NOTHING:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[str, Any]:
        """Remove any key, and return it with its value.  Only one program gets that."""
        self._check_wait()
        while found := self._client.list(self._prefix, limit=_FEW).result():
            for key in [entry.key[len(self._prefix) :] for entry in found]:
                with suppress(KeyError):  # another program was faster
                    return key, self.pop(key)
        raise KeyError("there is no key")

    def items(self) -> ItemsView[str, Any]:
        """Keys with their values, all as they were at one moment, when it is iterated."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """The values in the order of their keys, as ``items``."""
        return _Values(self)

    def close(self) -> None:
        """Follow no more."""
        self._copy.close()

    def __del__(self) -> None:
        if "_copy" in self.__dict__:  # else it was refused
            self._copy.stop()

    def _at_one_moment(self) -> list[tuple[str, Any]]:
        """Keys and values, in order.  Another program may delete a key at any time, and writes several at once."""
        self._entries()
        first = len(self._prefix)
        return [(entry.key[first:], self._codec.decode(entry.value)) for entry in self._copy.all()]

    def _full(self, key: Any) -> str:
        if not isinstance(key, str):
            raise ConfigError(f"key={key!r:.80} is no text")
        return self._prefix + key

    def _entries(self) -> Mapping[str, Entry]:
        """The copy, once there is one."""
        self._check_process()  # in a forked child nobody keeps it up to date
        if not self._copy.is_ready:
            self._check_wait()
        return self._copy.entries(self._timeout)

    def _check_wait(self) -> None:
        self._check_process()
        reason = self._runtime.must_not_wait()
        if reason is not None:
            raise WouldDeadlockError(
                f"waiting for servers here could never end, because {reason}: use the client's methods, and await them"
            )


class _Items(ItemsView[str, Any]):
    _mapping: ReplicatedDict

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(self._mapping._at_one_moment())


class _Values(ValuesView[Any]):
    _mapping: ReplicatedDict

    def __iter__(self) -> Iterator[Any]:
        return iter([value for _, value in self._mapping._at_one_moment()])

    def __contains__(self, value: object) -> bool:
        return any(found is value or found == value for found in self)


class Copy(Listener):
    """What is below a prefix, as far as we know.  Our own writes are in it before servers tell of them."""

    def __init__(self, core: Core, prefix: str) -> None:
        super().__init__(core.runtime, core.new_wire(), core.servers, prefix)
        self.is_ready = False
        self._lock = core.runtime.lock()
        self._ready = core.promise("a mapping")
        self._entries: dict[str, Entry] = {}
        self._gone: dict[str, int] = {}
        self._index = 0  # up to where servers have told us
        self._is_ended = False
        self._error: RaftError | None = None
        core.end_with_us(self)

    def entries(self, timeout: float) -> Mapping[str, Entry]:
        """All keys.  Do not change it.

        Raises:
            ReadTimeoutError: no server has told them yet.
            NotAppliedError: nobody follows them any more.
        """
        if not self.is_ready:
            try:
                self._ready.result(timeout)
            except TimeoutError as error:
                raise ReadTimeoutError(f"no server has told the keys within {timeout:g} s") from error
        if self._is_ended:
            why = (
                "the mapping is closed"
                if self._error is None
                else f"no server goes on with it: {self._error}"
            )
            raise NotAppliedError(f"what is here would be out of date: make another mapping. {why}")
        return self._entries

    def all(self) -> list[Entry]:
        """All keys in order, between two changes."""
        with self._lock:
            entries = [*self._entries.values()]
        return sorted(entries)

    def put(self, puts: Mapping[str, bytes], revision: int) -> None:
        """We have written that."""
        self._merge({key: Entry(key, value, revision) for key, value in puts.items()}, [], 0)

    def deleted(self, key: str, revision: int) -> None:
        """We have deleted that."""
        self._merge({}, [key], revision)

    def changed(self, changes: Changes) -> None:
        if changes.is_whole:
            self._begin_anew(changes)
        else:
            self._merge(changes.puts, changes.deletes, changes.index)
        with self._lock:
            self._index = changes.index
            self._gone = {key: index for key, index in self._gone.items() if index > changes.index}
        self.is_ready = True
        self._ready.finish(None)

    def forget(self) -> None:
        with self._lock:
            self._index = _NEVER

    def end(self, error: RaftError | None) -> None:
        self._error = self._error or error
        self._is_ended = True
        self._ready.finish(None, error)

    def _begin_anew(self, changes: Changes) -> None:
        """Take over the whole state, but for what we wrote since.

        One of an earlier index was restored from a backup, or is another cluster's: nobody knows what of ours is in it.
        """
        with self._lock:
            since = changes.index
            if changes.index < self._index:
                since, self._gone = _NEVER, {}
            ours = {key: entry for key, entry in self._entries.items() if entry.revision > since}
            puts = {key: entry for key, entry in changes.puts.items() if self._gone.get(key, 0) <= since}
            self._entries = puts | ours

    def _merge(self, puts: Mapping[str, Entry], deletes: list[str], index: int) -> None:
        """Take over what is newer than what we have."""
        with self._lock:
            entries = self._entries
            for key in deletes:
                if key not in entries or entries[key].revision <= index:
                    entries.pop(key, None)
                    self._gone[key] = max(index, self._gone.get(key, 0))
            for key, entry in puts.items():
                old = entries.get(key)
                # What we wrote may come here after servers have told of it, and that it was deleted since.
                floor = max(self._gone.get(key, 0), self._index)
                if entry.revision > floor and (old is None or entry.revision >= old.revision):
                    entries[key] = entry
