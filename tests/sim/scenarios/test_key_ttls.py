"""A key's TTL runs on through elections, restarts and snapshots, and never ends early."""

from dataclasses import replace
from io import BytesIO

import pytest

from pyraft import Config, Configuration
from pyraft.snapshots import SnapshotMeta
from pyraft.store import commands
from pyraft.store._sessions.internals import StoreInternals
from tests.fuzz.service.cluster import ServiceCluster
from tests.support.simulated import QUICK, follower

pytestmark = pytest.mark.usefixtures(
    "oldest_rules"
)  # From version 3, reports in the log would hide lost ages.

TTL = 20.0


def gateway(cluster, server):
    cluster.run_until(lambda: cluster.resolve(server.id))
    return cluster.resolve(server.id).app.gateway


def apply(cluster, command, ttl=0.0):
    return gateway(cluster, cluster.leader()).apply(command, ttl=ttl).result(10)


def put(cluster, key="k", ttl=TTL):
    """Write a key with a TTL, and return the time before the write."""
    started = cluster.now
    apply(cluster, commands.write({key: b"v"}, bound=True), ttl)
    return started


def lifetime(cluster, started, disturb, interval):
    """Call ``disturb`` periodically, and return the seconds until a server has deleted the key."""

    def is_deleted():
        return any(server.is_up and server.fsm.ended["ttl"] for server in cluster.servers.values())

    while cluster.now - started < 3 * TTL:
        until = cluster.now + interval
        cluster.run_until(lambda until=until: is_deleted() or cluster.now >= until)
        if is_deleted():
            break
        disturb()
    return cluster.now - started


def restart(cluster, *servers):
    for server in servers:
        cluster.crash(server)
    cluster.run(0.5)
    for server in servers:
        cluster.restart(server)


@pytest.mark.nightly
def test_key_expires_on_time_although_leadership_moves_every_second():
    with ServiceCluster(3, 1, QUICK) as cluster:

        def transfer():
            cluster.leader().raft.leadership_transfer().exception(5)

        assert TTL <= lifetime(cluster, put(cluster), transfer, 1.0) < TTL + 1.5
        assert cluster.leader().raft.term > 10


@pytest.mark.nightly
def test_key_expires_on_time_although_the_members_restart_in_turn():
    with ServiceCluster(3, 1, QUICK) as cluster:
        servers = iter([*cluster.servers.values()] * 20)

        assert TTL <= lifetime(cluster, put(cluster), lambda: restart(cluster, next(servers)), 1.5) < TTL + 2
        assert cluster.leader().fsm.cluster_version == 1  # The cluster can still be rolled back.


@pytest.mark.parametrize("has_snapshot", [False, True], ids=["log", "snapshot"])
def test_key_expires_although_each_leader_is_killed_right_after_its_predecessor_is_back(has_snapshot):
    with ServiceCluster(3, 1, Config()) as cluster:
        started = put(cluster)
        cluster.run(1)
        if has_snapshot:
            for server in cluster.servers.values():
                server.raft.snapshot().result(5)

        def kill_leader():
            restart(cluster, leader := cluster.leader())
            gateway(cluster, leader)
            leader.raft.read_index(30).result(30)

        assert TTL <= lifetime(cluster, started, kill_leader, 0.15) < TTL + 6


@pytest.mark.nightly
@pytest.mark.parametrize("size", [1, 3])
def test_key_expires_although_all_members_keep_restarting_at_once(size):
    with ServiceCluster(size, 1, QUICK) as cluster:
        apply(cluster, commands.delete_prefix("raises the cluster version"))

        def restart_all():
            cluster.leader().raft.snapshot().exception(5)
            restart(cluster, *cluster.servers.values())

        assert TTL <= lifetime(cluster, put(cluster), restart_all, 5.0) < 2 * TTL


