"""The configuration of simulated clusters, and shortcuts for driving them."""

from __future__ import annotations

import pytest

from pyraft import Config
from pyraft.testing import Violation
from pyraft.testing.sim_kv import encode_command

QUICK = Config(heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)


def put(cluster, key, value):
    return cluster.apply(encode_command(key, ("put", value)))


def get(cluster, key):
    return cluster.apply(encode_command(key, ("get",)))


def roles(cluster):
    leader = cluster.leader()
    return leader, *[server for server in cluster.servers.values() if server is not leader]


def addresses(*servers):
    return {server.id: server.address for server in servers}


def follower(cluster):
    leader = cluster.leader()
    return next(server for server in cluster.servers.values() if server is not leader)


def assert_violation(cluster, invariant, text, seconds=3.0):
    with pytest.raises(Violation, match=f"^{invariant}: .*{text}"):
        cluster.run(seconds)
