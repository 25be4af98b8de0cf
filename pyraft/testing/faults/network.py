"""Network faults: message loss, partitions and slow links between simulated servers."""

import random
from collections.abc import Iterable
from functools import partial

from .base import Fault, _RunFlag, any_server
lazy from ..cluster import SimCluster, SimServer


def links_between(
    cluster: SimCluster, sources: Iterable[SimServer], targets: Iterable[SimServer]
) -> list[tuple[str, str]]:
    """Return the directed links from ``sources`` to ``targets``, in the form that ``SimNetwork.cut`` accepts."""
    targets = list(targets)
    return [(src.address, dst.address) for src in sources for dst in targets if src is not dst]


class BadNetwork(Fault):
    """Messages are lost, duplicated, reordered, or delivered after a long delay."""

    name = "bad network"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        conditions = cluster.network.conditions
        conditions.loss = rng.choice([0.0, 0.01, 0.1, 0.3])
        conditions.duplication = rng.choice([0.0, 0.02, 0.2])
        conditions.lateness = rng.choice([0.0, 0.01, 0.1])
        conditions.late_by = rng.choice([0.2, 2.0, 8.0])
        conditions.jitter = rng.choice([0.0002, 0.002, 0.02, 0.2])
        conditions.reset_probability = rng.random()

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.network.conditions = type(cluster.network.conditions)()


class Partition(Fault):
    """The cluster is split into two or three groups, or random links fail in one direction."""

    name = "partition"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        servers = list(cluster.servers.values())
        if rng.random() < 0.35:
            for src in servers:
                for dst in servers:
                    if src is not dst and rng.random() < 0.3:
                        cluster.block(src, dst)
        elif rng.random() < 0.3:
            cluster.partition([any_server(cluster, rng)])
        else:
            groups: list[list[SimServer]] = [[], [], []]
            for server in servers:
                groups[rng.choice([0, 0, 1, 1, 2])].append(server)
            cluster.partition(*groups)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.heal()


class FlappingPartition(Fault):
    """A server is repeatedly disconnected and reconnected at short intervals."""

    name = "flapping partition"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        server = any_server(cluster, rng)
        others = [other for other in cluster.servers.values() if other is not server]
        sides = [(server,), others] if rng.random() < 0.7 else [(server,), [rng.choice(others or [server])]]
        links = links_between(cluster, *sides) + links_between(cluster, *reversed(sides))
        mean = rng.choice([0.02, 0.1, 0.4])
        self._flaps = flaps = _RunFlag()
        cluster.scheduler.record("flapping", server.id, mean)
        cluster.scheduler.spawn("fault-flaps", partial(self._flap, cluster, rng, flaps, links, mean))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        self._flaps.on = False
        cluster.network.remove_cut(self)

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._flaps = _RunFlag()

    def _flap(
        self,
        cluster: SimCluster,
        rng: random.Random,
        flaps: _RunFlag,
        links: list[tuple[str, str]],
        mean: float,
    ) -> None:
        while flaps.on:
            cluster.network.cut(self, links)
            cluster.scheduler.sleep(rng.expovariate(1.0) * mean)
            if flaps.on:
                cluster.network.remove_cut(self)
                cluster.scheduler.sleep(rng.expovariate(1.0) * mean)


class BridgePartition(Fault):
    """The cluster is split into two halves, with one server that can still reach both."""

    name = "bridge partition"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        bridge, *others = rng.sample(list(cluster.servers.values()), len(cluster.servers))
        left, right = others[: len(others) // 2], others[len(others) // 2 :]
        cluster.scheduler.record("bridge", bridge.id, [s.id for s in left], [s.id for s in right])
        links = links_between(cluster, left, right) + links_between(cluster, right, left)
        cluster.network.cut(self, links)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.network.remove_cut(self)


class HalfDeafLeader(Fault):
    """A one-way partition of the leader: either its outgoing or its incoming messages are lost."""

    name = "half-deaf leader"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        leader = cluster.current_leader() or any_server(cluster, rng)
        others = cluster.servers.values()
        drops_incoming = rng.random() < 0.5
        cluster.scheduler.record("deaf" if drops_incoming else "mute", leader.id)
        sides = (others, [leader]) if drops_incoming else ([leader], others)
        cluster.network.cut(self, links_between(cluster, *sides))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        cluster.network.remove_cut(self)


class FalseRefusals(Fault):
    """A firewall resets and refuses connections to the leader, so that some servers take its process for gone."""

    name = "false refusals"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        leader = cluster.current_leader() or any_server(cluster, rng)
        mistaken = [server for server in cluster.servers.values() if rng.random() < 0.6]
        cluster.scheduler.record("refused", leader.id, [server.id for server in mistaken])
        for server in mistaken:
            cluster.network.refuse(server.address, leader.address)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        pass


class DeadConnections(Fault):
    """A NAT or proxy forgets some connections. They stay open and deliver nothing, while new ones work."""

    name = "dead connections"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        share = rng.choice([0.3, 1.0])
        for src, dst in links_between(cluster, cluster.servers.values(), cluster.servers.values()):
            if rng.random() < share:
                cluster.network.kill_connections(src, dst, calls=rng.random() < 0.5)

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        pass


class SlowLinks(Fault):
    """Some links are slow, often in one direction only, or all links are too slow for an election to finish."""

    name = "slow links"

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        kind = rng.random()
        if kind > 0.75:  # a round trip takes about as long as a candidate's election timeout
            seconds = rng.choice([0.55, 0.8, 1.2]) * cluster.config.election_timeout
            for link in links_between(cluster, cluster.servers.values(), cluster.servers.values()):
                cluster.network.slow(*link, seconds)
            return
        if kind < 0.4:
            server, seconds = any_server(cluster, rng), rng.choice([0.01, 0.1, 0.7])
            is_incoming = rng.random() < 0.5
            for other in cluster.servers.values():
                src, dst = (other, server) if is_incoming else (server, other)
                cluster.network.slow(src.address, dst.address, seconds)
            return
        for src in cluster.servers.values():
            for dst in cluster.servers.values():
                if src is not dst and rng.random() < 0.3:
                    cluster.network.slow(src.address, dst.address, rng.choice([0.01, 0.1, 0.7]))

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        for src in cluster.servers.values():
            for dst in cluster.servers.values():
                cluster.network.slow(src.address, dst.address, 0.0)
