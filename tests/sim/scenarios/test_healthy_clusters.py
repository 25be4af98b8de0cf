"""Clusters that are awkward but healthy are left alone by the mechanisms that handle faults.

Under each condition, the leader stays unless it is restarted, no command fails whose timeout is easy to meet, no lock
is lost, and no problem outlasts its cause. All members have the default settings.
"""

from collections import Counter
from functools import partial
from itertools import permutations
from random import Random

import pytest

from pyraft import Client, Config
from pyraft.store import commands
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.service.link import SimHttpTransport

pytestmark = pytest.mark.quick

SESSION_TTL = 10


class Healthy(ServiceCluster):
    """A cluster with a client that holds a lock. Every write increments the same counter."""

    def __init__(self, seed):
        super().__init__(5 if seed % 4 == 0 else 3, seed, Config())
        self.rng = Random(seed)
        self.nodes = list(self.servers.values())
        self.writes = []

    def take_lock(self):
        self.expected_term = self.leader().raft.term
        self.client(left_out=range(1 << 30))  # This only provides a process for the application.
        app = self.actors[0]
        transport = partial(SimHttpTransport, app.runtime, app.link, self.resolve)
        servers = [f"{id}:7100" for id in self.servers]
        self.user = self.call(lambda: Client.over(transport, app.runtime, servers=servers, timeout=30))
        self.hold = self.call(lambda: self.user.lock("door").acquire().result())

    def call(self, work):
        results = []
        self.scheduler.spawn("test", lambda: results.append(work()), self.actors[0].runtime.group)
        self.run_until(lambda: results, 60)
        return results[0]

    def any_follower(self):
        return self.rng.choice([server for server in self.nodes if server is not self.leader()])

    def delay_links(self, shortest, longest):
        for source, target in permutations(self.nodes, 2):
            self.network.slow(source.address, target.address, self.rng.uniform(shortest, longest))

    def write_through_client(self):
        self.writes.append(self.call(lambda: self.user.add("n")))

    def write_on_leader(self):
        self.writes.append(self.leader().raft.apply(commands.add("n")))

    def forward(self, server, timeout, count=1):
        self.writes += [server.raft.apply(commands.add("n"), timeout, forward=True) for _ in range(count)]

    def write_somehow(self, timeout):
        forward = partial(self.forward, self.rng.choice(self.nodes), timeout)
        self.rng.choice([self.write_through_client, self.write_on_leader, forward])()

    def await_writes(self):
        self.run_until(lambda: all(write.done() for write in self.writes), 60)

    def restart_gracefully(self, server):
        self.check_leader()
        was_leader = server is self.leader()
        self.stop(server)
        self.restart(server)
        if was_leader:
            self.expected_term = self.leader().raft.term

    def check_leader(self):
        assert self.leader().raft.term == self.expected_term, "the leader did not stay"

    def check_expectations(self):
        self.await_writes()
        self.stop_faults()
        self.run(3)  # The last slow write ends, and the monitors take another sample.
        self.check_leader()
        assert not Counter(type(write.exception()).__name__ for write in self.writes if write.exception())
        store = self.leader().fsm.store
        assert int(store.get("n").value) == len(self.writes)
        assert store.holders("door") and not self.hold.lost.done(), "the lock was lost"
        assert not [problem for server in self.nodes for problem in server.raft.status().problems]


def shared_slow_disks(cluster):
    shortest, longest = cluster.rng.choice([(0.3, 2.5), (0.1, 2.0)])
    for _ in range(80):
        for server in cluster.nodes:
            cluster.slow_disk(server, cluster.rng.uniform(shortest, longest))
        cluster.write_somehow(timeout=30)
        cluster.run(0.5)


def long_uneven_round_trips(cluster):
    for _ in range(SESSION_TTL + 2):
        cluster.delay_links(0.02, 0.2)
        for _ in range(3):
            cluster.write_somehow(timeout=4)
            cluster.run(1 / 3)


def burst_after_a_start(cluster):
    member = cluster.any_follower()
    cluster.forward(member, timeout=2)
    cluster.await_writes()
    member.raft.snapshot().result(10)  # Otherwise, replaying the log would measure the state machine.
    cluster.restart_gracefully(member)
    cluster.delay_links(0.1, 0.12)
    cluster.run(cluster.rng.uniform(0.5, 1.5))
    cluster.forward(member, timeout=2, count=300)


def burst_after_an_election(cluster):
    cluster.delay_links(0.08, 0.1)
    cluster.restart_gracefully(cluster.leader())
    for server in cluster.nodes:
        cluster.forward(server, timeout=3, count=100)


def steady_load(cluster):
    for server in cluster.nodes:
        cluster.slow_disk(server, 0.15)  # The next command always arrives during a write.
    for _ in range(10 * (SESSION_TTL + 1)):
        cluster.write_somehow(timeout=3)
        cluster.run(0.1)


def one_slow_command(cluster):
    cluster.delay_links(0.05, 0.075)
    cluster.forward(cluster.leader(), timeout=3, count=64)
    cluster.await_writes()
    cluster.run(0.5)
    seconds = cluster.rng.choice([0.3, 1, 4])
    for server in cluster.nodes:
        server.fsm_delay = seconds
    cluster.write_on_leader()
    cluster.run(0.5)
    for server in cluster.nodes:
        server.fsm_delay = 0
    cluster.await_writes()
    cluster.forward(cluster.any_follower(), timeout=3, count=100)


def rolling_restart(cluster):
    for server in cluster.rng.sample(cluster.nodes, len(cluster.nodes)):
        cluster.write_through_client()
        cluster.restart_gracefully(server)
        for _ in range(4):
            cluster.write_somehow(timeout=4)
            cluster.run(1)


CONDITIONS = [
    shared_slow_disks,
    long_uneven_round_trips,
    burst_after_a_start,
    burst_after_an_election,
    steady_load,
    one_slow_command,
    rolling_restart,
]


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(2, 8))]
)
@pytest.mark.parametrize("condition", CONDITIONS)
def test_healthy_cluster_is_left_alone(condition, seed):
    with Healthy(seed) as cluster:
        cluster.take_lock()
        condition(cluster)
        cluster.check_expectations()
