"""Tests for the leadership checks: a healthy leader is not deposed, and leadership transfers succeed."""

import random

import pytest

from pyraft.config import Config
from pyraft.core import rpc_handlers
from pyraft.core.leader.peers import Peers
from pyraft.core.leader.transfer import LeadershipTransfer
from pyraft.core.roles.follower import Follower
from pyraft.testing import SimCluster, Violation
from tests.fuzz.liveness.leadership import LeadershipChecks

CONFIG = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3, pre_vote=False)


@pytest.fixture
def cluster(start):
    cluster = start(3, 5, config=CONFIG)
    cluster.leader()
    cluster.run(0.5)
    return cluster


@pytest.fixture
def offices(cluster):
    return LeadershipChecks(cluster, cluster.checker.violate)


def test_healthy_cluster_passes_all_leadership_checks(cluster, offices):
    leader = cluster.leader()

    offices._check_no_campaigns()
    offices.check_transfer(random.Random(1))
    offices._check_one_way_partition(random.Random(1))
    offices._check_removed_meanwhile(random.Random(1))

    assert cluster.current_leader() is not leader
    assert len(cluster.checker.members.voters) == 2


def test_followers_that_ignore_heartbeats_are_detected(cluster, offices, monkeypatch):
    monkeypatch.setattr(
        Follower, "_election_at", lambda follower: follower._timer_started_at + follower._timeout
    )

    with pytest.raises(Violation, match="office: the cluster is idle, but a server campaigned in each of 4"):
        offices._check_no_campaigns()


def test_servers_unaware_of_their_removal_may_campaign():
    with SimCluster(7, 5, config=CONFIG) as cluster:
        leader = cluster.leader()
        removed = [server for server in cluster.servers.values() if server is not leader][:3]
        cluster.partition(removed)
        for server in removed:
            leader.raft.remove_server(server.id).result(5)
        before = cluster.checker.coverage.get("candidate became follower", 0)

        for _ in range(6):
            LeadershipChecks(cluster, cluster.checker.violate)._check_no_campaigns()

        assert cluster.checker.coverage["candidate became follower"] > before + 4


def test_voters_disrupted_by_a_one_way_partitioned_candidate_are_detected(cluster, offices, monkeypatch):
    monkeypatch.setattr(
        rpc_handlers, "should_consider_candidate", lambda members, leader, candidate, is_transfer: True
    )

    with pytest.raises(Violation, match=r"office: n\d cannot receive messages, but n\d adopted its term \d"):
        offices._check_one_way_partition(random.Random(1))


def test_leader_deposed_by_a_removed_server_is_detected(cluster, offices, monkeypatch):
    monkeypatch.setattr(Peers, "is_leaving", lambda peers, session: False)

    with pytest.raises(
        Violation, match=r"office: n\d was removed while it was unavailable, but n\d adopted its term"
    ):
        offices._check_removed_meanwhile(random.Random(1))


def test_transfer_that_never_sends_timeout_now_is_detected(cluster, offices, monkeypatch):
    monkeypatch.setattr(LeadershipTransfer, "_send_timeout_now", lambda transfers, target: None)

    with pytest.raises(Violation, match="transfer: 4 leadership transfers failed on a healthy cluster"):
        offices.check_transfer(random.Random(1))
