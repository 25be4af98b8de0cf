"""The Prometheus metrics at ``/metrics``, which cover the Raft server, client requests and the state machine."""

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

REQUESTS = Metric("requests_total", COUNTER, TIMES, "Client requests that this server has responded to.")
REQUEST_SECONDS = Metric(
    "request_seconds", HISTOGRAM, SECONDS, "Time from receiving a request to its response, excluding streams."
)
WATCHERS = Metric("watchers", GAUGE, TIMES, "Open streams of key changes and grants on this server.")
WATCHES_RESTARTED = Metric(
    "watches_restarted_total",
    COUNTER,
    TIMES,
    "Watches that were reset with a full snapshot, because they fell too far behind or a backup was "
    "restored.",
)
STATE = (
    Metric("keys", GAUGE, TIMES, "Keys in the key-value store."),
    Metric(
        "state_bytes",
        GAUGE,
        BYTES,
        "Approximate memory used by the keys, values and queue items in the key-value store.",
    ),
    Metric("tickets", GAUGE, TIMES, "Granted and waiting requests for locks and queue items."),
    Metric("loans", GAUGE, TIMES, "Locks and queue items that are currently granted."),
    Metric("waiting_for_loans", GAUGE, TIMES, "Requests that are waiting for a lock or a queue item."),
    Metric("sessions", GAUGE, TIMES, "Open client sessions."),
    Metric(
        "commands_repeated_total",
        COUNTER,
        TIMES,
        "Retried commands that were deduplicated. Each server counts them as it applies the log.",
    ),
)
SESSIONS_ENDED = Metric(
    "sessions_ended_total",
    COUNTER,
    TIMES,
    'Ended sessions by reason: "client" (closed by the client), "silence" (expired), "ttl" (the TTL of a '
    "key elapsed).",
)
SERVER_METRICS = (REQUESTS, REQUEST_SECONDS, WATCHERS, WATCHES_RESTARTED, *STATE, SESSIONS_ENDED)
"""The metrics that ``/metrics`` exports in addition to those of ``pyraft.metrics.collector``."""


class Requests:
    """Request counts and latencies by route.

    ``add`` is thread-safe, because in-process clients run their own event loops.

    Attributes:
        watchers: The number of open event streams.
        watches_restarted: The number of times that a watch was reset with a full snapshot.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self.watchers = 0
        self.watches_restarted = 0
        self._counts: Counter[tuple[str, int]] = Counter()
        self._seconds: dict[str, Histogram] = {}

    def add(self, route: str, code: int, seconds: float) -> None:
        """Record a request to ``route`` that completed with the status ``code``."""
        with self._lock:
            self._counts[route, code] += 1
            histogram = self._seconds.get(route)
            if histogram is None:
                histogram = self._seconds[route] = Histogram()
            histogram.add(seconds)

    def families(self, server: str) -> Iterator[Any]:
        """Yield the counters as ``prometheus_client`` metric families."""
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
    """A stand-in for a Prometheus registry, so that the application's global registry is not modified."""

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
    """Return a value for each metric in ``STATE``, or None where it does not apply to the state machine."""
    store, sessions = gateway.store, gateway.fsm
    of_store: tuple[int | None, ...] = (None,) * 5
    if store is not None:
        sizes, lent = store.sizes(), store.lent()
        of_store = (*sizes, lent, max(sizes.tickets - lent, 0))
    if not isinstance(sessions, Sessions):
        return (*of_store, None, None)
    return (*of_store, len(sessions.open), sessions.repeated)


def exposition(gateway: Gateway) -> Answer:
    """Return all metrics in the Prometheus text format."""
    try:
        from prometheus_client import exposition
    except ImportError as error:
        raise Refusal(
            501, "metrics require the package prometheus_client: pip install 'pyraft-consensus[server]'"
        ) from error
    text: bytes = exposition.generate_latest(_Everything(gateway))
    return Answer(200, text, {"content-type": exposition.CONTENT_TYPE_LATEST})
