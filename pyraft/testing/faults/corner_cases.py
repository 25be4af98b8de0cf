"""Faults for rarely reached corner cases: many readers, one-way partitions and crashes within very short windows.

A *targeted* fault waits for a situation and then acts: its ``act`` runs repeatedly until the fault is healed, and
``repair`` cleans up. ``script`` has the actions (targeted.py). Times are in virtual seconds.
A crash *window* lies between two related durable writes. A crash *point*, such as "before sync", names one step.
``disk.in_flight`` is the write that is not yet durable, and ``disk.closing`` lists the snapshots that are not.
"""

import random

from ...messages import AnyRequest, TimeoutNowRequest
from ..checkers.futures import ApiCallKind
from ..checkers.state import current_crash_window
from ..harness.calls import ApiCall, call_api, spawn_sender
from ..sim.disk import CRASH_POINTS
from .base import Fault, any_server
from .membership import Reads
from .network import links_between
from .replication import LateEntries
from .targeted import FaultScript, TargetedFault, _others, _term, _wait_for_leader
lazy from ..cluster import SimCluster, SimServer

_TRANSFER_TIMEOUT = 4.0  # virtual seconds


class Crowd(Reads):
    """Many clients read concurrently while one server's outgoing links are slow and writes continue."""

    name = "crowd"
    max_threads = 8
    intervals = (0.003, 0.01, 0.02)

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._slow: list[tuple[str, str]] = []

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server, seconds = any_server(cluster, rng), rng.choice([0.01, 0.05])
        self._slow = [(server.address, other.address) for other in _others(cluster, server)]
        for src, dst in self._slow:
            cluster.network.slow(src, dst, seconds)
        super().strike(cluster, rng)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        super().relent(cluster, rng)
        for src, dst in self._slow:
            cluster.network.slow(src, dst, 0.0)


class Deaf(Fault):
    """A one-way partition: a server in any role can send messages but receives none."""

    name = "deaf"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        cluster.scheduler.record("deaf", server.id)
        cluster.network.cut(self, links_between(cluster, cluster.servers.values(), [server]))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.network.remove_cut(self)


class CrashAfterSnapshot(TargetedFault):
    """A lagging server crashes as soon as a received snapshot is durable, while it still has its old log."""

    name = "crash after snapshot"

    def act(self, script: FaultScript, rng: random.Random) -> None:
        leader = _wait_for_leader(script)
        peer = rng.choice(_others(script.cluster, leader))
        sender = f"-repl-{peer.id}"
        script.hold(lambda task: task.group is leader.group and sender in task.name)
        script.wait(lambda: self._lags(peer, leader), 0.5)
        spawn_sender(script.cluster, leader, peer)
        if script.wait(lambda: peer.disk.closing, 1.0, min_wait=1e-5):
            script.wait(lambda: not peer.disk.closing, 1.0, min_wait=1e-5)
            script.sleep(rng.choice([0.0, 0.0005, 0.001]))
            script.record("crashes after receiving a snapshot", peer.id)
            script.crash(peer, power_loss=rng.random() < 0.5)
        script.release()
        script.sleep(rng.choice([0.05, 0.5]))
        script.revive(peer)
        script.sleep(rng.choice([0.1, 0.5]))

    @staticmethod
    def _lags(peer: SimServer, leader: SimServer) -> bool:
        if peer.raft is None or leader.raft is None:
            return False
        return bool(leader.raft.applied_index > peer.disk.last_index + 2)


class CrashBetweenSteps(TargetedFault):
    """A server crashes between two related durable writes, preferably in a window not yet covered."""

    name = "crash between steps"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, is_eager = script.cluster, rng.random() < 0.2
        victim = script.wait(lambda: self._find_server_between_writes(cluster, is_eager), 1.0)
        if victim is None:
            return
        script.record("crashes between two writes", victim.id)
        script.crash(victim, power_loss=rng.random() < 0.5)
        script.sleep(rng.choice([0.0, 0.05, 0.5]))
        script.revive(victim)
        script.sleep(rng.choice([0.05, 0.3]))

    @staticmethod
    def _find_server_between_writes(cluster: SimCluster, is_eager: bool) -> SimServer | None:
        """Return a server whose disk is performing the second of two related writes, or None.

        Windows that this run has already covered count only if ``is_eager`` is true.
        """
        checker = cluster.checker
        for server in cluster.servers.values():
            if server.is_up and (server.disk.in_flight is not None or server.disk.closing):
                window = current_crash_window(server, checker.seen(server.id))
                if window is not None and (is_eager or window not in checker.coverage):
                    return server
        return None


