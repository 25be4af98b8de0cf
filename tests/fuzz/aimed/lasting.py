"""A fault that lasts while commands are submitted. Only outcomes are checked: progress, and who leads."""

from functools import partial
from math import inf

from pyraft.testing.cluster import SimServer
from pyraft.testing.faults.network import links_between
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation
from pyraft.testing.sim_kv import kv_inside

from ..liveness.lasting import (
    MAX_MESSAGE_BYTES,
    SLOW_FAULTS,
    SLOW_SECONDS,
    LastingFault,
    inject,
    patience_of,
)
from ..network import scripted_network
from .base import AimedFault
from .triggers import Rule, Triggers

_HUNG_MAIN = "a hung main thread"
_BACKLOG = "a slow state machine with a backlog"
_FAULTS = (*LastingFault, _HUNG_MAIN, _BACKLOG, LastingFault.LARGE_MESSAGES_LOST)
_BACKLOG_COMMANDS = 20
_NARROW = "loss of large messages to the other followers"
_SETBACK = "setback in the recovery"
# The new leaders that each twist may add.
_TWIST_ELECTIONS = {"priority": 2, "restart": inf, "transfer": inf, _SETBACK: inf}
_NETWORK_FAULTS = (LastingFault.SLOW_LINKS, LastingFault.LARGE_MESSAGES_LOST)
_WRITE_INTERVAL = 2.0  # virtual seconds; long enough for a slow disk or state machine to keep up


