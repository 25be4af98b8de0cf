"""Servers that lose their disks with ``allow_new_cluster=False``, and restores that skip many indexes."""

import io
import json
from math import inf

import pytest

from pyraft.configuration import Configuration
from pyraft.errors import NotAppliedError
from pyraft.snapshots import SnapshotMeta
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.checkers.linearizability import Restored
from pyraft.testing.harness.calls import call_api
from pyraft.testing.harness.cluster import BaseCluster
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command

GAP = 10**9
BACKUP_INDEX = 500
BACKUP = {"saved": "backup"}
PUT = encode_command("x", ("put", "1"))

seeds = pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.nightly) for n in (2, 3))])


def lose_disks(start, seed, count):
    """Return a cluster that has the setting, and the ``count`` servers that are down with an empty disk."""
    cluster = start(3, seed)
    cluster.apply(PUT)
    servers = list(cluster.servers.values())
    cluster.run_until(lambda: all(server.fsm.data for server in servers))
    for server in servers:
        server.settings["allow_new_cluster"] = False
    wiped = cluster.scheduler.random("disks").sample(servers, count)
    for server in wiped:
        cluster.wipe(server)
    return cluster, wiped


def says_why_it_waits(server):
    return any("has found no cluster" in problem for problem in server.raft.status().problems)


def assert_closed_through_restarts(cluster, wiped):
    rng, term, committed = (
        cluster.scheduler.random("restarts"),
        cluster.checker.last_term,
        cluster.checker.committed,
    )
    count = len(committed)
    for _ in range(3):
        cluster.run(rng.choice([0.001, 0.1, 3.0]))
        server = rng.choice(wiped)
        cluster.crash(server, power_loss=rng.random() < 0.5)
        cluster.restart(server)
    cluster.run(10)
    for server in cluster.servers.values():
        assert isinstance(cluster.submit(server, PUT + b"!", 1.0).error, NotAppliedError)
    assert (cluster.checker.last_term, len(committed)) == (term, count)
    assert cluster.current_leader() is None


@seeds
def test_one_wiped_server_rejoins(start, seed):
    cluster, [wiped] = lose_disks(start, seed, 1)
    cluster.restart(wiped)
    cluster.run(cluster.scheduler.random("restarts").choice([0.0, 0.001, 0.005]))
    cluster.restart(wiped)
    cluster.run_until(lambda: cluster.checker.has_intact_state(wiped) and wiped.fsm.data == {"x": "1"})
    cluster.crash(next(server for server in cluster.servers.values() if server is not wiped))
    cluster.run(5)
    cluster.apply(encode_command("x", ("put", "2")))


@seeds
def test_two_wiped_servers_wait_for_a_recovery_and_found_nothing(start, seed):
    cluster, wiped = lose_disks(start, seed, 2)
    [survivor] = (server for server in cluster.servers.values() if server not in wiped)
    for server in (survivor, *wiped):
        cluster.restart(server)
    assert_closed_through_restarts(cluster, wiped)
    for server in wiped:
        assert cluster.checker.seen(server.id).hard_state.catch_up is not None
        assert not says_why_it_waits(server), "the cluster exists, so a restore is the wrong advice"


@seeds
def test_three_wiped_servers_store_nothing_and_say_why(start, seed):
    cluster, wiped = lose_disks(start, seed, 3)
    for server in wiped:
        cluster.restart(server)
    assert_closed_through_restarts(cluster, wiped)
    for server in wiped:
        assert (server.disk.last_index, server.raft.term) == (0, 0)
        assert says_why_it_waits(server)


@seeds
def test_a_waiting_server_joins_the_cluster_that_the_others_found_later(start, seed, monkeypatch):
    monkeypatch.setattr(BaseCluster, "_bootstrap", lambda cluster, server: wait_with_setting(server))
    cluster = start(3, seed)
    waiting, *founders = cluster.servers.values()
    cluster.run_until(lambda: says_why_it_waits(waiting))
    for server in founders:
        server.settings.clear()
        cluster.restart(server)
    cluster.apply(PUT)
    cluster.run_until(lambda: cluster.checker.has_intact_state(waiting) and waiting.fsm.data == {"x": "1"})
    assert not says_why_it_waits(waiting)


def wait_with_setting(server):
    server.asks_first = True
    server.settings["allow_new_cluster"] = False


def restore_with_gap(cluster, leader):
    state = json.dumps(BACKUP).encode()
    meta = SnapshotMeta("outside", BACKUP_INDEX, 1, Configuration(), 0, len(state))
    reply = call_api(
        cluster,
        leader,
        ApiCallKind.RESTORE,
        lambda raft: raft.restore(meta, io.BytesIO(state), advance=GAP),
        5.0,
    )
    cluster.restores.append(Restored(BACKUP, reply.called_at, inf if reply.error else reply.observed_at))
    return reply.error


@seeds
@pytest.mark.parametrize("fsm", [KvFsm, OnDiskKvFsm])
def test_a_restore_leaves_a_gap_through_crashes_and_for_an_absent_server(start, seed, fsm):
    cluster = start(3, seed, fsm)
    rng = cluster.scheduler.random("crashes")
    cluster.client(rate=5)
    cluster.apply(PUT)
    leader = cluster.leader()
    absent, follower = (server for server in cluster.servers.values() if server is not leader)
    cluster.crash(absent, power_loss=True)
    cluster.crash_at(rng.choice([leader, follower]), times=rng.randint(1, 4), power_loss=rng.random() < 0.5)
    while restore_with_gap(cluster, leader) is not None:
        for server in (leader, follower):
            cluster.revive(server)
        leader, follower = sorted((leader, follower), key=lambda server: server is not cluster.leader())
        cluster.run(1)
    for server in (leader, follower, absent):
        cluster.crash(server, power_loss=True)
    cluster.stop_faults()
    cluster.crash_at(absent, times=rng.randint(1, 3), power_loss=True)
    cluster.run(5)
    cluster.stop_faults()
    cluster.run_until(
        lambda: all(s.raft.applied_index > BACKUP_INDEX + GAP for s in cluster.servers.values())
    )
    assert absent.fsm.data["saved"] == "backup" and "x" not in absent.fsm.data

    cluster.wipe(follower)
    cluster.check()
