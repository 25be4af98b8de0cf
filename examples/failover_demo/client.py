"""Clients that write continuously and record the outcome of each write.

Each write increments a unique key, ``client/number``, so a write that is applied twice leaves the value 2.
``pyraft.Client`` handles leader discovery, retries and deduplication.
"""

import threading
import time
from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from pyraft import Client, NotAppliedError, OutcomeUnknownError

WRITE_TIMEOUT = 120.0  # seconds; much longer than any injected fault


class Acknowledged(NamedTuple):
    """An acknowledged write, with timestamps from ``time.monotonic``."""

    name: str
    sent_at: float
    acknowledged_at: float


class Writer(threading.Thread):
    """A client thread that sends one write at a time."""

    def __init__(self, name: str, servers: str, stop: threading.Event) -> None:
        super().__init__(name=f"client-{name}", daemon=True)
        self.acknowledged: list[Acknowledged] = []
        self.unknown: list[str] = []
        self.failure: Exception | None = None
        self._id = name
        self._servers = servers
        self._stop_requested = stop

    def run(self) -> None:
        try:
            number = 0
            with Client(self._servers, timeout=WRITE_TIMEOUT) as client:
                while not self._stop_requested.is_set():
                    number += 1
                    self._write(client, f"{self._id}/{number}")
        except Exception as error:  # recorded so that the demo fails instead of ignoring this client
            self.failure = error
            raise

    def _write(self, client: Client, name: str) -> None:
        sent_at = time.monotonic()
        try:
            client.add(name).result()
        except OutcomeUnknownError:
            self.unknown.append(name)
        except NotAppliedError:
            pass  # check_states() verifies that the write is absent
        else:
            self.acknowledged.append(Acknowledged(name, sent_at, time.monotonic()))


class Clients:
    """The writer threads and their combined results."""

    def __init__(self, count: int, servers: str) -> None:
        self._stop = threading.Event()
        self.writers: Sequence[Writer] = [Writer(f"c{i}", servers, self._stop) for i in range(1, count + 1)]

    def start(self) -> None:
        for client in self.writers:
            client.start()

    def stop(self, wait: bool = True) -> None:
        """Stop each writer after its current write."""
        self._stop.set()
        for client in self.writers:
            if wait and client.ident is not None:
                client.join()

    @property
    def acknowledged_count(self) -> int:
        return sum(len(client.acknowledged) for client in self.writers)

    @property
    def unknown_count(self) -> int:
        return sum(len(client.unknown) for client in self.writers)

    def acknowledged(self) -> set[str]:
        """Return the names of all acknowledged writes."""
        return {write.name for client in self.writers for write in client.acknowledged}

    def unknown(self) -> set[str]:
        """Return the names of all writes with an unknown outcome."""
        return {name for client in self.writers for name in client.unknown}

    def failures(self) -> list[str]:
        return [f"{client.name} failed with {client.failure!r}" for client in self.writers if client.failure]

    def first_ack_after(self, instant: float) -> float | None:
        """Return the time of the first acknowledgment of a write that was *sent* after ``instant``, or None.

        The response to an earlier write may already have been in flight, so it does not show that the cluster
        has recovered.
        """
        found = []
        for client in self.writers:
            position = bisect_left(client.acknowledged, instant, key=lambda write: write.sent_at)
            if position < len(client.acknowledged):
                found.append(client.acknowledged[position].acknowledged_at)
        return min(found, default=None)
