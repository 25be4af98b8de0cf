"""A member that is back before its leader has missed it must still get all that it lost with its process."""

from __future__ import annotations

import pytest

from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_member_that_is_back_before_the_next_heartbeat_hears_of_the_last_commit(seed):
    with SimCluster(servers=3, seed=seed) as cluster:
        cluster.network.conditions.knows_of_breaks = (
            0.0  # its leader's connection is dead, and nobody says so
        )
        leader = cluster.leader()
        cluster.apply(encode_command("k", ("put", "the last for long")))
        member = next(one for one in cluster.servers.values() if one is not leader)
        cluster.run_until(lambda: member.raft.applied_index == leader.raft.applied_index)
        last = leader.raft.applied_index

        cluster.crash(member)
        cluster.restart(member)

        cluster.run_until(lambda: member.raft.applied_index == last, timeout=5.0)
        assert leader.raft.last_index == last
