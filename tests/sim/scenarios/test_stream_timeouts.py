"""A stream's timeout stays short while requests are lost, and still grows for a slow disk."""

import pytest

from pyraft import Config, PeerState
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated import put, roles


@pytest.fixture
def cluster(start):
    cluster = start(3, 1, config=Config())
    cluster.network.conditions.reset_probability = 0.0
    put(cluster, "x", "first")
    cluster.run(0.5)
    return cluster


def write(cluster, count, size):
    raft = cluster.leader().raft
    commands = [encode_command("x", ("put", f"{cluster.now}/{n}".ljust(size))) for n in range(count)]
    for future in [raft.apply(command) for command in commands]:
        future.result(5)


@pytest.mark.parametrize("backlog", [1, 100])
def test_a_follower_catches_up_soon_after_its_entries_were_dropped_for_long(cluster, backlog):
    leader, follower, _ = roles(cluster)
    cluster.network.drop_large(leader.address, 1400, follower.address)
    write(cluster, backlog, 2000)
    cluster.run(36)
    assert follower.raft.last_index < leader.raft.last_index

    cluster.network.heal()

    cluster.run_until(lambda: follower.raft.last_index == leader.raft.last_index, timeout=9)


def test_a_disk_that_always_outlasts_the_limit_for_lost_requests_keeps_its_stream(cluster):
    leader, follower, _ = roles(cluster)
    cluster.slow_disk(follower, 10)
    for _ in range(3):  # The timeout doubles to 16 s.
        write(cluster, 1, 10)
        cluster.run(12)

    write(cluster, 1, 10)
    cluster.run(9.5)

    assert leader.raft.status().peers[follower.id].state is PeerState.REPLICATE
