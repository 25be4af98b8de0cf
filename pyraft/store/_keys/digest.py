"""The digest of a ``Store``. Its records are a wire format; see ``_encoding/digests.py``."""

from collections.abc import Iterator
from typing import Any

from .._encoding.digests import hash_records
from .locks_and_queues import SemaphoreSnapshot
from .table import Cells, sorted_in_pieces


def store_digest(
    counters: list[int], cells: Cells, semaphores: list[SemaphoreSnapshot], extras: dict[str, Any]
) -> bytes:
    """Hash a copy of the state of a ``Store``."""

    def records() -> Iterator[Any]:
        yield ["store", *counters, len(cells), len(semaphores)]
        yield from cells.rows()
        for semaphore in sorted_in_pieces(semaphores):
            name, slots, unused, free, waiters, granted, delayed = semaphore[:7]
            yield [name, slots, unused, len(free), len(waiters), len(granted), len(delayed)]
            yield from sorted_in_pieces(free)
            yield from waiters  # Their order decides who is served next.
            yield from sorted_in_pieces(granted)
            yield from sorted_in_pieces(delayed)
            for kind, values in semaphore.extras().items():
                yield [kind, len(values)]
                yield from values
        if extras:
            yield extras

    return hash_records(records())
