"""Tests for complete clusters over the TCP transport."""

import pytest

from pyraft.transport import TcpTransport
from tests.support.clusters import WAIT_TIMEOUT, Cluster, assert_no_thread_leak, config, eventually

pytestmark = pytest.mark.quick


def test_tcp_cluster_commits_writes_and_survives_leader_failure(tmp_path):
    settings = config(max_append_entries=64)
    with assert_no_thread_leak(), Cluster(root=tmp_path, settings=settings, over_tcp=True) as cluster:
        cluster.start()
        first = cluster.leader()
        assert isinstance(first.raft._node.context.transport, TcpTransport)
        cluster.write(50)
        cluster.write(2, size=1_000_000)
        cluster.stop(first.id)
        cluster.write(50)
        cluster.start(first.id)
        cluster.check_nothing_lost()


def test_lagging_follower_receives_a_snapshot_over_tcp(tmp_path):
    settings = config(snapshot_threshold=20, snapshot_interval=0.02, trailing_logs=5)
    with assert_no_thread_leak(), Cluster(root=tmp_path, settings=settings, over_tcp=True) as cluster:
        cluster.start().write(3)
        away = cluster.followers(cluster.leader())[0]
        cluster.stop(away.id)
        others = [id for id in cluster.members if id != away.id]
        cluster.write(60, among=others, size=50_000)
        # Restart the other servers, so that the compacted entries are not cached in memory either.
        for id in others:
            eventually(
                lambda id=id: cluster.members[id].raft.status().first_index > 20, "the log is compacted"
            )
        cluster.stop(*others)
        cluster.start(*others)
        cluster.start(away.id)
        cluster.check_nothing_lost()
        assert away.raft.status().snapshot_index > 3


def test_follower_read_over_tcp_sees_acknowledged_writes(tmp_path):
    with assert_no_thread_leak(), Cluster(root=tmp_path, over_tcp=True) as cluster:
        cluster.start()
        cluster.write(3)
        for member in cluster.followers(cluster.leader()):
            member.raft.read_index(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
            assert set(cluster.acknowledged) <= set(member.fsm.applied)
