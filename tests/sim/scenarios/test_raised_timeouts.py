"""The quorum check follows ``heartbeat_timeout``, however that is set."""

import pytest

from pyraft import Config, RaftState, ReloadableConfig

RAISED = Config(heartbeat_timeout=10, election_timeout=10)


@pytest.fixture
def cluster(start):
    cluster = start(3, 1, config=RAISED)
    cluster.run(25)
    return cluster


def reload(server, seconds):
    server.raft.reload_config(ReloadableConfig(heartbeat_timeout=seconds, election_timeout=seconds))


@pytest.mark.parametrize("reloads", [(), (1, 10, 0.5, 10, 1, 5)])
def test_an_idle_cluster_keeps_its_leader(cluster, reloads):
    leader = cluster.leader()
    term = leader.raft.term
    cluster.run(10)
    for seconds in reloads:
        reload(leader, seconds)
        cluster.run(4)
    assert (leader.raft.state, leader.raft.term) == (RaftState.LEADER, term)


def test_reloads_do_not_keep_an_isolated_leader_in_office(cluster):
    leader = cluster.leader()
    for server in cluster.servers.values():
        if server is not leader:
            cluster.crash(server)
    for step in range(6):
        reload(leader, 9 - step / 10)
        cluster.run(1.8)
    assert leader.raft.state is not RaftState.LEADER
