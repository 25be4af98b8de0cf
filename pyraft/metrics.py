"""What a server counts: plain numbers, written by one thread each and read by anybody.

``METRICS`` is the table of all names.  Read ``Raft.metrics()``, or let Prometheus do so: ``collector``.

Times are counted per batch or request and never per command, with a clock that nothing is
decided by, so that counting costs next to nothing and changes nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Protocol, cast

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

COUNTER = "counter"
GAUGE = "gauge"
HISTOGRAM = "histogram"

ENTRIES = "entries"
BYTES = "bytes"
SECONDS = "seconds"
TIMES = "times"


@dataclass(frozen=True, slots=True)
class Metric:
    """One row: a name, its kind, its unit and what it says.

    A counter only grows, a gauge is what it is now.  A histogram named ``x`` is several numbers:
    ``x_count``, how many were measured; ``x_sum``, all of them together; and for each of
    ``BOUNDS`` ``x_le_<bound>``, how many of them were at most that.
    """

    name: str
    kind: str
    unit: str
    meaning: str


METRICS = (
    Metric("elections_total", COUNTER, TIMES, "This server stood for election, pre-votes not counted."),
    Metric("leaderships_total", COUNTER, TIMES, "This server became leader."),
    Metric("appended_entries_total", COUNTER, ENTRIES, "Appended by this server as leader."),
    Metric("appended_batches_total", COUNTER, TIMES, "It wrote its log as leader; entries share that."),
    Metric("received_entries_total", COUNTER, ENTRIES, "Stored by this server as follower."),
    Metric(
        "apply_errors_total",
        COUNTER,
        TIMES,
        "A command was answered with an exception of apply's or apply_batch's, on any server that applied it.",
    ),
    Metric(
        "unread_apply_errors_total",
        COUNTER,
        TIMES,
        "Of these: the caller let go of the future without a look.",
    ),
    Metric("rejected_rpcs_total", COUNTER, TIMES, "A request was turned away: too many bytes waited."),
    Metric(
        "foreign_logs_total",
        COUNTER,
        TIMES,
        "A server turned out to have another cluster's log, or a damaged one; or this one has.",
    ),
    Metric(
        "main_lateness_seconds",
        GAUGE,
        SECONDS,
        "How late the main thread woke for its latest timer: time it waited for the interpreter.",
    ),
    Metric("main_lateness_max_seconds", GAUGE, SECONDS, "The largest lateness since the start."),
    Metric(
        "log_write_latest_seconds", GAUGE, SECONDS, "How long the latest log write took, or has taken so far."
    ),
    Metric("log_write_max_seconds", GAUGE, SECONDS, "The longest log write since the start."),
    Metric("proposals_waiting", GAUGE, ENTRIES, "Commands accepted by apply() and not yet in the log."),
    Metric("proposals_waiting_bytes", GAUGE, BYTES, "Their bytes."),
    Metric("unapplied_entries", GAUGE, ENTRIES, "Committed, and not applied by the FSM yet."),
    Metric(
        "queue_seconds",
        HISTOGRAM,
        SECONDS,
        "How long about the oldest command of each batch waited before the leader took it.",
    ),
    Metric("log_write_seconds", HISTOGRAM, SECONDS, "Each log write, on leaders and followers."),
    Metric(
        "replication_seconds",
        HISTOGRAM,
        SECONDS,
        "From sending entries to a peer to its answer that they are durable, each request.",
    ),
    Metric("commit_seconds", HISTOGRAM, SECONDS, "From appending to committing, each entry of this leader."),
    Metric("apply_seconds", HISTOGRAM, SECONDS, "The FSM's time for the entries that it gets at once."),
    Metric("read_round_seconds", HISTOGRAM, SECONDS, "Each question for a read index; reads share them."),
    Metric("capture_seconds", HISTOGRAM, SECONDS, "Each FSM.snapshot(): commands wait for it."),
    Metric("snapshot_seconds", HISTOGRAM, SECONDS, "Writing each snapshot that this server took."),
    Metric("restore_seconds", HISTOGRAM, SECONDS, "Each FSM.restore() while running: commands wait for it."),
)

STATUS_METRICS = (
    Metric("is_leader", GAUGE, TIMES, "1 on the server that leads, 0 on the others."),
    Metric("term", GAUGE, TIMES, "The latest term that this server knows."),
    Metric("last_index", GAUGE, ENTRIES, "Where its log ends."),
    Metric("applied_index", GAUGE, ENTRIES, "The latest entry that its state machine has applied."),
    Metric("problems", GAUGE, TIMES, "How many things are wrong; Raft.status().problems has them in words."),
    Metric(
        "peer_behind_entries",
        GAUGE,
        ENTRIES,
        "Entries of the leader's log that a peer is not known to have; only the leader says it.",
    ),
)
"""What ``collector`` has beside ``METRICS``: out of ``Raft.status()``."""

BOUNDS = tuple(digit * 10.0**power for power in range(-5, 2) for digit in (1, 2, 5))
"""Of every histogram, in seconds: 10 µs to 50 s.  What is longer counts in ``_count`` only."""

_LE = tuple(f"_le_{bound:.5f}".rstrip("0").rstrip(".") for bound in BOUNDS)
"""What stands behind a histogram's name for each bound: "_le_0.00001" to "_le_50"."""


