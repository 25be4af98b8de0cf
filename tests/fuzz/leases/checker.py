"""The check that no lease ends within its TTL after the start of a successful renewal."""

from collections import defaultdict
from typing import NamedTuple

from pyraft.testing.cluster import SimCluster


class Moment(NamedTuple):
    """A virtual time, and the reading of each server's clock at that time."""

    time: float
    clocks: dict[str, float]


class _Renewal(NamedTuple):
    start: Moment
    end: float


class _Expiry(NamedTuple):
    applied: Moment
    decided_by: str


class PromiseChecker:
    """Compares each successful renewal with each expiry of the same name, whichever of them is reported first.

    A lease is measured on the clock of the server that ended it, because faults make clocks drift and leap.
    """

    def __init__(self, cluster: SimCluster, ttl: float) -> None:
        self._cluster, self._ttl = cluster, ttl
        self.renewals: defaultdict[str, list[_Renewal]] = defaultdict(list)
        self.expiries: defaultdict[str, list[_Expiry]] = defaultdict(list)
        self._registered_at: defaultdict[str, list[float]] = defaultdict(list)

    def now(self) -> Moment:
        clocks = {id: each.clock.read() + each.clock.slept for id, each in self._cluster.servers.items()}
        return Moment(self._cluster.now, clocks)

    def registered(self, name: str) -> None:
        """Record that the first server has applied a command that lists ``name``."""
        self._registered_at[name].append(self._cluster.now)

    def renewed(self, name: str, start: Moment) -> None:
        """Record that a call of ``renew`` at ``start`` has returned True."""
        self.renewals[name].append(renewal := _Renewal(start, self._cluster.now))
        for expiry in self.expiries[name]:
            self._compare(name, renewal, expiry)

    def expired(self, name: str, decided_by: str) -> None:
        """Record that the first server has applied an expiry."""
        self.expiries[name].append(expiry := _Expiry(self.now(), decided_by))
        for renewal in self.renewals[name]:
            self._compare(name, renewal, expiry)

    def _compare(self, name: str, renewal: _Renewal, expiry: _Expiry) -> None:
        applied, server = expiry
        if any(applied.time <= at <= renewal.end for at in self._registered_at[name]):
            return  # The renewal may belong to the next registration.
        if server not in renewal.start.clocks:
            return  # The server was added later.
        lasted = applied.clocks[server] - renewal.start.clocks[server]
        if lasted < self._ttl:
            self._cluster.checker.violate(
                "early expiry",
                f"{server} ended the lease of {name} {lasted:.3f} s after the start of a successful renewal, "
                f"but the TTL is {self._ttl:g} s",
            )
