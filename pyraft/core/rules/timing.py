"""Rules for timeouts and backoff. Callers pass in the times and the random number generator."""

from collections.abc import Collection
lazy import random

from .election import majority
lazy from ...config import Config

MIN_BACKOFF = 0.01
"""The delay in seconds before the first retry of a failed request."""
_MAX_ADAPTIVE_TIMEOUTS = 30

MAX_TIME_AHEAD = 60.0
"""The seconds by which ``CommandContext.now`` may be ahead of a member's wall clock before a clock counts as wrong."""


def randomized(minimum: float, rng: random.Random) -> float:
    """Return a random duration in ``[minimum, 2 * minimum)``.

    Randomized timeouts make split votes rare and quick to resolve (§5.2).
    """
    return minimum * (1.0 + rng.random())


def heartbeat_interval(heartbeat_timeout: float, rng: random.Random) -> float:
    """Return the seconds until the next heartbeat: between a tenth and a fifth of the heartbeat timeout."""
    return randomized(heartbeat_timeout / 10, rng)


def check_quorum_timeout(config: Config) -> float:
    """Return the seconds for which a peer's response counts as recent.

    Heartbeats are sent one at a time and count from when they were sent, so this must outlast two round trips.
    A shorter time would gain nothing, because no follower times out any sooner.
    """
    return config.heartbeat_timeout


def adaptive_timeout(config: Config, latest_s: float) -> float:
    """Return the seconds to wait for an operation that took ``latest_s`` seconds the last time.

    With a fixed timeout, a disk or link that is always slower would look as if it had failed.
    """
    return min(config.election_timeout + 2 * latest_s, _MAX_ADAPTIVE_TIMEOUTS * config.election_timeout)


def backoff_delay(failures: int, maximum: float) -> float:
    """Return the retry delay in seconds after consecutive ``failures``, doubling each time up to a maximum."""
    if failures <= 0:
        return 0.0
    return float(min(maximum, MIN_BACKOFF * 2 ** min(failures - 1, 16)))


def quorum_contact(contacts: Collection[float]) -> float:
    """Return the latest time ``t`` such that a quorum of the voters has a contact time of ``t`` or later.

    Args:
        contacts: For each voter, the send time of the latest request that it responded to.
    """
    if not contacts:
        return float("inf")
    ordered = sorted(contacts, reverse=True)
    return ordered[majority(len(ordered)) - 1]


def check_quorum_deadline(contacts: Collection[float], lease: float) -> float:
    """Return the time at which the leader must step down unless more voters respond.

    Source: dissertation §6.2 (a leader that cannot reach a quorum steps down) and §6.4.1 (time is measured
    from when the request was sent).

    Args:
        contacts: As for ``quorum_contact``. The leader passes the current time for itself.
        lease: The number of seconds for which a response counts as recent.
    """
    return quorum_contact(contacts) + lease


def pause_grace_period(heartbeat_timeout: float, lease: float) -> float:
    """Return the seconds for one more round of heartbeats, which a leader gets after its process was paused.

    Half of ``heartbeat_timeout`` is the longest round trip that ``check_quorum_timeout`` (here ``lease``) allows.
    """
    return min(heartbeat_timeout / 2, lease)