class Histogram:
    """How many measurements fell between the bounds.  One thread writes."""

    __slots__ = ("counts", "sum")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.sum = 0.0

    def add(self, seconds: float, count: int = 1) -> None:
        """Note ``count`` measurements of ``seconds`` each."""
        self.counts[bisect_left(BOUNDS, seconds)] += count
        self.sum += seconds * count

    def numbers(self, name: str) -> Iterator[tuple[str, int | float]]:
        """What ``Raft.metrics()`` has of it."""
        *upto, total = accumulate(self.counts)
        yield f"{name}_count", total
        yield f"{name}_sum", self.sum
        for suffix, count in zip(_LE, upto, strict=True):
            yield name + suffix, count


def quantile(numbers: Mapping[str, int | float], name: str, share: float) -> float | None:
    """About how many seconds the share ``share`` (0.99: all but one in a hundred) took at most.

    Exact to the bounds of the histogram ``name``, interpolated in between; None if it counted
    nothing.  Give the differences of two ``Raft.metrics()`` to look at the time between them.

    Raises:
        KeyError: ``numbers`` has no such histogram.
    """
    wanted = share * numbers[f"{name}_count"]
    if not wanted:
        return None
    lower, before = 0.0, 0.0
    for bound, suffix in zip(BOUNDS, _LE, strict=True):
        upto = numbers[name + suffix]
        if upto >= wanted:
            return lower + (bound - lower) * (wanted - before) / (upto - before)
        lower, before = bound, upto
    return BOUNDS[-1]


_HISTOGRAMS = tuple(metric.name for metric in METRICS if metric.kind == HISTOGRAM)
_NO_NUMBERS = (*_HISTOGRAMS, "on_entries", "log_write_began_at")


class Metrics:
    """The numbers of one server; the table's gauges about queues are read when asked for.

    Attributes:
        on_entries: whom to tell of entries, if anybody: see ``Raft.follow_entries``.
        log_write_began_at: when a follower began the log write that is under way; None if there is none.
    """

    __slots__ = (
        "appended_batches_total",
        "appended_entries_total",
        "apply_errors_total",
        "apply_seconds",
        "capture_seconds",
        "commit_seconds",
        "elections_total",
        "foreign_logs_total",
        "leaderships_total",
        "log_write_began_at",
        "log_write_latest_seconds",
        "log_write_max_seconds",
        "log_write_seconds",
        "main_lateness_max_seconds",
        "main_lateness_seconds",
        "on_entries",
        "queue_seconds",
        "read_round_seconds",
        "received_entries_total",
        "rejected_rpcs_total",
        "replication_seconds",
        "restore_seconds",
        "snapshot_seconds",
        "unread_apply_errors_total",
    )

    def __init__(self) -> None:
        self.on_entries: Callable[[str, int, int, float], None] | None = None
        self.log_write_began_at: float | None = None
        self.elections_total = 0
        self.leaderships_total = 0
        self.appended_entries_total = 0
        self.appended_batches_total = 0
        self.received_entries_total = 0
        self.rejected_rpcs_total = 0
        self.apply_errors_total = 0  # the FSM thread's
        self.unread_apply_errors_total = 0  # counted in raised.py; Raft.metrics() fills it in
        self.foreign_logs_total = 0
        self.main_lateness_seconds = 0.0
        self.main_lateness_max_seconds = 0.0
        self.log_write_latest_seconds = 0.0
        self.log_write_max_seconds = 0.0
        # The main thread's:
        self.queue_seconds = Histogram()
        self.log_write_seconds = Histogram()
        self.replication_seconds = Histogram()
        self.commit_seconds = Histogram()
        # The FSM thread's:
        self.apply_seconds = Histogram()
        self.capture_seconds = Histogram()
        self.restore_seconds = Histogram()
        # The read thread's and the snap thread's:
        self.read_round_seconds = Histogram()
        self.snapshot_seconds = Histogram()

    def main_woke_late(self, seconds: float) -> None:
        """Main thread only."""
        self.main_lateness_seconds = seconds
        if seconds > self.main_lateness_max_seconds:
            self.main_lateness_max_seconds = seconds

    def log_written(self, seconds: float, first: int = 0, last: int = 0) -> None:
        """Entries ``first`` to ``last`` are durable here.  Main thread only."""
        if self.on_entries is not None:
            self.on_entries("write", first, last, seconds)
        self.log_write_seconds.add(seconds)
        self.log_write_latest_seconds = seconds
        self.log_write_began_at = None
        if seconds > self.log_write_max_seconds:
            self.log_write_max_seconds = seconds

    def applied(self, seconds: float, first: int, last: int) -> None:
        """The state machine has these entries.  FSM thread only."""
        if self.on_entries is not None:
            self.on_entries("apply", first, last, seconds)
        self.apply_seconds.add(seconds)

    def as_dict(self) -> dict[str, int | float]:
        """All of them, in a dict of its own."""
        numbers: dict[str, int | float] = {
            name: getattr(self, name) for name in self.__slots__ if name not in _NO_NUMBERS
        }
        for name in _HISTOGRAMS:
            histogram: Histogram = getattr(self, name)
            numbers.update(histogram.numbers(name))
        return numbers


