"""A server whose snapshot is of an older version takes its leader's checksum over, and a snapshot meanwhile."""

from __future__ import annotations

from dataclasses import replace

import pytest

from pyraft import Config
from pyraft.core.state import log_checksum
from pyraft.core.state.log_checksum import RunningChecksum
from pyraft.testing import SimCluster, Violation
from pyraft.testing.sim_kv import encode_command
from tests.support.compiled_core import replaces_a_part

pytestmark = replaces_a_part


def put(cluster, count):
    for number in range(count):
        cluster.apply(encode_command("k0", ("put", str(number))))
    cluster.run(0.2)


def follower_of_an_older_version(cluster):
    """Its snapshot has no checksum and its log is compacted, so it counts from that snapshot on."""
    leader = cluster.leader()
    server = next(one for one in cluster.servers.values() if one is not leader)
    put(cluster, 12)
    server.raft.snapshot().result(1.0)
    put(cluster, 3)
    cluster.crash(server)
    snapshots = server.disk.snapshots
    snapshots[:] = [replace(one, meta=replace(one.meta, lineage=b"")) for one in snapshots]
    cluster.partition([server])
    cluster.revive(server)
    cluster.run(0.1)
    return server


def describe_in_the_middle_of_the_take_over(cluster, checksum, monkeypatch):
    """The snap thread looks when the count says where the leader's begins, and still has its own values."""
    upto, is_power, described = RunningChecksum.upto, log_checksum._is_power, []
    scheduler = cluster.scheduler

    def late(self, position):
        if self is checksum and not described:
            scheduler.wait_until(lambda: not checksum.since)
            described.append(upto(self, position))
            return described[0]
        return upto(self, position)

    def held(index):
        if not checksum.since:
            scheduler.wait_until(lambda: described)
        return is_power(index)

    monkeypatch.setattr(RunningChecksum, "upto", late)
    monkeypatch.setattr(log_checksum, "_is_power", held)


def tell_the_story(monkeypatch):
    with SimCluster(3, 1, config=Config(trailing_logs=8)) as cluster:
        server = follower_of_an_older_version(cluster)
        checksum = server.raft._state.log.checksum
        assert checksum.since
        with monkeypatch.context() as patch:
            describe_in_the_middle_of_the_take_over(cluster, checksum, patch)
            snapshot = server.raft.snapshot()
            cluster.run(0.1)
            cluster.heal()
            put(cluster, 1)
            cluster.run_until(snapshot.done)
        assert snapshot.exception(0) is None
        cluster.restart(server)
        put(cluster, 1)
        cluster.run_until(lambda: server.raft.applied_index == cluster.leader().raft.applied_index, 5.0)
        cluster.check()


def test_it_follows_again_after_a_restart(monkeypatch):
    tell_the_story(monkeypatch)


def test_it_takes_its_cluster_for_another_where_the_snapshot_gets_parts_of_both_counts(monkeypatch):
    monkeypatch.setattr(RunningChecksum, "_generation", property(lambda _: 0, lambda *_: None), raising=False)

    with pytest.raises(Violation, match="does not match the log of"):
        tell_the_story(monkeypatch)
