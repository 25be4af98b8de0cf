"""The judge of a majority that nothing disturbs: it must get on, also while faults go on."""

from __future__ import annotations

import pytest

from pyraft.config import Config
from pyraft.testing import SimCluster
from pyraft.testing.checkers.availability import Availability

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)


@pytest.fixture
def cluster():
    with SimCluster(3, seed=5, config=QUICK) as cluster:
        cluster.leader()
        cluster.run(0.5)
        yield cluster


def said_of(cluster):
    """What is said of the cluster as it is, if that lasts for ten seconds."""
    said = []
    judge = Availability(cluster.judge, cluster, lambda promise, what: said.append(f"{promise}: {what}"))
    for _ in range(100):
        judge.tick(0.1, {})
    return said


def test_two_of_three_that_elect_nobody_are_noticed(cluster):
    cluster.crash(cluster.leader())

    assert said_of(cluster)[0].startswith("I14: ")


def test_a_leader_that_commits_nothing_is_noticed(cluster):
    leader = cluster.leader()
    assert not said_of(cluster)

    cluster.judge.seen(leader.id).logs.append(cluster.judge.seen(leader.id).logs[-1])

    assert "has committed an entry for" in said_of(cluster)[0]


@pytest.mark.parametrize(
    "disturb",
    [
        lambda cluster, one, other: cluster.crash(one),
        lambda cluster, one, other: cluster.freeze(one),
        lambda cluster, one, other: cluster.block(one, other),
        lambda cluster, one, other: cluster.slow_disk(one, 1.0),
        lambda cluster, one, other: cluster.network.slow(one.address, other.address, 0.1),
        lambda cluster, one, other: cluster.scheduler.hold("a test", lambda task: "-vote-" in task.name),
    ],
    ids=["crashed", "frozen", "cut off", "slow disk", "slow link", "starved"],
)
def test_who_is_disturbed_may_elect_nobody(cluster, disturb):
    leader = cluster.leader()
    one, other = [server for server in cluster.servers.values() if server is not leader]
    cluster.crash(leader)
    disturb(cluster, one, other)

    assert not said_of(cluster)