@pytest.mark.parametrize("trailing_logs", [0, 1000], ids=["snapshot", "log"])
def test_member_that_missed_the_write_learns_what_is_left(trailing_logs, monkeypatch):
    # The first commands wait for a survey, which the partition would delay.
    monkeypatch.setattr("pyraft.store._duties.survey.PROBE_TIMEOUT", 0.05)
    with ServiceCluster(3, 1, replace(QUICK, trailing_logs=trailing_logs)) as cluster:
        behind, leader = follower(cluster), cluster.leader()
        cluster.partition([behind], [server for server in cluster.servers.values() if server is not behind])
        started = put(cluster)
        cluster.run(8)
        young = put(cluster, "young")
        leader.raft.snapshot().result(5)
        cluster.heal()
        cluster.run_until(lambda: behind.fsm.store.get("young"))
        cluster.run(1)

        assert bool(behind.fsm.epoch) == (trailing_logs == 0)
        for key, written in ("k", started), ("young", young):
            left = TTL - (cluster.now - written)
            assert left <= gateway(cluster, behind).ages.get(key).ttl < left + 0.5


def test_key_expires_right_after_an_outage_that_outlasts_its_ttl():
    with ServiceCluster(3, 1, QUICK) as cluster:
        put(cluster)
        cluster.run(1)
        cluster.partition(*cluster.servers.values())
        cluster.run(TTL)
        assert [gateway(cluster, server).ages.get("k").ttl for server in cluster.servers.values()] == [0] * 3
        cluster.heal()
        leader = cluster.leader()

        cluster.run_until(lambda: not leader.fsm.store.get("k"), timeout=1)


def test_pause_of_the_leader_counts_against_a_key():
    with ServiceCluster(1, 1, QUICK) as cluster:
        started, leader = put(cluster), cluster.leader()
        cluster.run(1)
        cluster.freeze(leader)
        cluster.run(10)
        cluster.thaw(leader)

        assert TTL <= lifetime(cluster, started, lambda: None, 1.0) < TTL + 1


@pytest.mark.nightly
def test_restored_backup_gives_a_key_its_full_ttl():
    with ServiceCluster(3, 1, QUICK) as cluster:
        apply(cluster, commands.delete_prefix("raises the cluster version"))
        put(cluster)
        cluster.run(15)
        leader = cluster.leader()
        assert StoreInternals(leader.fsm.store).last_ttl_report()[1] > 5000
        leader.fsm.snapshot().persist(backup := BytesIO())
        state = backup.getvalue()
        meta = SnapshotMeta("outside", leader.raft.applied_index, 1, Configuration(), 0, len(state))
        started = cluster.now

        leader.raft.restore(meta, BytesIO(state)).result(10)

        assert TTL <= lifetime(cluster, started, lambda: None, 1.0) < TTL + 1


def test_marks_and_reports_do_not_grow_with_the_age_of_a_key():
    with ServiceCluster(1, 1, QUICK) as cluster:
        apply(cluster, commands.delete_prefix("raises the cluster version"))
        started, leader = put(cluster, ttl=1000), cluster.leader()
        for _ in range(100):
            apply(cluster, commands.add("n"))
            cluster.run(1)

        ages = gateway(cluster, leader).ages
        assert (len(ages._marks.indexes) < 20, len(StoreInternals(leader.fsm.store).ttl_reports()) < 4) == (
            True,
            True,
        )
        restart(cluster, leader)
        cluster.run_until(lambda: cluster.leader().fsm.store.get("k"))
        cluster.run(1)
        left = 1000 - (cluster.now - started)
        assert left <= gateway(cluster, leader).ages.get("k").ttl < left + 15


def test_session_that_is_scheduled_twice_has_only_one_expiry_in_flight():
    with ServiceCluster(3, 1, QUICK) as cluster:
        put(cluster, ttl=2)
        cluster.run(1)
        leader = cluster.leader()
        gateway(cluster, leader)._sessions._expiry._queue *= 2  # As after a restore that is rolled back.
        before = leader.raft.commit_index
        cluster.run(3)

        assert (leader.fsm.store.get("k"), leader.raft.commit_index) == (None, before + 1)
