"""Tests that a member recovers its volatile state if it restarts before the leader notices the outage."""

import pytest

from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command


@pytest.mark.parametrize("seed", range(1, 5))
def test_member_that_restarts_between_heartbeats_learns_the_commit_index(seed):
    with SimCluster(servers=3, seed=seed) as cluster:
        cluster.network.conditions.reset_probability = 0.0  # the leader's connection dies without a reset
        leader = cluster.leader()
        cluster.apply(encode_command("k", ("put", "the last for long")))
        member = next(one for one in cluster.servers.values() if one is not leader)
        cluster.run_until(lambda: member.raft.applied_index == leader.raft.applied_index)
        last = leader.raft.applied_index

        cluster.crash(member)
        cluster.restart(member)

        cluster.run_until(lambda: member.raft.applied_index == last, timeout=5.0)
        assert leader.raft.last_index == last
