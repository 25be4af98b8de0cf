"""Connections that stay dead while new ones work."""

import pytest

from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command


@pytest.mark.parametrize("seed", range(3))
def test_a_forwarded_command_succeeds_on_new_connections_without_an_election(seed):
    with SimCluster(seed=seed) as cluster:
        cluster.apply(encode_command("k", ("put", "before")))
        cluster.run(1.0)
        leader, network = cluster.leader(), cluster.network
        followers = [server for server in cluster.servers.values() if server is not leader]
        term, opened = leader.raft.status().term, network.streams_opened[leader.address]
        for follower in followers:
            network.kill_connections(leader.address, follower.address, calls=False)
            network.kill_connections(follower.address, leader.address, calls=True)
        network.heal()
        cluster.run(5.0)

        followers[0].raft.apply(encode_command("k", ("put", "after")), forward=True).result(3.0)

        assert network.streams_opened[leader.address] > opened
        assert leader.raft.status().term == term
