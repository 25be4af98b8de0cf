"""The faults of the releases workload."""

from random import Random

from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.cluster import Fault, SimCluster
from pyraft.testing.faults.corner_cases import CrashAtPoint, MinimalStore
from pyraft.testing.faults.disk import LostDisk, SlowDisk, _can_lose_disk
from pyraft.testing.faults.membership import RequestFault, Transfers, VerifyStates
from pyraft.testing.faults.network import BadNetwork, Partition
from pyraft.testing.faults.process import Crash, CrashAll, Freeze, SlowFsm, Stop
from pyraft.testing.faults.restore import restore
from pyraft.testing.harness.calls import call_api

from ..service.faults import CLIENT_FAULTS


class OlderBackups(RequestFault):
    """An operator takes backups and restores any of them, even one from before a migration."""

    name = "older backups"
    max_threads = 1
    intervals = (1.0,)

    def begin(self, cluster: SimCluster, rng: Random) -> None:
        super().begin(cluster, rng)
        self._backups: list[bytes] = []

    def send_request(self, cluster: SimCluster, name: str, rng: Random) -> None:
        leader = cluster.current_leader()
        if leader is None:
            return
        if self._backups and rng.random() < 0.5:
            backup = rng.choice(self._backups)
            restore(
                cluster, leader, backup, unless=lambda: not cluster.checker.can_lose_disk(), as_backup=True
            )
        elif call_api(cluster, leader, ApiCallKind.SNAPSHOT, lambda raft: raft.snapshot(), 1.0).error is None:
            self._backups += [stored.data for stored in leader.disk.snapshots[-1:]]


class WipedDisk(LostDisk):
    """A server's disk is replaced with an empty one. Unlike a corruption, this never goes unnoticed."""

    name = "wiped disk"

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        if _can_lose_disk(cluster):
            cluster.wipe(rng.choice(list(cluster.servers.values())))


_OF_SERVERS = (Crash, CrashAll, CrashAtPoint, Stop, Freeze, SlowFsm, SlowDisk, MinimalStore, Transfers)
_OPTIONAL: tuple[type[Fault], ...] = (*_OF_SERVERS, Partition, BadNetwork, *CLIENT_FAULTS)

RELEASE_FAULTS: tuple[type[Fault], ...] = (*_OPTIONAL, VerifyStates, LostDisk, WipedDisk, OlderBackups)
"""The fault classes that the workload supports. None changes the members or makes a state machine fail."""


def draw_release_faults(rng: Random) -> list[Fault]:
    """Draw few enough faults that all servers are often up, which a migration requires."""
    faults = [kind(rng.choice([3.0, 8.0]), rng.choice([0.3, 1.0])) for kind in rng.sample(_OPTIONAL, 3)]
    # See draw_standalone_faults for why a run does not have both.
    return [*faults, VerifyStates(3.0, 0.5), rng.choice([WipedDisk(5.0, 0.3), OlderBackups(2.0, 2.0)])]
