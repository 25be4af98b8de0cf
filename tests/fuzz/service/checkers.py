"""Check the results that the clients received against the committed log.

docs/design/simulator.md states each invariant in full.
"""

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from pyraft.errors import ConflictError, NotAppliedError, StateFullError
from pyraft.testing.sim.violation import Violation

from .actors import EXPECTED_ERRORS, is_denial, is_version_too_low
from .history import LOCKS, History, Holding, Keys, Write
from .timeline import ClockLog, Timeline

MAX_RATE = 1.05  # A TTL assumes that the leader's clock runs at most this much faster than the client's.
_ROUNDING = 0.001  # seconds
_MIN_RATE = 0.9  # The speed of the slowest clock that can measure ``max_age``.


class Evidence(NamedTuple):
    """Everything that is known about a finished run."""

    history: History
    timeline: Timeline
    clocks: ClockLog


def _describe(write: Write) -> str:
    return f"the command {write.command!r} that {write.client} sent at {write.called:.6f}"


def check_writes(run: Evidence) -> None:
    """Check that each write is applied at most once, in order, and as its outcome reports."""
    latest: dict[str, int] = {}
    for write in run.history.writes:
        applied, error = run.timeline.applied.get(write.command, []), write.error
        if len(applied) > 1:
            indexes = [execution.log_index for execution in applied]
            raise Violation("exactly once", f"{_describe(write)} was applied at each of {indexes}")
        is_rejected = is_denial(error) or is_version_too_low(error)
        if error is not None and not isinstance(error, (ConflictError, *EXPECTED_ERRORS)) and not is_rejected:
            raise Violation("outcome", f"{_describe(write)} failed with {error!r}")
        # Only the limit on sessions rejects a command before it reaches the store.
        is_full = isinstance(error, StateFullError) and error.what != "sessions"
        is_acknowledged = error is None or is_full or isinstance(error, ConflictError)
        if is_acknowledged and (not applied or run.timeline.times[applied[0].log_index] > write.returned):
            raise Violation("outcome", f"{_describe(write)} was acknowledged without having been applied")
        if not applied:
            continue
        index, result = applied[0]
        if (isinstance(error, NotAppliedError | StateFullError) and not is_full) or is_rejected:
            raise Violation("outcome", f"{_describe(write)} is entry {index}, but failed with {error!r}")
        if is_acknowledged and repr(error or write.result) != repr(result):
            reported = error or write.result
            raise Violation("outcome", f"{_describe(write)} returned {reported!r} instead of {result!r}")
        if index < latest.get(write.client, 0):
            raise Violation("exactly once", f"{_describe(write)} was applied before an earlier command")
        latest[write.client] = index


def _find_state(timeline: Timeline, found: Keys, key: str | None, first: int, time: float) -> int | None:
    """Return the first index from ``first`` on that was committed by ``time`` and explains a read."""
    index, last = first, timeline.index_at(time)
    while index <= last:
        keys = timeline.keys[index]
        if keys == found if key is None else keys.get(key) == found.get(key):
            return index
        index = timeline.keys.after(index)  # A restore may skip far too many indexes to visit them.
    return None


def check_reads(run: Evidence) -> None:
    """Check that each read returns a committed state that is no older than its ``max_age`` allows."""
    timeline = run.timeline
    for read in run.history.reads:
        first = timeline.index_at(read.called - read.max_age / _MIN_RATE)
        if _find_state(timeline, read.found, read.key, first, read.returned) is None:
            raise Violation(
                "max_age" if read.max_age else "linearizability",
                f"{read.client} read {read.key or 'all keys'} at {read.called:.6f} with "
                f"max_age={read.max_age:g} and got {read.found}, which matches no state from entry {first} "
                f"to entry {timeline.index_at(read.returned)}",
            )


def check_watches(run: Evidence) -> None:
    """Check that a watch starts with a current state, and then passes through committed states in order."""
    reached: dict[str, int] = {}
    for view in run.history.views:
        first = max(reached.get(view.client, 0), run.timeline.index_at(view.started))
        index = _find_state(run.timeline, view.found, None, first, view.returned)
        if index is None:
            raise Violation(
                "watch",
                f"the watch of {view.client} showed {view.found} at {view.returned:.6f}, which matches no "
                f"state from entry {first} to entry {run.timeline.index_at(view.returned)}",
            )
        reached[view.client] = index


def check_mappings(run: Evidence) -> None:
    """Check that a mapping shows its own acknowledged write, unless a restore has replaced it."""
    for write, read_at in run.history.unseen_writes:
        if not any(write.result < index <= run.timeline.index_at(read_at) for index in run.timeline.restores):
            raise Violation("watch", f"the mapping did not show {_describe(write)} at {read_at:.6f}")


def check_ttls(run: Evidence) -> None:
    """Check that no key expires before its TTL has passed."""
    timeline = run.timeline
    for write in run.history.writes:
        for index, _ in timeline.applied.get(write.command, []):
            if write.ttl and index in timeline.expired:
                start, end = timeline.times[index], timeline.times[timeline.expired[index]]
                if end - start + run.clocks.excess(start, end, MAX_RATE) < write.ttl / MAX_RATE:
                    raise Violation(
                        "ttl", f"{_describe(write)} with ttl={write.ttl:g} expired after {end - start:.3f} s"
                    )


