"""Building blocks for targeted faults, which wait for a specific situation before they act.

``TargetedFault`` is the base class, ``FaultScript`` provides the actions, and the functions inspect the
servers' roles and logs. The other modules of this folder import them, including those with an underscore.
"""

import random
from abc import abstractmethod
from collections.abc import Callable, Iterable
from functools import partial

from ...core.state.node_state import RaftState
from ...errors import CorruptStoreError, LogNotFoundError
from ..sim.violation import Violation
from .base import Fault
from .network import links_between
lazy from ..cluster import SimCluster, SimServer
lazy from ..sim.tasks import SimTask

_MIN_WAIT = 0.0005  # minimum virtual seconds per wait; less than the network latency


class FaultHealed(Exception):
    """Raised in a fault's thread to stop it after the fault has been healed."""


class FaultScript:
    """The actions available to one injection of a targeted fault.

    Once the fault has been healed, every method that waits or changes the cluster raises ``FaultHealed``.
    """

    def __init__(self, cluster: SimCluster, owner: Fault) -> None:
        self.cluster = cluster
        self.healed = False
        self._owner = owner

    def wait[T](
        self, condition: Callable[[], T], seconds: float | None = None, min_wait: float = _MIN_WAIT
    ) -> T | None:
        """Wait until ``condition()`` is true and return its value, or return None after ``seconds``."""
        scheduler = self.cluster.scheduler
        until = None if seconds is None else scheduler.time + seconds
        scheduler.sleep(min_wait)  # always sleep, so that a loop around this call cannot stall virtual time
        self._raise_if_healed()
        in_time = scheduler.wait_until(lambda: self.healed or condition(), until)
        self._raise_if_healed()
        return (condition() or None) if in_time else None

    def sleep(self, seconds: float) -> None:
        """Sleep for ``seconds`` of virtual time."""
        self.wait(lambda: None, max(seconds, _MIN_WAIT))

    def crash(self, server: SimServer, power_loss: bool = False) -> None:
        self._raise_if_healed()
        self.cluster.crash(server, power_loss)

    def revive(self, *servers: SimServer) -> None:
        """Restart those of ``servers`` that are down."""
        for server in servers:
            self._raise_if_healed()
            if not server.is_serving and not server.is_frozen:
                self.cluster.revive(server)
        self._raise_if_healed()

    def cut_off(self, *group: SimServer) -> None:
        """Partition ``group`` from all other servers, replacing this fault's previous cut."""
        self._raise_if_healed()
        cluster = self.cluster
        rest = _others(cluster, *group)
        links = links_between(cluster, group, rest) + links_between(cluster, rest, group)
        cluster.network.cut(self._owner, links)

    def cut(self, links: Iterable[tuple[str, str]]) -> None:
        """Drop all messages on the (source, destination) ``links``, replacing this fault's previous cut."""
        self._raise_if_healed()
        self.cluster.network.cut(self._owner, links)

    def let_win(self, favorite: SimServer, voters: Iterable[SimServer]) -> None:
        """Keep only the links between ``favorite`` and ``voters``, so that no other server can win an election."""
        self._raise_if_healed()
        voters = list(voters)
        servers = self.cluster.servers.values()
        kept = {*links_between(self.cluster, [favorite], voters)}
        kept.update(links_between(self.cluster, voters, [favorite]))
        links = links_between(self.cluster, servers, servers)
        self.cluster.network.cut(self._owner, [link for link in links if link not in kept])

    def reconnect(self) -> None:
        """Restore the links that this fault has cut."""
        self._raise_if_healed()
        self.cluster.network.remove_cut(self._owner)

    def hold(self, matches: Callable[[SimTask], bool]) -> None:
        """Suspend the matching threads until ``release`` is called."""
        self._raise_if_healed()
        self.cluster.scheduler.hold(self._owner, matches)

    def release(self) -> None:
        """Resume the threads that ``hold`` suspended."""
        self._raise_if_healed()
        self.cluster.scheduler.unhold(self._owner)

    def record(self, *event: object) -> None:
        """Record an event in the scheduler's trace."""
        self.cluster.scheduler.record(*event)

    def _raise_if_healed(self) -> None:
        if self.healed:
            raise FaultHealed


