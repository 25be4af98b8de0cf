"""A majority that nothing disturbs has a leader who commits, also while the faults go on and others are away.

What disturbs it, the simulation itself knows: links that are cut or slow, servers that are frozen, starved, slow
or have lost their past, and others that are neither well nor silent.  The time begins anew whenever any of
that changes, and stands still while a thread that matters is held up.

Whether some servers can elect a leader by themselves, by what their disks hold.

A majority of the committed configuration is neither needed nor enough: each candidate goes by the latest one in its
own log (dissertation §4.1).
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
"""Election timeouts within which there is a leader: split votes are rare, and each costs two."""
_SLACK = 1.0  # virtual seconds
_USUAL_JITTER = 0.002  # virtual seconds
_USUAL = DiskConditions()


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    questions: QuestionWatch
    strangers: StrangerWatch


class Availability:
    """Looks now and then at who is well, and for how long they have got nowhere."""

    def __init__(self, judge: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._broken = broken
        self._well: frozenset[str] = frozenset()
        self._excused: dict[str, float] = {}
        self._idle = 0.0  # seconds in which they could act, and got nowhere
        self._aim = (0, 0)  # the latest leader's term, and the entry that it is to commit next

    def tick(self, passed: float, excused: Mapping[str, float]) -> None:
        """``passed`` seconds after the last look; ``excused``: for how long each server was held up so far."""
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
                f"{', '.join(sorted(well))} are a majority, nothing disturbs them, and for {self._idle:.1f} s nobody "
                f"has led them and committed anything\n{self._cluster.describe()}",
            )

    def _gets_on(self, well: frozenset[str]) -> bool:
        """Whether one of them leads, and has committed what was in its log when that was asked last."""
        judge = self._judge
        for id in well:
            seen = judge.seen(id)
            if seen.role is RaftState.LEADER and seen.led_in == judge.last_term:
                term, index = self._aim
                is_new = term != seen.led_in
                if not is_new and len(judge.committed) <= index:
                    return False
                self._aim = seen.led_in, len(seen.logs) - 1
                return not is_new
        return False

    def _well_majority(self) -> frozenset[str]:
        """Who is well, if that is a majority by every configuration that one of them has, and all others are silent."""
        cluster, network = self._cluster, self._cluster.network.conditions
        if cluster.is_recovering or network.loss or network.lateness or network.jitter > _USUAL_JITTER:
            return frozenset()
        if cluster.network.has_dead_snapshots:
            return frozenset()  # its receiver may be needed, and its sender cannot know yet
        if cluster.scheduler.rules != sum(server.is_frozen for server in cluster.servers.values()):
            return frozenset()  # some threads are kept from running, or will be once they are there
        well = [server for server in cluster.servers.values() if self._is_well(server)]
        judge = self._judge
        configurations = [judge.members, *(judge.seen(server.id).disk.members for server in well)]
        if not all(_is_majority(configuration, well) for configuration in configurations):
            return frozenset()
        if not all(cluster.network.is_quick(a.address, b.address) for a, b in permutations(well, 2)):
            return frozenset()
        others = [server for server in cluster.servers.values() if server not in well]
        if not all(self._is_silent(other, well) for other in others) or judge.questions.is_open(Kind.RESTORE):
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
        return is_disk_well and not (self._judge.is_lost(server) or self._judge.strangers.is_one(server.id))

    def _is_silent(self, other: SimServer, well: list[SimServer]) -> bool:
        """Whether nothing that it says reaches any of them."""
        if not other.is_serving or other.is_frozen:
            return True
        return not any(self._cluster.network.reachable(other.address, one.address) for one in well)


def _is_majority(configuration: Configuration, servers: list[SimServer]) -> bool:
    """Whether most voters are among ``servers``, and where they are looked for."""
    addresses = {server.id: server.address for server in servers}
    voters = configuration.voters
    return 2 * sum(addresses.get(voter.id) == voter.address for voter in voters) > len(voters)


def can_elect(servers: Mapping[str, Seen]) -> bool:
    """Whether one of ``servers``, which reach each other, has to stand and would get enough of their votes."""
    return any(_has_to_stand(id, seen) and _would_win(id, servers) for id, seen in servers.items())


def _has_to_stand(id: str, seen: Seen) -> bool:
    """Also who gave its vote back, as long as it does not know that to be committed (§4.2.2)."""
    disk = seen.disk
    was_voter = disk.members_index > seen.commit and disk.former_members.is_voter(id)
    return seen.ballot.newborn is None and (disk.members.is_voter(id) or was_voter)


def _would_win(candidate: str, servers: Mapping[str, Seen]) -> bool:
    seen = servers[candidate]
    voters, is_voter = seen.disk.members.voters, seen.disk.members.is_voter(candidate)
    votes = sum(_would_vote(servers[one.id], _end(seen), is_voter) for one in voters if one.id in servers)
    return 2 * votes > len(voters)


def _would_vote(voter: Seen, candidates_end: LogPosition, is_voter: bool) -> bool:
    """With an equal log it knows whether the candidate has a vote; with a shorter one it cannot."""
    newborn = voter.ballot.newborn
    if newborn is not None and not newborn.may_vote_for(candidates_end):
        return False
    return _end(voter) < candidates_end or (_end(voter) == candidates_end and is_voter)


def _end(seen: Seen) -> LogPosition:
    return LogPosition(seen.logs[-1].term, len(seen.logs) - 1)
