"""Let the gateways of one ``Raft`` find each other. An application that creates two ``App`` objects has two gateways.

``gateway.py`` records each open ``Gateway`` here, and ``session_expiry.py`` each running ``SessionExpiry``.
"""

from contextlib import suppress
from weakref import finalize, ref

from ...raft import Raft


class Siblings[T]:
    """Weak references to the objects that belong to each ``Raft``, oldest first. Thread-safe."""

    def __init__(self) -> None:
        self._by_server: dict[int, list[ref[T]]] = {}  # By id(), because a subclass need not be hashable.

    def add(self, raft: Raft, item: T) -> None:
        if id(raft) not in self._by_server:
            # Drop the list with the ``Raft``, but not at the interpreter's exit, when the server may still be running.
            finalize(raft, self._by_server.pop, id(raft), None).atexit = False
        self._by_server.setdefault(id(raft), []).append(ref(item))

    def discard(self, raft: Raft, item: T) -> None:
        with suppress(ValueError):
            self._by_server[id(raft)].remove(ref(item))

    def of(self, raft: Raft) -> list[T]:
        return [item for each in self._by_server[id(raft)].copy() if (item := each()) is not None]
