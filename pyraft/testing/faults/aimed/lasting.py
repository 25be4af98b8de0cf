"""A fault that lasts while commands are submitted. Only outcomes are checked: progress, and who leads."""

from __future__ import annotations

from math import inf

from ...cluster import SimServer
from ...liveness.lasting import (
    MAX_MESSAGE_BYTES,
    SLOW_FAULTS,
    SLOW_SECONDS,
    LastingFault,
    inject,
    patience_of,
)
from ...sim.violation import Violation
from ...sim_kv import kv_inside
from ..targeted import _others
from .base import AimedFault

_HUNG_MAIN = "a hung main thread"
_NETWORK_FAULTS = (LastingFault.SLOW_LINKS, LastingFault.LARGE_MESSAGES_LOST)
_WRITE_INTERVAL = 2.0  # virtual seconds; long enough for a slow disk or state machine to keep up


class Lasting(AimedFault):
    """The leader, some followers or all members have one fault, in some runs with a priority, restart or transfer."""

    name = "lasting fault"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.servers) < 3 or kv_inside(leader.fsm) is None:
            return
        followers = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        minority = followers[: len(followers) // 2]
        victims = rng.choice([*[[leader]] * 3, minority, followers, [leader, *followers]])
        fault = rng.choice([*LastingFault, LastingFault.LARGE_MESSAGES_LOST, _HUNG_MAIN])
        twist = (
            rng.choice(["", "", "priority", "priority", "restart", "transfer"])
            if len(victims) <= len(minority)
            else ""
        )
        if twist == "priority":
            victims[0].settings = {"leader_priority": 1, "leader_priority_delay": rng.choice([2.0, 5.0])}
            cluster.restart(victims[0])
            if self._settle() is not leader:
                self._requests.transfer(leader)
            leader = self._settle()
        cluster.clients_wait = True
        self._requests.padding = min(MAX_MESSAGE_BYTES, cluster.config.max_command_bytes // 2)
        self._observe(fault, victims, leader, twist)

    def _observe(self, fault: str, victims: list[SimServer], leader: SimServer, twist: str) -> None:
        cluster, rng, requests = self._cluster, self._rng, self._requests
        situation = f"with {fault} on {', '.join(s.id for s in victims)} under the leader {leader.id}"
        situation += f" and a {twist}" if twist else ""
        cluster.scheduler.record("lasting fault", situation)
        patience, healthy = patience_of(cluster.config), _others(cluster, *victims)
        must_progress = fault in SLOW_FAULTS or len(healthy) > len(victims)
        elections = inf if twist else _allowed_elections(fault, leader in victims, len(victims))
        leaders = cluster.checker.observed.leaders
        max_leaders, since = len(leaders) + elections, cluster.now
        end = since + patience * (2 if twist else 1.3)
        twist_at = since + rng.uniform(0.1, 0.8) * patience if twist in ("restart", "transfer") else inf
        forwards = bool(healthy) and rng.random() < 0.3
        for server in victims if fault == _HUNG_MAIN else ():
            self._hold(server, "-main")
        while cluster.now < end:
            if isinstance(fault, LastingFault):
                for server in victims:  # A hang lasts until the end, whenever it begins.
                    inject(
                        cluster,
                        fault,
                        server,
                        SLOW_SECONDS if fault in SLOW_FAULTS else end - cluster.now + _WRITE_INTERVAL,
                    )
            if cluster.now >= twist_at:
                if twist == "transfer":
                    requests.transfer(victims[0])
                else:
                    cluster.restart(rng.choice(_others(cluster) if fault in _NETWORK_FAULTS else healthy))
                twist_at, since = inf, cluster.now
            requests.write(
                rng.choice(healthy) if forwards else cluster.current_leader() or leader, forwards, 1
            )
            cluster.scheduler.sleep(_WRITE_INTERVAL)
            if len(leaders) > max_leaders:
                raise Violation("office", f"{situation}, more than {elections} new leaders were elected")
            if must_progress and cluster.now - max(since, requests.written_at) > patience:
                raise Violation("I14", f"{situation}, no command succeeded for {patience:g} s")


def _allowed_elections(fault: str, affects_leader: bool, victims: int) -> int:
    if not affects_leader or fault is LastingFault.SLOW_LINKS:
        return 0
    # Only leading shows whether a member's large messages arrive.
    return victims if victims == 1 or fault is LastingFault.LARGE_MESSAGES_LOST else 0