# For Prometheus

PREFIX = "pyraft_"


class Measured(Protocol):
    """A ``Raft``."""

    def status(self) -> Any:
        """Return the server's status, as ``Raft.status`` does."""

    def metrics(self) -> dict[str, int | float]:
        """Return the current value of each metric, as ``Raft.metrics`` does."""


def collector(raft: Measured, *more: Measured) -> Collector:
    """All numbers of one server, or of several in one process, for a registry of prometheus_client's.

    Each name of ``METRICS`` and ``STATUS_METRICS`` gets the prefix ``pyraft_`` and the label ``server``.
    Give a registry one collector: two would have the same names.  It needs the package prometheus-client,
    which comes with the extra ``server``.
    """
    return cast("Collector", _Collector((raft, *more)))


class _Collector:
    """Reads the numbers when somebody asks for them."""

    def __init__(self, rafts: tuple[Measured, ...]) -> None:
        import prometheus_client  # noqa: F401  (now, and not at the first look at the numbers)

        self._rafts = rafts

    def describe(self) -> list[Any]:
        """The names; servers that have not started have no numbers yet."""
        return list(_families({}, {}))

    def collect(self) -> list[Any]:
        found = {raft.status().id: raft for raft in self._rafts}
        numbers = {id: raft.metrics() for id, raft in found.items()}
        return list(_families(numbers, {id: _numbers_of(raft) for id, raft in found.items()}))


def _numbers_of(raft: Measured) -> dict[str, dict[str, int]]:
    """``STATUS_METRICS`` by name, each by peer; "" where there is none."""
    status = raft.status()
    peers = {id: max(status.last_index - peer.match, 0) for id, peer in status.peers.items()}
    return {
        "is_leader": {"": int(status.leader_id == status.id)},
        "term": {"": status.term},
        "last_index": {"": status.last_index},
        "applied_index": {"": status.applied_index},
        "problems": {"": len(status.problems)},
        "peer_behind_entries": peers,
    }


def _families(
    numbers: Mapping[str, Mapping[str, int | float]], states: Mapping[str, Mapping[str, Mapping[str, int]]]
) -> Iterator[Any]:
    """What prometheus_client wants, for the numbers of each server by its id."""
    for metric in METRICS:
        found = family(metric, ["server"])
        for id, all in numbers.items():
            if metric.kind == HISTOGRAM:
                found.add_metric([id], *_buckets(all, metric.name))
            else:
                found.add_metric([id], all[metric.name])
        yield found
    for metric in STATUS_METRICS:
        has_peers = metric.name.startswith("peer_")
        found = family(metric, ["server", "peer"] if has_peers else ["server"])
        for id, state in states.items():
            for peer, value in state[metric.name].items():
                found.add_metric([id, peer] if has_peers else [id], value)
        yield found


def family(metric: Metric, labels: list[str]) -> Any:
    """An empty family of prometheus_client's for ``metric``."""
    from prometheus_client import core

    kinds = {
        COUNTER: core.CounterMetricFamily,
        GAUGE: core.GaugeMetricFamily,
        HISTOGRAM: core.HistogramMetricFamily,
    }
    return kinds[metric.kind](PREFIX + metric.name, metric.meaning, labels=labels)


def _buckets(numbers: Mapping[str, int | float], name: str) -> tuple[list[tuple[str, float]], float]:
    """The histogram ``name`` as prometheus_client takes it: counts up to each bound, and the sum."""
    buckets = [
        (f"{bound:g}", float(numbers[name + suffix])) for bound, suffix in zip(BOUNDS, _LE, strict=True)
    ]
    return [*buckets, ("+Inf", float(numbers[f"{name}_count"]))], float(numbers[f"{name}_sum"])


def buckets_of(histogram: Histogram) -> tuple[list[tuple[str, float]], float]:
    """The same of one that is not a server's."""
    return _buckets(dict(histogram.numbers("")), "")