class Lasting(AimedFault):
    """The leader, some followers or all members have one fault.

    Some runs add a priority, a restart or a transfer, or move the fault on to the leader's successor. Others
    make the first attempt to replace the leader fail.
    """

    name = "lasting fault"

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        if len(cluster.servers) < 3 or kv_inside(leader.fsm) is None:
            return
        followers = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        minority = followers[: len(followers) // 2]
        # A minute has only a few dozen of these runs. Random draws would spare the leader some of the faults.
        turn = cluster.seed // 5 + len(cluster.strikes)  # About every fifth seed has this fault.
        victims = [leader] if turn % 2 else rng.choice([minority, *[followers, [leader, *followers]] * 2])
        fault = _FAULTS[turn // 2 % len(_FAULTS)]
        twist = ""
        if victims == [leader] and fault is not LastingFault.SLOW_LINKS and rng.random() < 0.5:
            twist = _SETBACK
        elif len(victims) <= len(minority):
            twist = rng.choice(["successor", "successor", "priority", "restart", "transfer", "transfer"])
        elif victims == followers and rng.random() < 0.6:
            # Commits are overdue and some probes are lost, but no other leader could do better.
            victims = followers[len(minority) :]
            fault = rng.choice([LastingFault.SLOW_DISK, LastingFault.HUNG_DISK, _HUNG_MAIN])
            twist = _NARROW
            for server in minority:
                scripted_network(cluster).drop_large(leader.address, MAX_MESSAGE_BYTES, server.address)
        if twist == "priority":
            victims[0].settings = {"leader_priority": 1, "leader_priority_delay": rng.choice([1.0, 2.0])}
            cluster.restart(victims[0])
            if self._settle() is not leader:
                self._requests.transfer(leader)
            leader = self._settle()
        elif victims == [leader] and cluster.scheduler.random("onset").random() < 0.5:
            leader = self._nominate(followers[0])
            victims = [leader]
        self._requests.padding = min(MAX_MESSAGE_BYTES, cluster.config.max_command_bytes // 2)
        self._observe(fault, victims, leader, "" if twist == "successor" else twist)
        if twist == _NARROW:
            # Unlike TCP, a simulated stream never resumes after a loss, and its timeout may be minutes by now.
            self._heal()
            for server in minority:
                cluster.network.reset(leader.address, server.address)
        elif twist == "successor" and cluster.current_leader() is not leader:
            self._heal()
            leader = self._settle()
            self._observe(fault, [leader], leader, "")

    def _nominate(self, server: SimServer) -> SimServer:
        """Return ``server`` once it has stored its own vote, so that a fault meets its first steps as the leader."""
        cluster, term = self._cluster, server.raft.term
        self._requests.transfer(server)
        is_candidate = cluster.scheduler.wait_until(
            lambda: server.raft.term > term, cluster.now + self._timeout
        )
        return server if is_candidate else self._settle()

    def _observe(self, fault: str, victims: list[SimServer], leader: SimServer, twist: str) -> None:
        cluster, rng, requests = self._cluster, self._rng, self._requests
        situation = f"with {fault} on {', '.join(s.id for s in victims)} under the leader {leader.id}"
        situation += f" and a {twist}" if twist else ""
        cluster.scheduler.record("lasting fault", situation)
        cluster.clients_wait = True
        patience, healthy = patience_of(cluster.config), _others(cluster, *victims)
        must_progress = fault in SLOW_FAULTS or (len(healthy) > len(victims) and twist != _NARROW)
        elections = _allowed_elections(fault, leader in victims, len(victims)) + _TWIST_ELECTIONS.get(
            twist, 0
        )
        if cluster.current_leader() is not leader:  # It is about to win its election.
            elections += 1
        leaders = cluster.checker.observed.leaders
        max_leaders, since = len(leaders) + elections, cluster.now
        end = since + patience * (2 if twist in _TWIST_ELECTIONS else 1.3)
        twist_at = since + rng.uniform(0.1, 0.4) * patience if twist in ("restart", "transfer") else inf
        forwards = bool(healthy) and fault != _BACKLOG and rng.random() < 0.3
        # Heartbeats are most of a run's cost, so it usually ends once the cluster has had time to react.
        reacts_late = fault in (LastingFault.HUNG_FSM, _BACKLOG) or 1 < elections < inf
        min_seconds = inf if rng.random() < 0.1 else patience * (0.75 if reacts_late else 0.25)
        self._start(fault, victims, leader)
        self._set_back_until = 0.0
        if twist == _SETBACK:
            cluster.scheduler.spawn(
                "fault-setback", partial(self._set_back, healthy, min(min_seconds, patience))
            )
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
            submitted_at = cluster.now
            origin = rng.choice(healthy) if forwards else cluster.current_leader() or leader
            if twist == _NARROW and cluster.now - max(since, requests.served_at) > patience / 2:
                origin = leader  # A follower that cannot receive its command's entry never reports success.
            requests.write(origin, forwards, 1)
            cluster.scheduler.sleep(_WRITE_INTERVAL)
            since = max(since, self._set_back_until)
            if len(leaders) > max_leaders:
                raise Violation("office", f"{situation}, more than {elections} new leaders were elected")
            if must_progress and cluster.now - max(since, requests.served_at) > patience + _WRITE_INTERVAL:
                raise Violation("I14", f"{situation}, no new command succeeded for {patience:g} s")
            is_decided = requests.served_at >= submitted_at or not must_progress
            if is_decided and twist_at == inf and cluster.now > since + min_seconds:
                for server in victims if fault in (LastingFault.HUNG_DISK, LastingFault.HUNG_FSM) else ():
                    cluster.crash(server)  # Nothing else ends the hang early.
                return

    def _set_back(self, healthy: list[SimServer], timeout: float) -> None:
        """Lose the first message that would replace the leader, and then more of them or a healthy member."""
        cluster, rng, triggers = self._cluster, self._rng, Triggers(self._cluster)
        kinds = rng.choice([("timeout now", "pre-vote"), ("timeout now", "vote"), ("vote",)])
        involved = triggers.wait(kinds, "sent", 0, inf, timeout)
        if not involved:
            return
        self._set_back_until = cluster.now + 2 * self._timeout
        successor = next(cluster.servers[id] for id in involved if cluster.servers[id] in healthy)
        if rng.random() < 0.6:
            triggers.rules.append(
                Rule(links_between(cluster, _others(cluster), _others(cluster)), kinds, inf)
            )
            cluster.network.is_tampered_with = True
            cluster.scheduler.sleep(2 * self._timeout)
            cluster.network.is_tampered_with = False
            triggers.clear()
        elif len(healthy) - 1 > len(cluster.servers) / 2:
            cluster.crash(successor, power_loss=True)
        else:
            cluster.restart(successor)

    def _start(self, fault: str, victims: list[SimServer], leader: SimServer) -> None:
        """Inject the faults that need no renewal."""
        cluster = self._cluster
        if fault in (_HUNG_MAIN, _BACKLOG) and cluster.current_leader() is not leader:
            # Before its first write, the leader sends no heartbeats, so a hang would be no more than a crash.
            cluster.scheduler.wait_until(
                lambda: leader.disk.in_flight is not None, cluster.now + self._timeout
            )
        for server in victims:
            if fault == _HUNG_MAIN:
                self._hold(server, "-main")
            elif fault == _BACKLOG:
                server.fsm_delay = _WRITE_INTERVAL
        for _ in range(_BACKLOG_COMMANDS if fault == _BACKLOG else 0):
            self._requests.write(leader, count=1)


def _allowed_elections(fault: str, affects_leader: bool, victims: int) -> int:
    if not affects_leader or fault is LastingFault.SLOW_LINKS:
        return 0
    # Only leading shows whether a member's large messages arrive.
    return victims if victims == 1 or fault is LastingFault.LARGE_MESSAGES_LOST else 0
