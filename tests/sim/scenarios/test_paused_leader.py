"""Scenarios in which the leader's process is paused for longer than the quorum check allows."""

import pytest

from pyraft import Config, RaftState
from pyraft.testing import SimCluster
from tests.support.simulated import check_outcome, follower

PAUSE = 1.05  # seconds: longer than heartbeat_timeout
GRACE_PERIOD = 0.5


def pause(cluster, server, seconds=PAUSE):
    cluster.freeze(server)
    cluster.run(seconds)
    cluster.thaw(server)


def isolate(cluster, server):
    cluster.partition([server], [other for other in cluster.servers.values() if other is not server])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("running", [0.05, 0.6])
def test_leader_keeps_leadership_through_repeated_pauses(seed, running):
    with SimCluster(3, seed, config=Config()) as cluster:
        leader = cluster.leader()
        term = leader.raft.term
        cluster.crash(follower(cluster))  # Otherwise the followers could elect another leader meanwhile.

        for _ in range(4):
            pause(cluster, leader)
            cluster.run(running)

        assert (leader.raft.state, leader.raft.term) == (RaftState.LEADER, term)
        leader.raft.barrier().result(1)
        check_outcome(cluster)


def test_isolated_leader_steps_down_one_grace_period_after_a_pause():
    with SimCluster(3, seed=1, config=Config()) as cluster:
        leader = cluster.leader()
        isolate(cluster, leader)
        pause(cluster, leader)

        cluster.run(0.8 * GRACE_PERIOD)
        assert leader.raft.state is RaftState.LEADER
        cluster.run(0.4 * GRACE_PERIOD)
        assert leader.raft.state is not RaftState.LEADER


def test_isolated_leader_gets_no_second_grace_period():
    with SimCluster(3, seed=1, config=Config()) as cluster:
        leader = cluster.leader()
        isolate(cluster, leader)
        pause(cluster, leader)
        cluster.run(0.01)

        pause(cluster, leader)
        cluster.run(0.01)

        assert leader.raft.state is not RaftState.LEADER


@pytest.mark.parametrize("leading", [0.0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7])
def test_isolated_leader_that_was_not_paused_gets_no_grace_period(leading):
    """The time that a grace period would add depends on when the last response arrives between two checks."""
    with SimCluster(3, seed=1, config=Config()) as cluster:
        leader = cluster.leader()
        cluster.run(leading)
        isolate(cluster, leader)

        cluster.run(1.05 * cluster.config.heartbeat_timeout)

        assert leader.raft.state is not RaftState.LEADER


@pytest.mark.parametrize("lease_reads", [False, True])
def test_replaced_leader_serves_no_read_during_its_grace_period(lease_reads):
    with SimCluster(3, seed=1, config=Config(lease_reads=lease_reads)) as cluster:
        former = cluster.leader()
        cluster.run(0.5)
        former.raft.read_index().result(1)
        isolate(cluster, former)
        cluster.freeze(former)
        others = [server for server in cluster.servers.values() if server is not former]
        cluster.run_until(lambda: any(server.raft.state is RaftState.LEADER for server in others))
        cluster.thaw(former)
        cluster.run(0.01)
        assert former.raft.state is RaftState.LEADER

        read = former.raft.read_index()
        cluster.run(2 * GRACE_PERIOD)

        assert former.raft.state is not RaftState.LEADER
        assert not read.done() or read.exception() is not None