def check_remaining_ttls(run: Evidence) -> None:
    """Check that a read reports a TTL exactly for the keys that have one, and never less than is left."""
    timeline = run.timeline
    for read in run.history.ttl_reads:
        if timeline.restores and timeline.times[timeline.restores[0]] <= read.returned:
            continue  # A restore gives a TTL to ephemeral keys, and brings revisions from another history.
        index, ttl = timeline.lifetimes.get((read.key, read.revision), (0, None))
        if ttl is None or read.ttl is None:
            # A read that overlaps the end of a session reports 0 for its ephemeral keys.
            if ttl is not None or read.ttl:
                raise Violation("ttl", f"{read} is wrong, because the key has ttl={ttl}")
            continue
        start, end = timeline.times[index], read.returned
        max_age = (end - start + run.clocks.excess(start, end, MAX_RATE)) * MAX_RATE
        if not ttl - max_age - _ROUNDING <= read.ttl <= ttl + _ROUNDING:
            raise Violation("ttl", f"{read} is wrong for ttl={ttl:g} after {end - start:.3f} s")


def check_sessions(run: Evidence) -> None:
    """Check that no session expires, or could expire, while its client may rely on it."""
    for promise in run.history.promises:
        rate = MAX_RATE * promise.clock_rate
        if promise.until > promise.served + promise.ttl / rate:
            raise Violation("ttl", f"a leader with a fast clock could expire the session despite {promise}")
        index = run.timeline.timed_out.get((promise.session, promise.ttl))
        if index is None:
            continue
        since, expired_at = promise.until - 2 * promise.ttl, run.timeline.times[index]
        if (
            expired_at < promise.until
            and expired_at + run.clocks.excess(since, promise.until, rate) < promise.until
        ):
            raise Violation("ttl", f"entry {index} expired a session at {expired_at:.6f} despite {promise}")


def _guaranteed_end(run: Evidence, holding: Holding) -> float:
    """Return the end of a holding, less the time by which the servers' clocks broke their bound."""
    since = holding.end - 2 * holding.ttl
    excess = run.clocks.excess(since, holding.end, MAX_RATE * holding.clock_rate)
    return min(holding.promised - excess, holding.given_up)


def check_grants(run: Evidence) -> None:
    """Check mutual exclusion by the holders' own clocks, and that fencing tokens increase."""
    by_resource: dict[tuple[str, bytes | None], list[tuple[Holding, float]]] = {}
    for holding in run.history.holdings:
        end = _guaranteed_end(run, holding)
        if end <= holding.start:
            continue
        job = run.timeline.jobs.jobs.get(holding.item or b"")
        if job is not None and job.was_revived and run.timeline.restores:
            continue  # A restore does not recognize an item that was requeued as a dead letter.
        earlier = by_resource.setdefault((holding.name, holding.item), [])
        others = [other for other, other_end in earlier if other_end > holding.start]
        if len(others) >= LOCKS.get(holding.name, 1):
            raise Violation("exclusion", f"{holding} overlaps with {others}")
        earlier.append((holding, end))
        index = run.timeline.revoked.get((holding.name, holding.token))
        if index is not None and run.timeline.times[index] < end:
            raise Violation(
                "exclusion", f"entry {index} revoked {holding} at {run.timeline.times[index]:.6f}"
            )
    for (name, _), holdings in by_resource.items():
        for (before, _), (after, _) in pairwise(holdings):
            if LOCKS.get(name, 1) == 1 and after.token <= before.token:
                raise Violation("fencing", f"the token of {after} does not exceed that of {before}")


def check_queue(run: Evidence) -> None:
    """Check that an item leaves the queue if and only if a worker has acknowledged that item."""
    timeline, holdings = run.timeline, run.history.holdings
    for index, item in timeline.removed:
        if not any(job.item == item and job.acked <= timeline.times[index] for job in holdings):
            raise Violation("queue", f"entry {index} removed the item {item!r}, which no worker acknowledged")
    for job in holdings:
        if job.is_ack_confirmed and not any(
            item == job.item and timeline.times[index] >= job.acked for index, item in timeline.removed
        ):
            raise Violation("queue", f"done() succeeded for {job}, but did not remove the item")


def check_jobs(run: Evidence) -> None:
    """Check that no delay ends early, that limits are respected, and that every acknowledged put added its item."""
    timeline = run.timeline
    for fault in timeline.jobs.faults:
        raise Violation("queue", fault)
    for item in run.history.jobs:
        if item not in timeline.jobs.jobs:
            raise Violation("queue", f"the put of {item!r} was acknowledged, but added no item")
    for item, job in timeline.jobs.jobs.items():
        start, end = timeline.times[job.put], timeline.times[job.available or job.put]
        if job.available and end - start + run.clocks.excess(start, end, MAX_RATE) < job.delay / MAX_RATE:
            raise Violation("queue", f"{item!r} with delay={job.delay:g} was ready after {end - start:.3f} s")


def check_waiters(run: Evidence) -> None:
    """Check that no client waits for a lock or a queue item that is available."""
    for index, name in run.timeline.stalled:
        raise Violation("queue", f"after entry {index}, a client waits for {name!r} although it is available")


CHECKS: tuple[Callable[[Evidence], None], ...] = (
    check_writes,
    check_reads,
    check_watches,
    check_mappings,
    check_ttls,
    check_remaining_ttls,
    check_sessions,
    check_grants,
    check_queue,
    check_jobs,
    check_waiters,
)
"""The checks that run at the end of every run."""
