"""What is left for the thread of the state machine to do."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO, NamedTuple

from ...configuration import Configuration
from ...errors import RaftError
from ...fsm import FSMSnapshot
from ...futures import RaftFuture
from ...log import Log
from ...runtime.waiters import Waiters
from ...snapshots.base import SnapshotMeta

Futures = Sequence["RaftFuture[Any] | None"]


class Committed(NamedTuple):
    logs: Sequence[Log]
    futures: Futures | None


class LookUp:
    """More is committed than was handed over: read it from the log, as far as ``target``.

    The main thread may still raise the target until the FSM thread takes it.  The main thread
    writes the target and then looks at ``taken``; the FSM thread does it the other way round.
    """

    __slots__ = ("taken", "target")

    def __init__(self, target: int) -> None:
        self.target = target
        self.taken = False


class ReadAt(NamedTuple):
    """Reads that may go on once everything up to ``target`` is applied."""

    target: int
    futures: Sequence[RaftFuture[int]]


@dataclass(frozen=True, slots=True)
class Captured:
    """The FSM's state right after the entry at ``index``, not written yet."""

    state: FSMSnapshot | bytes
    index: int
    term: int
    configuration: Configuration
    configuration_index: int


class Capture(NamedTuple):
    """Somebody wants the state; gets it, or the reason why not."""

    newer_than: int
    answer: Callable[[Captured | RaftError], None]


class Restore(NamedTuple):
    """The FSM's whole state is replaced by a durable snapshot."""

    meta: SnapshotMeta
    open: Callable[[], BinaryIO]


class Stop:
    pass


class Awaited(Waiters):
    """Who waits for one entry; ``callers`` counts them, from before they wait until after."""

    callers = 0