class TargetedFault(Fault):
    """A fault that, while it is active, repeatedly waits for a specific situation and then acts."""

    _needs_peers = True  # Whether the fault spares a cluster that has a single server.

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._script = FaultScript(cluster, self)

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        if self._needs_peers and len(cluster.servers) == 1:
            return
        self._script = script = FaultScript(cluster, self)
        cluster.scheduler.spawn(f"fault-{self.name}-armed", partial(self._run, script, rng))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        self._script.healed = True
        cluster.scheduler.unhold(self)
        cluster.network.remove_cut(self)
        self.repair(cluster)
        cluster.revive_all()

    def _run(self, script: FaultScript, rng: random.Random) -> None:
        try:
            while True:
                script.sleep(0.0)
                self.act(script, rng)
        except FaultHealed:
            pass
        except Violation as violation:
            script.cluster.scheduler.fail(violation)

    @abstractmethod
    def act(self, script: FaultScript, rng: random.Random) -> None:
        """Run one round of the fault. Called repeatedly on the fault's own thread until it is healed."""

    def repair(self, cluster: SimCluster) -> None:
        """Undo any effects other than cut links, suspended threads and crashed servers."""


def _leader_after(servers: Iterable[SimServer], term: int) -> SimServer | None:
    """Return a server among ``servers`` that leads a term above ``term``, or None."""
    return next((server for server in servers if leads(server, term)), None)


def leads(server: SimServer, after_term: int = 0) -> bool:
    """Return whether the server considers itself the leader of a term above ``after_term``."""
    raft = server.raft
    return server.is_up and raft is not None and raft.state is RaftState.LEADER and raft.term > after_term


def _has_taken_over(server: SimServer, term: int, early: bool = False) -> bool:
    """Return whether the server leads a term above ``term`` and, unless ``early``, has committed in such a term."""
    if not leads(server, term) or server.raft is None:
        return False
    commit = server.raft.commit_index
    return early or _term_at(server, commit) > term


def _term(server: SimServer) -> int:
    return server.raft.term if server.raft is not None else 0


def _term_at(server: SimServer, index: int) -> int:
    """Return the term of an entry on the server's disk, or 0 if the entry is missing or corrupt."""
    try:
        return server.disk.entry(index).term
    except LogNotFoundError, CorruptStoreError:
        return 0


def _has_uncommitted(server: SimServer) -> bool:
    """Return whether the server has durable but uncommitted entries from its current term."""
    raft, last = server.raft, server.disk.last_index
    return raft is not None and last > raft.commit_index and _term_at(server, last) == raft.term


def _uncommitted(leader: SimServer) -> int:
    """Return the number of entries on the leader's disk beyond its commit index."""
    return leader.disk.last_index - leader.raft.commit_index if leader.raft is not None else 0


def _first_uncommitted(leader: SimServer) -> int:
    """Return the index of the first uncommitted entry from the leader's current term, or 0 if there is none."""
    indexes = range(leader.raft.commit_index + 1 if leader.raft else 1, leader.disk.last_index + 1)
    return next((index for index in indexes if _term_at(leader, index) == _term(leader)), 0)


def _last_term(server: SimServer) -> int:
    return _term_at(server, server.disk.last_index)


def _is_ahead_of(server: SimServer, others: list[SimServer]) -> bool:
    return _has_uncommitted(server) and all(
        other.disk.last_index < server.disk.last_index for other in others
    )


def _wait_for_leader(script: FaultScript) -> SimServer:
    leader = script.wait(script.cluster.current_leader)
    if leader is None:
        raise FaultHealed
    return leader


def _others(cluster: SimCluster, *servers: SimServer) -> list[SimServer]:
    return [other for other in cluster.servers.values() if other not in servers]
