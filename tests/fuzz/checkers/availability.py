"""Checks that a healthy quorum elects a leader and commits entries, even while other servers are faulty.

The check applies only to an undisturbed quorum. The links between its servers are neither cut nor slow, none
of its servers is paused, starved or slow or has lost its state, and no faulty server can send to it. The
timer restarts whenever the set of healthy servers changes, and it stops while a required thread is delayed.
"""

from collections.abc import Callable, Mapping
from itertools import permutations
from typing import Protocol

from pyraft.configuration import Configuration
from pyraft.core.state.node_state import RaftState
from pyraft.testing.checkers.futures import ApiCallChecker, ApiCallKind
from pyraft.testing.checkers.membership import ForeignLogChecker
from pyraft.testing.checkers.state import ClusterView, Observations
from pyraft.testing.sim.disk import DiskConditions
from pyraft.testing.sim.server import SimServer

from ..network import scripted_network

_ELECTIONS = 15
"""Election timeouts allowed for electing a leader. Split votes are rare, and each costs two timeouts."""
_SLACK = 1.0  # Virtual seconds allowed in addition to the election timeouts.
_MAX_HEALTHY_JITTER = 0.002  # Virtual seconds.
_HEALTHY_DISK = DiskConditions()


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    api_calls: ApiCallChecker
    foreign_logs: ForeignLogChecker


class AvailabilityChecker:
    """Measures how long a healthy quorum has gone without progress (I14, availability)."""

    def __init__(
        self, checker: _Checkers, cluster: ClusterView, on_violation: Callable[[str, str], None]
    ) -> None:
        self._checker = checker
        self._cluster = cluster
        self._on_violation = on_violation
        self._healthy: frozenset[str] = frozenset()
        self._excused: dict[str, float] = {}
        self._idle = 0.0  # Seconds in which the healthy servers could act but made no progress.
        self._target = (0, 0)  # The latest leader's term and the index that it must commit next.

    def tick(self, passed: float, excused: Mapping[str, float]) -> None:
        """Check for progress.

        Args:
            passed: Seconds since the previous check.
            excused: The total time for which each server has been delayed.
        """
        healthy = self._healthy_quorum()
        if healthy != self._healthy:
            self._healthy, self._idle = healthy, 0.0
        delayed_for = max((excused.get(id, 0.0) - self._excused.get(id, 0.0) for id in healthy), default=0.0)
        self._excused = dict(excused)
        if not healthy or self._has_progressed(healthy):
            self._idle = 0.0
            return
        self._idle += max(passed - delayed_for, 0.0)
        if self._idle > _SLACK + _ELECTIONS * self._cluster.config.election_timeout:
            self._on_violation(
                "I14",
                f"{', '.join(sorted(healthy))} form a healthy quorum, but no leader among them has committed "
                f"an entry for {self._idle:.1f} s\n{self._cluster.describe()}",
            )

    def _has_progressed(self, healthy: frozenset[str]) -> bool:
        """Return whether a healthy leader has committed up to ``_target``, and if so, set the next target.

        The target is the end of the leader's log at the time when progress was last seen. The election of a
        new leader sets a target but does not count as progress.
        """
        checker = self._checker
        for id in healthy:
            seen = checker.seen(id)
            if seen.role is RaftState.LEADER and seen.last_led_term == checker.last_term:
                term, index = self._target
                is_new = term != seen.last_led_term
                if not is_new and len(checker.committed) <= index:
                    return False
                self._target = seen.last_led_term, len(seen.logs) - 1
                return not is_new
        return False

    def _healthy_quorum(self) -> frozenset[str]:
        """Return the healthy servers if they form an undisturbed quorum, or else an empty set.

        They must be a majority in every configuration that any of them has, and no other server may be able
        to send to them.
        """
        cluster, network = self._cluster, self._cluster.network.conditions
        if cluster.is_recovering or network.loss or network.lateness or network.jitter > _MAX_HEALTHY_JITTER:
            return frozenset()
        if cluster.network.has_dead_snapshots:
            # The quorum may need the receiver, and the sender cannot yet know that the stream is dead.
            return frozenset()
        if cluster.scheduler.rules != sum(server.is_frozen for server in cluster.servers.values()):
            return frozenset()  # A scheduler rule is delaying threads, or will delay them once they start.
        healthy = [server for server in cluster.servers.values() if self._is_healthy(server)]
        checker = self._checker
        configurations = [checker.members, *(checker.seen(server.id).disk.members for server in healthy)]
        if not all(_is_majority(configuration, healthy) for configuration in configurations):
            return frozenset()
        if not all(
            scripted_network(cluster).is_link_healthy(a.address, b.address)
            for a, b in permutations(healthy, 2)
        ):
            return frozenset()
        others = [server for server in cluster.servers.values() if server not in healthy]
        if not all(self._is_silent(other, healthy) for other in others) or checker.api_calls.is_pending(
            ApiCallKind.RESTORE
        ):
            return frozenset()
        return frozenset(server.id for server in healthy)

    def _is_healthy(self, server: SimServer) -> bool:
        cluster, disk = self._cluster, server.disk
        if not server.is_serving or server.is_frozen or server.clock.held_after_read is not None:
            return False
        conditions = disk.conditions
        is_disk_healthy = (
            conditions.commit_time <= _HEALTHY_DISK.commit_time
            and not (conditions.stall or conditions.io_error or conditions.full or conditions.late_return)
            and not (disk.is_full or (disk.slow_by and cluster.now < disk.slow_until))
        )
        return is_disk_healthy and not (
            self._checker.is_lost(server)
            or self._checker.awaits_admission(server)
            or self._checker.foreign_logs.is_foreign(server.id)
        )

    def _is_silent(self, other: SimServer, healthy: list[SimServer]) -> bool:
        """Return whether no message from ``other`` can reach any of the healthy servers."""
        if not other.is_serving or other.is_frozen:
            return True
        return not any(self._cluster.network.reachable(other.address, server.address) for server in healthy)


def _is_majority(configuration: Configuration, servers: list[SimServer]) -> bool:
    """Return whether a majority of the voters is among ``servers``, at their configured addresses."""
    addresses = {server.id: server.address for server in servers}
    voters = configuration.voters
    return 2 * sum(addresses.get(voter.id) == voter.address for voter in voters) > len(voters)
