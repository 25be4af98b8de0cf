"""A record of the objects that do the same job for one Raft server, because it has several gateways."""

from contextlib import suppress
from weakref import finalize, ref

from ...raft import Raft


class Siblings[T]:
    """The objects of each server, oldest first. The record is thread-safe, and keeps nothing alive."""

    def __init__(self) -> None:
        self._by_server: dict[int, list[ref[T]]] = {}  # By id(), because a subclass need not be hashable.

    def add(self, raft: Raft, item: T) -> None:
        if id(raft) not in self._by_server:
            # A server may still run while the interpreter exits.
            finalize(raft, self._by_server.pop, id(raft), None).atexit = False
        self._by_server.setdefault(id(raft), []).append(ref(item))

    def discard(self, raft: Raft, item: T) -> None:
        with suppress(ValueError):
            self._by_server[id(raft)].remove(ref(item))

    def of(self, raft: Raft) -> list[T]:
        return [item for each in self._by_server[id(raft)].copy() if (item := each()) is not None]
