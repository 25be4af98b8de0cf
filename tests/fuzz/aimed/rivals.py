"""Campaigns, transfers, changed timeouts, restarts and late messages, all while the leader relies on leases."""

from contextlib import suppress
from dataclasses import replace
from math import inf
from random import Random

from pyraft.core.reads.lease import has_lease
from pyraft.errors import RaftError
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.cluster import SimCluster, SimServer
from pyraft.testing.faults.network import links_between
from pyraft.testing.faults.targeted import _others
from pyraft.testing.sim.violation import Violation

from .base import AimedFault
from .triggers import Rule, Triggers

_STEPS = 22
_ELECTION_KINDS = "other", "other", "vote", "pre-vote", "timeout now"  # "other" has the duplicate ID check.
_TIMEOUT_FACTORS = 0.2, 0.4, 1.0, 2.0


class Rivals(AimedFault):
    """Every way to start an election, in random order.

    The servers advertise their addresses, so each candidate also waits for its duplicate ID check.
    """

    name = "rivals"

    def begin(self, cluster: SimCluster, rng: Random) -> None:
        super().begin(cluster, rng)
        self._triggers = Triggers(cluster)

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        # The deadlines that the checker knows do not hold for the changed timeouts.
        cluster.checker.timing.is_suspended = True
        cluster.clients_wait = cluster.network.is_tampered_with = cluster.network.has_proxies = True
        steps = [self._requests.campaign, self._requests.transfer, self._reload, self._restart]
        steps += [self._deafen, self._delay, self._release, self._requests.forward]
        for step in rng.choices(steps, [22, 10, 12, 8, 14, 15, 14, 5], k=_STEPS):
            step(rng.choice(list(cluster.servers.values())))
            until = cluster.now + self._timeout * rng.choice([0.02, 0.05, 0.1, 0.1, 0.3, 1.1])
            while cluster.now < until:
                cluster.scheduler.sleep(self._timeout / 20)
                self._check_leases()
        self._triggers.clear()
        cluster.network.is_tampered_with = False
        cluster.run_until(lambda: not cluster.checker.api_calls.is_pending(ApiCallKind.TRANSFER))
        for server in cluster.servers.values():
            server.settings = {}
            cluster.restart(server)

    def _check_leases(self) -> None:
        for server in self._cluster.servers.values():
            node = server.raft._node.context if server.is_serving else None
            if node is None or (leadership := node.leadership) is None:
                continue
            if leadership.term < self._cluster.checker.last_term and self._may_rely_on_lease(server):
                raise Violation(
                    "I13", f"{server.id} has a lease in term {leadership.term}, but has a successor"
                )

    def _may_rely_on_lease(self, server: SimServer) -> bool:
        node, answers = server.raft._node.context, []

        def ask() -> None:  # The server's clock can be read only on one of its own threads.
            answers.append(node.leadership is not None and has_lease(node, node.leadership))

        self._cluster.scheduler.spawn("lease check", ask, server.group).join()
        return any(answers)

    def _draw_timeout(self) -> float:
        return self._timeout * self._rng.choice(_TIMEOUT_FACTORS)

    def _reload(self, server: SimServer) -> None:
        raft = server.raft
        timeout = max(self._draw_timeout(), raft.config.leader_lease_timeout)

        def reload() -> None:
            with suppress(RaftError):
                raft.reload_config(
                    replace(raft.reloadable_config(), heartbeat_timeout=timeout, election_timeout=timeout)
                )

        self._cluster.scheduler.spawn("reload", reload, server.group)

    def _restart(self, server: SimServer) -> None:
        timeout = self._draw_timeout()
        lease = min(timeout, self._draw_timeout())
        server.settings = {
            "heartbeat_timeout": timeout,
            "election_timeout": timeout,
            "leader_lease_timeout": lease,
        }
        self._cluster.restart(server)

    def _deafen(self, server: SimServer) -> None:
        """Lose the leader's requests to ``server``, or the responses."""
        ends = [_others(self._cluster, server), [server]]
        links = links_between(self._cluster, *self._rng.sample(ends, 2))
        self._triggers.rules.append(Rule(links, ("heartbeat", "entries", "commit"), inf))

    def _delay(self, server: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        senders = rng.choice([[server], list(cluster.servers.values())])
        links = {(a.address, b.address) for a in senders for b in cluster.servers.values()}
        seconds = self._timeout * rng.choice([0.02, 0.1, 0.2, 1.0])
        self._triggers.rules.append(Rule(links, (rng.choice(_ELECTION_KINDS),), seconds))

    def _release(self, server: SimServer) -> None:
        if rules := self._triggers.rules:
            rules.pop(self._rng.randrange(len(rules)))
