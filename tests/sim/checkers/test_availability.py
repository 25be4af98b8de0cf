"""Tests for the availability checker: an undisturbed quorum must make progress while faults are active."""

import pytest

from tests.fuzz.checkers.availability import AvailabilityChecker
from tests.support.simulated import QUICK


@pytest.fixture
def cluster(start):
    cluster = start(3, seed=5, config=QUICK)
    cluster.leader()
    cluster.run(0.5)
    return cluster


def violations_in(cluster):
    """Return the violations that are reported if the cluster stays in its current state for ten seconds."""
    violations = []
    checker = AvailabilityChecker(
        cluster.checker, cluster, lambda invariant, what: violations.append(f"{invariant}: {what}")
    )
    for _ in range(100):
        checker.tick(0.1, {})
    return violations


def test_quorum_that_elects_no_leader_is_detected(cluster):
    cluster.crash(cluster.leader())

    assert violations_in(cluster)[0].startswith("I14: ")


def test_leader_that_commits_nothing_is_detected(cluster):
    leader = cluster.leader()
    assert not violations_in(cluster)

    cluster.checker.seen(leader.id).logs.append(cluster.checker.seen(leader.id).logs[-1])

    assert "has committed an entry for" in violations_in(cluster)[0]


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
def test_disturbed_quorum_is_not_required_to_elect_a_leader(cluster, disturb):
    leader = cluster.leader()
    one, other = [server for server in cluster.servers.values() if server is not leader]
    cluster.crash(leader)
    disturb(cluster, one, other)

    assert not violations_in(cluster)
