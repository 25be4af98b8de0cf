"""Faults for corner cases that the other faults rarely reach.

These include many concurrent readers, one-way partitions of any server, and crashes within very short
windows.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from ...messages import AnyRequest, TimeoutNowRequest
from ..checkers.futures import Kind
from ..checkers.state import window_of
from ..harness.calls import Question, ask, spawn_sender
from .base import Fault, any_server
from .membership import Reads
from .network import links_between
from .replication import LateEntries
from .targeted import Adversary, Plot, _next_leader, _others, _term

if TYPE_CHECKING:
    from ..cluster import SimCluster, SimServer


_HANDS_OVER_WITHIN = 4.0  # virtual seconds


class Crowd(Reads):
    """Many clients read concurrently while one server's outgoing links are slow and writes continue."""

    name = "crowd"
    most = 8
    paces = (0.003, 0.01, 0.02)

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        super().begin(cluster, rng)
        self._slow: list[tuple[str, str]] = []

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        leader, seconds = any_server(cluster, rng), rng.choice([0.01, 0.05])
        self._slow = [(leader.address, other.address) for other in _others(cluster, leader)]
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
        cluster.scheduler.note("deaf", server.id)
        cluster.network.cut(self, links_between(cluster, cluster.servers.values(), [server]))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.network.mend(self)


class CrashAfterSnapshot(Adversary):
    """A lagging server crashes as soon as a received snapshot is durable, while it still has its old log."""

    name = "crash after snapshot"

    def act(self, script: Plot, rng: random.Random) -> None:
        leader = _next_leader(script)
        peer = rng.choice(_others(script.cluster, leader))
        sender = f"-repl-{peer.id}"
        script.hold(lambda task: task.group is leader.group and sender in task.name)
        script.wait(lambda: self._lags(peer, leader), 0.5)
        spawn_sender(script.cluster, leader, peer)
        if script.wait(lambda: peer.disk.closing, 1.0, look_every=1e-5):
            script.wait(lambda: not peer.disk.closing, 1.0, look_every=1e-5)
            script.pause(rng.choice([0.0, 0.0005, 0.001]))
            script.note("dies behind a snapshot", peer.id)
            script.crash(peer, power_loss=rng.random() < 0.5)
        script.release()
        script.pause(rng.choice([0.05, 0.5]))
        script.revive(peer)
        script.pause(rng.choice([0.1, 0.5]))

    @staticmethod
    def _lags(peer: SimServer, leader: SimServer) -> bool:
        if peer.raft is None or leader.raft is None:
            return False
        return bool(leader.raft.applied_index > peer.disk.last_index + 2)


class CrashBetweenSteps(Adversary):
    """A server crashes between two related durable writes, preferably in a window not yet covered."""

    name = "crash between steps"

    def act(self, script: Plot, rng: random.Random) -> None:
        cluster, is_eager = script.cluster, rng.random() < 0.2
        victim = script.wait(lambda: self._that_stands_between(cluster, is_eager), 1.0)
        if victim is None:
            return
        script.note("dies between two steps", victim.id)
        script.crash(victim, power_loss=rng.random() < 0.5)
        script.pause(rng.choice([0.0, 0.05, 0.5]))
        script.revive(victim)
        script.pause(rng.choice([0.05, 0.3]))

    @staticmethod
    def _that_stands_between(cluster: SimCluster, is_eager: bool) -> SimServer | None:
        """Return a server whose disk is performing the second of two related writes, or None.

        Windows that this run has already covered count only if ``is_eager`` is true.
        """
        checker = cluster.checker
        for server in cluster.servers.values():
            if server.is_up and (server.disk.in_flight is not None or server.disk.closing):
                window = window_of(server, checker.seen(server.id))
                if window is not None and (is_eager or window not in checker.coverage):
                    return server
        return None


class LateOrders(LateEntries):
    """A TimeoutNow request is delivered again while its sender is the leader of a later term."""

    name = "late orders"

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """Record TimeoutNow requests for redelivery. Part of the ``NetworkWatcher`` protocol."""
        if isinstance(request, TimeoutNowRequest):
            self._sent.append((src, dst, request))
            del self._sent[: -self._KEPT]

    def act(self, script: Plot, rng: random.Random) -> None:
        cluster, leader = script.cluster, _next_leader(script)
        term = _term(leader)
        for src, dst, request in self._sent:
            if src == leader.address and request.term < term:
                cluster.network.deliver_again(src, dst, request, rng.expovariate(1.0) * 0.05)
        script.pause(rng.choice([0.05, 0.5]))
        senders = [src for src, _, request in self._sent]
        former_leaders = [one for one in _others(cluster, leader) if one.address in senders]
        target = rng.choice(former_leaders or _others(cluster, leader))
        call: Question = lambda raft: raft.leadership_transfer(target.id)  # noqa: E731
        ask(cluster, leader, Kind.TRANSFER, call, _HANDS_OVER_WITHIN, target.id)


BLIND_SPOTS: tuple[type[Fault], ...] = (Crowd, Deaf, CrashAfterSnapshot)
