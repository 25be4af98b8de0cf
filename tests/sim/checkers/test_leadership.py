"""While all is well nobody takes the leader's office without a need, and whoever is to have it gets it."""

from __future__ import annotations

import random

import pytest

from pyraft.config import Config
from pyraft.core import rpc_handlers
from pyraft.core.leader.peers import Peers
from pyraft.core.leader.transfer import Transfers
from pyraft.core.roles.follower import Follower
from pyraft.testing import SimCluster, Violation
from pyraft.testing.liveness.leadership import Offices

QUICK = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3, pre_vote=False)


@pytest.fixture
def cluster():
    with SimCluster(3, 5, config=QUICK) as cluster:
        cluster.leader()
        cluster.run(0.5)
        yield cluster


@pytest.fixture
def offices(cluster):
    return Offices(cluster, cluster.judge.broken)


def test_a_cluster_that_is_well_passes_them_all(cluster, offices):
    leader = cluster.leader()

    offices._check_nobody_stands()
    offices.check_hands_over(random.Random(1))
    offices._check_deaf(random.Random(1))
    offices._check_removed_meanwhile(random.Random(1))

    assert cluster.current_leader() is not leader
    assert len(cluster.judge.members.voters) == 2


def test_followers_that_forget_whom_they_hear(cluster, offices, monkeypatch):
    monkeypatch.setattr(Follower, "_election_at", lambda follower: follower._since + follower._patience)

    with pytest.raises(Violation, match="office: the cluster is idle, but a server campaigned in each of 4"):
        offices._check_nobody_stands()


def test_servers_that_never_heard_of_their_removal_may_stand():
    with SimCluster(7, 5, config=QUICK) as cluster:
        leader = cluster.leader()
        removed = [server for server in cluster.servers.values() if server is not leader][:3]
        cluster.partition(removed)
        for server in removed:
            leader.raft.remove_server(server.id).result(5)
        before = cluster.judge.coverage.get("candidate became follower", 0)

        for _ in range(6):
            Offices(cluster, cluster.judge.broken)._check_nobody_stands()

        assert cluster.judge.coverage["candidate became follower"] > before + 4


def test_voters_who_listen_to_one_that_hears_nobody(cluster, offices, monkeypatch):
    monkeypatch.setattr(rpc_handlers, "may_be_heard", lambda members, leader, candidate, is_transfer: True)

    with pytest.raises(Violation, match=r"office: n\d cannot receive messages, but n\d adopted its term \d"):
        offices._check_deaf(random.Random(1))


def test_a_leader_that_gives_way_to_who_was_removed(cluster, offices, monkeypatch):
    monkeypatch.setattr(Peers, "is_leaving", lambda peers, session: False)

    with pytest.raises(
        Violation, match=r"office: n\d was removed while it was unavailable, but n\d adopted its term"
    ):
        offices._check_removed_meanwhile(random.Random(1))


def test_a_leader_that_tells_nobody_to_stand(cluster, offices, monkeypatch):
    monkeypatch.setattr(Transfers, "_tell", lambda transfers, target: None)

    with pytest.raises(Violation, match="transfer: 4 leadership transfers failed on a healthy cluster"):
        offices.check_hands_over(random.Random(1))
