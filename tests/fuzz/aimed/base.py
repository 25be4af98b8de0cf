"""The course of an aimed fault: an idle cluster is disturbed, healed, and left to recover."""

from abc import abstractmethod
from math import inf
from random import Random

from pyraft.testing.cluster import Fault, SimCluster, SimServer
from pyraft.testing.sim.violation import Violation

from ..liveness.final import ThoroughChecks
from ..network import scripted_network
from .evidence import EvidenceChecker
from .promises import PromiseChecker
from .requests import Requests


class AimedFault(Fault):
    """A fault whose injections run to completion. The cluster must then finish all requests unaided."""

    goes_alone = True
    _is_running = False

    def begin(self, cluster: SimCluster, rng: Random) -> None:
        self._cluster, self._rng = cluster, rng
        self._requests = Requests(cluster, rng)
        self._timeout = cluster.config.heartbeat_timeout
        self._holds: list[object] = []
        cluster.network.watchers.append(PromiseChecker(cluster.checker, cluster))
        cluster.checker.api_calls.checks_read_terms = True
        evidence = EvidenceChecker(cluster.checker, cluster)
        scripted_network(cluster).on_send = evidence.follow
        cluster.checker.api_calls.check_evidence = evidence.check_read

    def peace(self, rng: Random) -> float:
        return self.every

    def strike(self, cluster: SimCluster, rng: Random) -> None:
        self._is_running, self._rng = True, rng
        try:
            self._inject(self._settle())
            self._heal()
            self._settle()
            self._requests.check_woken()
            self._requests.check_committed()
        except Violation as violation:
            cluster.scheduler.fail(violation)
        self._is_running = False

    def relent(self, cluster: SimCluster, rng: Random) -> None:
        while self._is_running:
            cluster.run(self._timeout / 2)

    @abstractmethod
    def _inject(self, leader: SimServer) -> None:
        """Disturb a cluster that is healthy and idle."""

    def _settle(self) -> SimServer:
        self._cluster.clients_wait = True
        leader = ThoroughChecks(self._cluster).check_idle()
        self._cluster.clients_wait = False
        return leader

    def _hold(self, server: SimServer, thread: str, spares_new: bool = False) -> None:
        rule, group = object(), server.group
        last = max(group.tasks, default=0) if spares_new else inf
        self._holds.append(rule)
        self._cluster.scheduler.record("starve", thread, server.id)
        self._cluster.scheduler.hold(
            rule, lambda task: task.group is group and thread in task.name and task.number <= last
        )

    def _heal(self) -> None:
        cluster = self._cluster
        cluster.heal()
        while self._holds:
            cluster.scheduler.unhold(self._holds.pop())
        for server in cluster.servers.values():
            cluster.thaw(server)
            server.fsm_delay = server.restore_delay = server.disk.slow_by = 0.0
            server.disk.at_point = None
            server.disk.is_full = False
            server.disk.conditions.io_error = 0.0
        cluster.revive_all()
