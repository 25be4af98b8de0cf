"""Permanent quorum loss, after which an operator recovers the cluster from a single survivor.

The survivor is the server with the most up-to-date log, as ``recover_cluster`` requires. No acknowledged
write is lost, entries that only the survivor had become committed, and client histories can be checked as
usual.
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from ...configuration import Configuration
from ...errors import RaftError
from ...fsm import FSM
from ...log import Log
from ...recovery import recover_cluster
from ..checkers.futures import ApiCallKind
from ..harness.calls import call_api
from ..harness.hooks import Hooks
from ..sim.network import SimTransport
from ..sim.runtime import SimRuntime
from ..sim.stores import SimSnapshotStore, SimStore
from ..sim.tasks import TaskGroup
from .base import Fault
lazy from ..cluster import SimCluster, SimServer

_RESPONSE_TIMEOUT = 3.0  # virtual seconds that the operator waits for each server to be added
_MAX_ATTEMPTS = 4


def recover(cluster: SimCluster, cut_off_after: Sequence[float] = ()) -> SimServer | None:
    """Recover the cluster from the server with the most up-to-date log, and wipe all other servers.

    Args:
        cluster: The cluster to recover.
        cut_off_after: For each value, one recovery attempt loses power after that many virtual seconds. A
            final attempt then runs uninterrupted.

    Returns:
        The restarted survivor, which is now the only member, or None if no server still has everything that
        it acknowledged.
    """
    servers = list(cluster.servers.values())
    cluster.is_recovering = True
    try:
        for server in servers:
            cluster.crash(server)
        cluster.network.lose_all()
        checker = cluster.checker
        intact = [server for server in servers if checker.has_intact_state(server)]
        if not intact:
            return None
        survivor = max(
            intact,
            key=lambda server: (checker.seen(server.id).logs[-1].term, len(checker.seen(server.id).logs)),
        )
        cluster.scheduler.record("recover", survivor.id)
        checker.recovering(survivor, Configuration.of_voters({survivor.id: survivor.address}))
        survivor.disk.conditions, survivor.disk.is_full = type(survivor.disk.conditions)(), False
        for seconds in (*cut_off_after, None):  # None stands for the uninterrupted attempt
            _recover_disk(cluster, survivor, seconds)
        for server in servers:
            if server is not survivor:
                cluster.renew(server)
    finally:
        cluster.is_recovering = False
    cluster.revive(survivor)
    return survivor


def _recover_disk(cluster: SimCluster, server: SimServer, seconds: float | None) -> None:
    """Run one recovery attempt. If ``seconds`` is not None, cut the power after that time."""
    group = TaskGroup(f"{server.id}-recovery")
    runtime = SimRuntime(cluster.scheduler, group, server.clock)
    errors: list[RaftError] = []

    def work() -> None:
        store = SimStore(server.disk, runtime)
        try:
            recover_cluster(
                replace(cluster.config, local_id=server.id),
                _make_recovery_fsm(cluster),
                store,
                store,
                SimSnapshotStore(server.disk, runtime),
                SimTransport(cluster.network, runtime, server.address),
                Configuration.of_voters({server.id: server.address}),
                runtime=runtime,
            )
        except RaftError as error:
            if not group.dead:  # the simulated power loss also surfaces as a state machine failure
                errors.append(error)

    task = cluster.scheduler.spawn(f"operator-{server.id}", work, group)
    if seconds is None:
        task.join()
    else:
        cluster.scheduler.sleep(seconds)
    server.disk.crash()
    cluster.scheduler.kill(group)
    if errors:
        raise errors[0]


def _make_recovery_fsm(cluster: SimCluster) -> FSM:
    """Return a new state machine that rejects the same commands as the servers' state machines."""
    fsm = cluster.make_fsm()
    hooks = Hooks(fsm)
    own_apply = hooks.original("apply")

    def apply(log: Log) -> Any:
        rejection, result = cluster.refusal(log.data), None
        if rejection is None or rejection.has_applied:
            result = own_apply(log)
        if rejection is not None:
            raise rejection
        return result

    hooks.install("apply", apply)
    # A restore may replace all attributes of ``fsm``. The wrapper from ``original`` then puts the hooks back.
    hooks.install("restore", hooks.original("restore"))
    return fsm


class LostMajority(Fault):
    """After a permanent quorum loss, an operator recovers one survivor and re-adds the other servers."""

    name = "lost majority"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        power_loss_delays = [rng.expovariate(1.0) * 0.002 for _ in range(rng.choice([0, 0, 1, 2]))]
        survivor = recover(cluster, power_loss_delays)
        if survivor is None:
            return
        cluster.checker.coverage_observer.reached("majority lost and recovered")
        for server in list(cluster.servers.values()):
            if server is not survivor:
                self._add(cluster, server)

    def _add(self, cluster: SimCluster, server: SimServer) -> None:
        id, address = server.id, server.address
        for _ in range(_MAX_ATTEMPTS):
            leader = cluster.current_leader()
            if leader is None:
                cluster.scheduler.sleep(cluster.config.election_timeout)
                continue
            reply = call_api(
                cluster,
                leader,
                ApiCallKind.CHANGE,
                lambda raft: raft.add_voter(id, address, 0, _RESPONSE_TIMEOUT),
                _RESPONSE_TIMEOUT,
            )
            if reply.error is None:
                return

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.revive_all()
