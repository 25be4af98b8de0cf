"""Scenarios in which a cluster permanently loses its quorum and is recovered from one server."""

from functools import partial

import pytest

from pyraft.configuration import Suffrage
from pyraft.testing.faults.recovering import LostMajority, recover
from pyraft.testing.sim_kv import KvFsm, encode_command
from tests.support.simulated import QUICK, check_outcome, get, put


@pytest.fixture
def start(start):
    return partial(start, config=QUICK)


@pytest.mark.parametrize("cuts", [(), (0.0005,), (0.001, 0.002)])
def test_cluster_recovered_from_one_server_grows_again(start, cuts):
    cluster = start(servers=3, seed=1)
    cluster.client(rate=20, keys=3)
    put(cluster, "x", "1")

    left = recover(cluster, cuts)

    assert get(cluster, "x") == "1"
    assert cluster.checker.members.servers == (cluster.checker.members.find(left.id),)
    for server in cluster.servers.values():
        if server is not left:
            left.raft.add_voter(server.id, server.address).result(10)
    put(cluster, "x", "2")
    cluster.crash(left)  # the other two servers form a quorum
    assert get(cluster, "x") == "2"
    check_outcome(cluster)
    assert all(server.suffrage is Suffrage.VOTER for server in cluster.checker.members.servers)


def test_recovery_commits_entries_that_only_the_survivor_had(start):
    cluster = start(servers=3, seed=2)
    put(cluster, "x", "1")
    leader = cluster.leader()
    cluster.partition([leader])
    leader.raft.apply(encode_command("x", ("put", "2")))
    cluster.run_until(lambda: leader.disk.last_index == leader.raft.last_index > leader.raft.commit_index)

    left = recover(cluster)

    assert left is leader
    cluster.heal()
    assert get(cluster, "x") == "2"
    check_outcome(cluster)


def test_no_server_is_started_while_a_recovery_is_in_progress(start):
    cluster = start(servers=3, seed=3, faults=[LostMajority(1.0, 0.5)])
    cluster.client(rate=50)
    for _ in range(40):
        cluster.run(0.1)
        cluster.revive_all()

    check_outcome(cluster)
    assert cluster.checker.coverage["majority lost and recovered"] > 1


def test_power_loss_inside_the_state_machine_does_not_fail_the_recovery(start, monkeypatch):
    cluster = start(servers=3, seed=1)
    put(cluster, "x", "1")
    apply, cut_short = KvFsm.apply, []

    def apply_slowly(fsm, log):
        if cluster.is_recovering and not cut_short:
            cut_short.append(log)
            cluster.scheduler.sleep(10.0)
        return apply(fsm, log)

    monkeypatch.setattr(KvFsm, "apply", apply_slowly)

    recover(cluster, [1.0])

    assert cut_short
    assert get(cluster, "x") == "1"


def test_power_loss_inside_the_state_machine_is_not_a_boot_error(start, monkeypatch):
    cluster = start(servers=1, seed=1)
    put(cluster, "x", "1")
    server = cluster.leader()
    server.raft.snapshot().result(1)
    with monkeypatch.context() as patch:
        patch.setattr(KvFsm, "restore", lambda fsm, source: cluster.scheduler.sleep(10.0))
        cluster.scheduler.spawn("operator", lambda: cluster.revive(server))
        cluster.run(1)
        cluster.crash(server, power_loss=True)
        cluster.run(1)

    assert server.boot_error is None
    cluster.revive(server)
    assert get(cluster, "x") == "1"
