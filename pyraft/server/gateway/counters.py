"""Counters of client requests and event streams, which ``/metrics`` exports."""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

from ...metrics import COUNTER, GAUGE, HISTOGRAM, SECONDS, TIMES, Histogram, Metric, buckets_of, family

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


class RequestCounters:
    """Request counts and latencies by route.

    ``add`` is thread-safe, because in-process clients run their own event loops.

    Attributes:
        total: The number of completed requests.
        watchers: The number of open event streams.
        exports: The number of exports that are being sent.
        watches_restarted: The number of times that a watch was reset with a full snapshot.
    """

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self.total = 0
        self.watchers = 0
        self.exports = 0
        self.watches_restarted = 0
        self._counts: defaultdict[tuple[str, int], int] = defaultdict(int)
        self._seconds: defaultdict[str, Histogram] = defaultdict(Histogram)

    def has_watchers(self) -> bool:
        return self.watchers > 0

    def add(self, route: str, code: int, seconds: float) -> None:
        """Record a request to ``route`` that completed with the status ``code``."""
        with self._lock:
            self.total += 1
            self._counts[route, code] += 1
            self._seconds[route].add(seconds)

    def families(self, server: str) -> Iterator[Any]:
        """Yield the counters as ``prometheus_client`` metric families."""
        with self._lock:
            totals = dict(self._counts)
            buckets = {route: buckets_of(histogram) for route, histogram in self._seconds.items()}
        counts = family(REQUESTS, ["server", "route", "code"])
        for (route, code), count in totals.items():
            counts.add_metric([server, route, str(code)], count)
        seconds = family(REQUEST_SECONDS, ["server", "route"])
        for route, route_buckets in buckets.items():
            seconds.add_metric([server, route], *route_buckets)
        yield counts
        yield seconds
        yield single_value(WATCHERS, server, self.watchers)
        yield single_value(WATCHES_RESTARTED, server, self.watches_restarted)


def single_value(metric: Metric, server: str, value: float) -> Any:
    metric_family = family(metric, ["server"])
    metric_family.add_metric([server], value)
    return metric_family
