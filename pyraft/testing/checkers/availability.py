"""Checks that a healthy quorum elects a leader and commits entries, even while other servers are faulty.

The simulation knows what makes a quorum unhealthy: links that are cut or slow, servers that are paused,
starved, slow or have lost their state, and other servers that are faulty but can still send to it. The timer
restarts whenever the set of healthy servers changes, and it stops while a required thread is delayed.

``can_elect`` decides from the contents of their disks whether a set of servers can elect a leader. A majority
of the committed configuration is neither necessary nor sufficient, because each candidate uses the latest
configuration in its own log (dissertation §4.1).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import permutations
from typing import Protocol

from ...configuration import Configuration
from ...core.rules.election import LogPosition
from ...core.state.node_state import RaftState
from ..sim.disk import DiskConditions
from ..sim.server import SimServer
from .futures import Kind, QuestionWatch
from .membership import StrangerWatch
from .state import ClusterView, Observations, Seen

_ELECTIONS = 15
"""Election timeouts allowed for electing a leader. Split votes are rare, and each costs two timeouts."""
_SLACK = 1.0  # Virtual seconds.
_USUAL_JITTER = 0.002  # Virtual seconds.
_USUAL = DiskConditions()


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    questions: QuestionWatch
    strangers: StrangerWatch


class Availability:
    """Measures how long a healthy quorum has gone without progress (I14)."""

    def __init__(self, checker: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        self._checker = checker
        self._cluster = cluster
        self._broken = broken
        self._well: frozenset[str] = frozenset()
        self._excused: dict[str, float] = {}
        self._idle = 0.0  # Seconds in which the healthy servers could act but made no progress.
        self._aim = (0, 0)  # The latest leader's term and the index that it must commit next.

    def tick(self, passed: float, excused: Mapping[str, float]) -> None:
        """Check for progress.

        Args:
            passed: Seconds since the previous check.
            excused: The total time for which each server has been delayed.
        """
        well = self._well_majority()
        if well != self._well:
            self._well, self._idle = well, 0.0
        held = max((excused.get(id, 0.0) - self._excused.get(id, 0.0) for id in well), default=0.0)
        self._excused = dict(excused)
        if not well or self._gets_on(well):
            self._idle = 0.0
            return
        self._idle += max(passed - held, 0.0)
        if self._idle > _SLACK + _ELECTIONS * self._cluster.config.election_timeout:
            self._broken(
                "I14",
                f"{', '.join(sorted(well))} form a healthy quorum, but no leader among them has committed "
                f"an entry for {self._idle:.1f} s\n{self._cluster.describe()}",
            )

    def _gets_on(self, well: frozenset[str]) -> bool:
        """Return whether a healthy server leads and has committed the log that it had at the last progress."""
        checker = self._checker
        for id in well:
            seen = checker.seen(id)
            if seen.role is RaftState.LEADER and seen.led_in == checker.last_term:
                term, index = self._aim
                is_new = term != seen.led_in
                if not is_new and len(checker.committed) <= index:
                    return False
                self._aim = seen.led_in, len(seen.logs) - 1
                return not is_new
        return False

    def _well_majority(self) -> frozenset[str]:
        """Return the healthy servers if they form an undisturbed quorum, or else an empty set.

        They must be a majority in every configuration that any of them has, and no other server may be able
        to send to them.
        """
        cluster, network = self._cluster, self._cluster.network.conditions
        if cluster.is_recovering or network.loss or network.lateness or network.jitter > _USUAL_JITTER:
            return frozenset()
        if cluster.network.has_dead_snapshots:
            # The quorum may need the receiver, and the sender cannot yet know that the stream is dead.
            return frozenset()
        if cluster.scheduler.rules != sum(server.is_frozen for server in cluster.servers.values()):
            return frozenset()  # A scheduler rule is delaying threads, or will delay them once they start.
        well = [server for server in cluster.servers.values() if self._is_well(server)]
        checker = self._checker
        configurations = [checker.members, *(checker.seen(server.id).disk.members for server in well)]
        if not all(_is_majority(configuration, well) for configuration in configurations):
            return frozenset()
        if not all(cluster.network.is_quick(a.address, b.address) for a, b in permutations(well, 2)):
            return frozenset()
        others = [server for server in cluster.servers.values() if server not in well]
        if not all(self._is_silent(other, well) for other in others) or checker.questions.is_open(
            Kind.RESTORE
        ):
            return frozenset()
        return frozenset(server.id for server in well)

    def _is_well(self, server: SimServer) -> bool:
        cluster, disk = self._cluster, server.disk
        if not server.is_serving or server.is_frozen or server.clock.held_after_read is not None:
            return False
        conditions = disk.conditions
        is_disk_well = (
            conditions.commit_time <= _USUAL.commit_time
            and not (conditions.stall or conditions.io_error or conditions.full or conditions.late_return)
            and not (disk.is_full or (disk.slow_by and cluster.now < disk.slow_until))
        )
        return is_disk_well and not (
            self._checker.is_lost(server) or self._checker.strangers.is_one(server.id)
        )

    def _is_silent(self, other: SimServer, well: list[SimServer]) -> bool:
        """Return whether no message from ``other`` can reach any of the healthy servers."""
        if not other.is_serving or other.is_frozen:
            return True
        return not any(self._cluster.network.reachable(other.address, one.address) for one in well)


def _is_majority(configuration: Configuration, servers: list[SimServer]) -> bool:
    """Return whether a majority of the voters is among ``servers``, at their configured addresses."""
    addresses = {server.id: server.address for server in servers}
    voters = configuration.voters
    return 2 * sum(addresses.get(voter.id) == voter.address for voter in voters) > len(voters)


def can_elect(servers: Mapping[str, Seen]) -> bool:
    """Return whether one of the mutually reachable ``servers`` must campaign and would win."""
    return any(_has_to_stand(id, seen) and _would_win(id, servers) for id, seen in servers.items())


def _has_to_stand(id: str, seen: Seen) -> bool:
    """Return whether the server must campaign.

    That includes a demoted voter, until it knows that its demotion is committed (§4.2.2).
    """
    disk = seen.disk
    was_voter = disk.members_index > seen.commit and disk.former_members.is_voter(id)
    return seen.ballot.newborn is None and (disk.members.is_voter(id) or was_voter)


def _would_win(candidate: str, servers: Mapping[str, Seen]) -> bool:
    seen = servers[candidate]
    voters, is_voter = seen.disk.members.voters, seen.disk.members.is_voter(candidate)
    votes = sum(_would_vote(servers[one.id], _end(seen), is_voter) for one in voters if one.id in servers)
    return 2 * votes > len(voters)


def _would_vote(voter: Seen, candidates_end: LogPosition, is_voter: bool) -> bool:
    """Return whether ``voter`` would grant its vote.

    With an equal log, the voter knows whether the candidate is a voter. With a shorter log, it cannot know.
    """
    newborn = voter.ballot.newborn
    if newborn is not None and not newborn.may_vote_for(candidates_end):
        return False
    return _end(voter) < candidates_end or (_end(voter) == candidates_end and is_voter)


def _end(seen: Seen) -> LogPosition:
    return LogPosition(seen.logs[-1].term, len(seen.logs) - 1)