class CrashAtPoint(TargetedFault):
    """A server crashes just before or after a durable step, preferably at a point not yet covered."""

    name = "crash at point"
    _needs_peers = False

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster = script.cluster
        server = rng.choice(list(cluster.servers.values()))
        missing = [point for point in CRASH_POINTS if f"crashed {point}" not in cluster.checker.coverage]
        point = rng.choice(missing if missing and rng.random() < 0.7 else CRASH_POINTS)
        leader = cluster.current_leader()
        if leader not in (None, server) and point.split(" ", 1)[1] not in (
            "commit",
            "checkpoint",
            "compaction",
        ):
            self._fall_behind(script, server)
        cluster.crash_at(server, point, power_loss=rng.random() < 0.7)
        script.wait(lambda: not server.is_up, 0.5)
        self.repair(cluster)
        script.sleep(rng.choice([0.0, 0.05, 0.3]))
        script.revive(server)
        script.sleep(rng.choice([0.05, 0.3]))

    @staticmethod
    def _fall_behind(script: FaultScript, server: SimServer) -> None:
        """Make it likely that the server needs the leader's snapshot, whose installation reaches the crash point."""
        script.cut_off(server)
        script.sleep(0.3)
        script.reconnect()

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.disk.at_point = None


class MinimalStore(TargetedFault):
    """All log stores have only the required methods, and a former leader crashes while it replaces entries.

    The stores are used for the whole run, so the other faults act on them too. During an injection, their reads
    take time, and one read may fail after the crash.
    """

    name = "minimal store"
    _needs_peers = False
    _uses_minimal_store = True

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        super().strike(cluster, rng)
        # At most 10 ms with the default timeouts.
        read_time = rng.choice([0.0002, 0.002, 0.01]) * cluster.config.election_timeout
        for server in cluster.servers.values():
            server.disk.read_time = read_time

    def repair(self, cluster: SimCluster) -> None:
        for server in cluster.servers.values():
            server.disk.read_time, server.disk.reads_until_failure = 0.0, None

    def act(self, script: FaultScript, rng: random.Random) -> None:
        server = _wait_for_leader(script)
        script.cut_off(server)
        script.wait(lambda: script.cluster.current_leader() not in (None, server), 5.0)
        script.reconnect()
        disk = server.disk
        end = disk.last_index
        # The append is in flight once the log has shrunk. The crash keeps none of it, or its first commit.
        if script.wait(lambda: disk.last_index < end and disk.in_flight and disk.in_flight.logs, 1.0):
            script.cluster.checker.coverage_observer.reached("crash between truncation and append")
            script.crash(server, power_loss=rng.random() < 0.5)
            script.sleep(rng.choice([0.0, 0.05, 0.5]))
            disk.reads_until_failure = rng.choice([None, rng.randrange(disk.last_index + 8)])
            script.revive(server)
        script.sleep(rng.choice([0.1, 0.5]))
        if disk.counts["failed_reads"]:
            script.revive(server)


class LateOrders(LateEntries):
    """A TimeoutNow request is delivered again while its sender is the leader of a later term."""

    name = "late orders"

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record TimeoutNow requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, TimeoutNowRequest):
            self._sent.append((src, dst, request))
            del self._sent[: -self._MAX_RECORDED]

    def act(self, script: FaultScript, rng: random.Random) -> None:
        cluster, leader = script.cluster, _wait_for_leader(script)
        term = _term(leader)
        for src, dst, request in self._sent:
            if src == leader.address and request.term < term:
                cluster.network.deliver_again(src, dst, request, rng.expovariate(1.0) * 0.05)
        script.sleep(rng.choice([0.05, 0.5]))
        senders = [src for src, _, request in self._sent]
        former_leaders = [server for server in _others(cluster, leader) if server.address in senders]
        target = rng.choice(former_leaders or _others(cluster, leader))
        call: ApiCall = lambda raft: raft.leadership_transfer(target.id)  # noqa: E731
        call_api(cluster, leader, ApiCallKind.TRANSFER, call, _TRANSFER_TIMEOUT, target.id)


CORNER_CASES: tuple[type[Fault], ...] = (Crowd, Deaf, CrashAfterSnapshot)
