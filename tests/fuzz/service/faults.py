"""The faults that concern clients, and the selection of faults for the service workload."""

from contextlib import suppress
from random import Random

from pyraft.configuration import MembershipStep
from pyraft.errors import RaftShutdownError
from pyraft.futures import RaftFuture
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.cluster import Fault, SimCluster
from pyraft.testing.faults.episodes import Episodes
from pyraft.testing.faults.foreign_logs import OtherClustersDisk
from pyraft.testing.faults.membership import ChangeAtThaw, Churn
from pyraft.testing.faults.process import RaisingFsm
from pyraft.testing.faults.profiles import _CHANGE_MEMBERS, _LOSE_DISKS
from pyraft.testing.faults.recovering import LostMajority
from pyraft.testing.faults.restore import Restores, restore
from pyraft.testing.harness.calls import call_api
from pyraft.testing.sim.violation import Violation

from .actors import Actor
from .cluster import ServiceCluster
from .history import LOCKS, QUEUE
from .limits import TightLimits
from .targeted import TARGETED_FAULTS, with_targeted_faults


def _actors(cluster: SimCluster) -> list[Actor]:
    assert isinstance(cluster, ServiceCluster)
    return cluster.actors


def _some_actors(cluster: SimCluster, rng: Random) -> list[Actor]:
    share = rng.choice([0.3, 1.0])
    return [actor for actor in _actors(cluster) if rng.random() < share]


class BadClientLinks(Fault):
    """Requests and responses are lost, duplicated, or delayed by seconds."""

    name = "bad client links"

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        loss, duplication, stragglers = (rng.choice([0.0, 0.05, 0.2]) for _ in range(3))
        for actor in _some_actors(cluster, rng):
            actor.link.loss, actor.link.duplication, actor.link.stragglers = loss, duplication, stragglers

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        for actor in _actors(cluster):
            actor.link.loss = actor.link.duplication = actor.link.stragglers = 0.0


class SlowClientLinks(Fault):
    """All requests or all responses of some clients take a considerable part of their session's TTL."""

    name = "slow client links"

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        for actor in _some_actors(cluster, rng):
            actor.link.request_delay = actor.ttl * rng.choice([0.0, 0.1, 0.4]) * rng.random()
            actor.link.response_delay = actor.ttl * rng.choice([0.0, 0.2, 0.6]) * rng.random()

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        for actor in _actors(cluster):
            actor.link.request_delay = actor.link.response_delay = 0.0


class CutClients(Fault):
    """Some clients cannot reach any server."""

    name = "cut clients"

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        for actor in _actors(cluster):
            actor.link.is_cut = rng.random() < 0.3

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        for actor in _actors(cluster):
            actor.link.is_cut = False


class PausedClient(Fault):
    """A client's process is paused, or its machine is suspended, which also stops its monotonic clock."""

    name = "paused client"
    _suspended: tuple[Actor, float] | None = None

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        if not _actors(cluster):
            return
        actor = rng.choice(_actors(cluster))
        cluster.scheduler.hold(self, lambda task: task.group is actor.runtime.group)
        if rng.random() < 0.5:
            self._suspended = actor, actor.runtime.clock.read()

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        if self._suspended is not None:
            (actor, since), self._suspended = self._suspended, None
            actor.runtime.clock.sleep(since)
        cluster.scheduler.unhold(self)


class RecentBackups(Fault):
    """An operator takes a backup and restores it just after a lock or a queue item has been granted.

    The holders usually keep working until well after the restore.
    """

    name = "recent backups"
    _is_over = False

    def trouble(self, rng: Random) -> float:
        return super().trouble(rng) + _MAX_BACKUP_AGE  # An injection that overruns cancels the next one.

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        self._is_over = False
        leader = cluster.current_leader()
        if leader is None:
            return
        store, is_for_queue = leader.fsm.store, rng.random() < 0.5
        if is_for_queue:
            cluster.scheduler.wait_until(lambda: store.waiting(QUEUE), cluster.now + _MAX_BACKUP_AGE)
        reply = call_api(cluster, leader, ApiCallKind.SNAPSHOT, lambda raft: raft.snapshot(), _MAX_BACKUP_AGE)
        if reply.error is not None or not leader.disk.snapshots:
            return
        backup = max(leader.disk.snapshots, key=lambda stored: stored.sort_key)
        state, index = backup.data, backup.meta.index
        free_locks = [name for name in LOCKS if not store.holders(name)]
        names = [QUEUE] if is_for_queue and store.waiting(QUEUE) else free_locks

        def has_new_grant() -> bool:
            return any(holder.token > index for name in names for holder in store.holders(name))

        cluster.scheduler.wait_until(has_new_grant, cluster.now + _MAX_BACKUP_AGE)
        cluster.scheduler.sleep(0.005 + rng.random() * rng.choice([0.005, 0.2]))  # The grant is in flight.
        extension = rng.choice([0.0, 2.0, 2.0])
        for actor in _actors(cluster):
            actor.busy_until += extension
        leader = cluster.current_leader()
        if leader is not None:
            restore(
                cluster,
                leader,
                state,
                unless=lambda: self._is_over or not cluster.checker.can_lose_disk(),
                as_backup=True,
            )

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        self._is_over = True


