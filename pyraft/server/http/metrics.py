"""What Prometheus reads at ``/metrics``: the numbers of the server, of its clients' requests, and of its state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from ...metrics import (
    BYTES,
    COUNTER,
    GAUGE,
    HISTOGRAM,
    SECONDS,
    TIMES,
    Histogram,
    Metric,
    buckets_of,
    collector,
    family,
)
from ...store import Sessions
from .messages import Answer, Refusal

if TYPE_CHECKING:
    from ..gateway.gateway import Gateway

REQUESTS = Metric("requests_total", COUNTER, TIMES, "Requests of clients that were answered here.")
REQUEST_SECONDS = Metric(
    "request_seconds", HISTOGRAM, SECONDS, "From reading a request to its answer; streams are left out."
)
WATCHERS = Metric("watchers", GAUGE, TIMES, "Streams of changes and of loans that clients read here.")
WATCHES_RESTARTED = Metric(
    "watches_restarted_total",
    COUNTER,
    TIMES,
    "A watch got the whole state again: it was too far behind, or a backup was restored.",
)
STATE = (
    Metric("keys", GAUGE, TIMES, "Keys in the Store."),
    Metric("state_bytes", GAUGE, BYTES, "What the Store's keys, values and items take in memory, about."),
    Metric("tickets", GAUGE, TIMES, "Locks and items that are lent, and clients that wait for one."),
    Metric("loans", GAUGE, TIMES, "Of these: lent."),
    Metric("waiting_for_loans", GAUGE, TIMES, "Of these: waiting."),
    Metric("sessions", GAUGE, TIMES, "Open sessions of clients."),
    Metric(
        "commands_repeated_total",
        COUNTER,
        TIMES,
        "A command came again, and was not applied again; each server counts as it applies the log.",
    ),
)
SESSIONS_ENDED = Metric(
    "sessions_ended_total",
    COUNTER,
    TIMES,
    'By why: "client" (it said so), "silence" (of the client), "ttl" (the time of a key was over).',
)
SERVER_METRICS = (REQUESTS, REQUEST_SECONDS, WATCHERS, WATCHES_RESTARTED, *STATE, SESSIONS_ENDED)
"""What ``/metrics`` has beside the numbers of ``pyraft.metrics.collector``."""


class Requests:
    """Counts them.  Any thread: clients in the server's own process have loops of their own.

    Attributes:
        watchers, watches_restarted: as the metrics say.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self.watchers = 0
        self.watches_restarted = 0
        self._counts: Counter[tuple[str, int]] = Counter()
        self._seconds: dict[str, Histogram] = {}

    def add(self, route: str, code: int, seconds: float) -> None:
        """One to ``route`` was answered with ``code``."""
        with self._lock:
            self._counts[route, code] += 1
            histogram = self._seconds.get(route)
            if histogram is None:
                histogram = self._seconds[route] = Histogram()
            histogram.add(seconds)

    def families(self, server: str) -> Iterator[Any]:
        """For prometheus_client."""
        with self._lock:
            numbers = dict(self._counts)
            buckets = {route: buckets_of(histogram) for route, histogram in self._seconds.items()}
        counts = family(REQUESTS, ["server", "route", "code"])
        for (route, code), count in numbers.items():
            counts.add_metric([server, route, str(code)], count)
        seconds = family(REQUEST_SECONDS, ["server", "route"])
        for route, found in buckets.items():
            seconds.add_metric([server, route], *found)
        yield counts
        yield seconds
        yield _one(WATCHERS, server, self.watchers)
        yield _one(WATCHES_RESTARTED, server, self.watches_restarted)


class _Everything:
    """As a registry has it; the one that programs share is left alone."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    def collect(self) -> Iterator[Any]:
        gateway = self._gateway
        server = gateway.raft.status().id
        yield from collector(gateway.raft).collect()
        yield from gateway.requests.families(server)
        for metric, value in zip(STATE, _state_of(gateway), strict=True):
            if value is not None:
                yield _one(metric, server, value)
        if isinstance(gateway.fsm, Sessions):
            ended = family(SESSIONS_ENDED, ["server", "why"])
            for why, count in gateway.fsm.ended.items():
                ended.add_metric([server, why], count)
            yield ended


def _one(metric: Metric, server: str, value: int) -> Any:
    found = family(metric, ["server"])
    found.add_metric([server], value)
    return found


def _state_of(gateway: Gateway) -> tuple[int | None, ...]:
    """A value for each of ``STATE``; None = the state machine here has no such thing."""
    store, sessions = gateway.store, gateway.fsm
    of_store: tuple[int | None, ...] = (None,) * 5
    if store is not None:
        sizes, lent = store.sizes(), store.lent()
        of_store = (*sizes, lent, max(sizes.tickets - lent, 0))
    if not isinstance(sessions, Sessions):
        return (*of_store, None, None)
    return (*of_store, len(sessions.open), sessions.repeated)


def exposition(gateway: Gateway) -> Answer:
    """All of it as text."""
    try:
        from prometheus_client import exposition
    except ImportError as error:
        raise Refusal(501, "metrics need one more package: pip install 'pyraft-consensus[server]'") from error
    text: bytes = exposition.generate_latest(_Everything(gateway))
    return Answer(200, text, {"content-type": exposition.CONTENT_TYPE_LATEST})