class ReplaceVoters(Churn):
    """An operator sets new voters through any server's gateway, and repeats the request until it succeeds."""

    name = "replace voters"
    max_threads = 1

    def begin(self, cluster: SimCluster, rng: Random) -> None:
        super().begin(cluster, rng)
        self._ids: list[str] = []  # The voters of the unfinished change.
        for (
            server
        ) in cluster.servers.values():  # Priorities take effect when another fault restarts a server.
            server.settings = {"leader_priority": rng.randrange(3), "leader_priority_delay": 0.5}

    def send_request(self, cluster: SimCluster, name: str, rng: Random) -> None:
        assert isinstance(cluster, ServiceCluster)
        if not self._ids:
            if len(cluster.servers) < self._max_servers:
                cluster.add_server()
            self._ids = rng.sample(list(cluster.servers), min(rng.choice([1, 3, 3, 4]), len(cluster.servers)))
        target = {id: cluster.servers[id].address for id in self._ids}
        frontend = cluster.resolve(rng.choice(cluster.checker.members.servers).id)
        if frontend is None or frontend.app is None:
            return
        gateway = frontend.app.gateway
        changes: list[RaftFuture[list[MembershipStep]]] = []
        was_committed = False

        def start() -> None:
            with suppress(RaftShutdownError):
                changes.append(gateway.set_voters(target, _REPLACE_SECONDS))

        def is_done() -> bool:
            nonlocal was_committed
            was_committed |= {voter.id: voter.address for voter in cluster.checker.members.voters} == target
            return bool(changes) and changes[0].done()

        cluster.scheduler.spawn(f"user-{name}", start, frontend.group)
        cluster.scheduler.wait_until(is_done, cluster.now + _REPLACE_SECONDS + 1.0)
        if is_done() and changes[0].exception() is None:
            if not was_committed:
                raise Violation(
                    "membership", f"the change to the voters {target} succeeded, but was not committed"
                )
            self._ids = []


_REPLACE_SECONDS = 5.0  # virtual seconds
_MAX_BACKUP_AGE = 1.0  # virtual seconds

CLIENT_FAULTS: tuple[type[Fault], ...] = (BadClientLinks, SlowClientLinks, CutClients, PausedClient)
SERVICE_FAULTS: tuple[type[Fault], ...] = (
    *CLIENT_FAULTS,
    *TARGETED_FAULTS,
    RecentBackups,
    TightLimits,
    ReplaceVoters,
)
"""The fault classes that only the service workload supports."""

CORE_FAULTS: tuple[type[Fault], ...] = (RaisingFsm, Episodes)
"""The fault classes that the service workload does not support.

``RaisingFsm`` would raise outside ``Sessions``, which encodes every error of a command. Episodes require an
idle cluster, but the leader expires sessions on its own.
"""

# See draw_standalone_faults for the reasons.
_PRECLUDE_RESTORES: tuple[type[Fault], ...] = (
    *_CHANGE_MEMBERS,
    *_LOSE_DISKS,
    Restores,
    LostMajority,
    OtherClustersDisk,
    ChangeAtThaw,
)


def _or_replace_voters(fault: Fault) -> Fault:
    """Turn every other ``Churn`` into ``ReplaceVoters``, which is compatible with the same faults."""
    is_replaced = type(fault) is Churn and Random(fault.every).random() < 0.5
    return ReplaceVoters(fault.every, fault.lasting) if is_replaced else fault


def draw_service_faults(rng: Random, drawn: list[Fault]) -> list[Fault]:
    """Return the faults in ``drawn`` that the service workload supports, and additional ones for clients."""
    faults = [fault for fault in drawn if not isinstance(fault, CORE_FAULTS)]
    faults = [_or_replace_voters(fault) for fault in faults]
    if rng.random() < 0.25:  # A stable cluster lets sessions expire, which each new leader postpones.
        faults = []
    if rng.random() < 0.3:
        faults = [fault for fault in faults if not isinstance(fault, _PRECLUDE_RESTORES)]
        faults.append(RecentBackups(rng.choice([0.5, 2.0]), 1.0))
    for kind in CLIENT_FAULTS:
        if rng.random() < 0.6:
            faults.append(kind(rng.choice([1.0, 3.0]), rng.choice([1.0, 3.0])))
    return with_targeted_faults(rng, faults)
