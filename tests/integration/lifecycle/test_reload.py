"""Tests that ``reload_config`` is atomic and takes effect immediately."""

import threading
from dataclasses import fields, replace

import pytest

from pyraft import Config, ConfigError, RaftShutdownError, RaftState, ReloadableConfig
from pyraft.messages import AppendEntriesRequest
from pyraft.snapshots import InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config, eventually
from tests.support.clusters import eventually as comes_true
from tests.support.nodes import append_request, scripted_cluster


def test_reload_replaces_all_settings_and_defaults_omitted_ones():
    with scripted_cluster() as s:
        new = ReloadableConfig(
            heartbeat_timeout=7.0,
            election_timeout=8.0,
            snapshot_interval=9.0,
            snapshot_threshold=10,
            trailing_logs=11,
            snapshot_bytes=12,
            trailing_bytes=13,
        )

        s.raft.reload_config(new)
        assert s.raft.reloadable_config() == new

        s.raft.reload_config(replace(new, trailing_logs=0))
        assert s.raft.reloadable_config() == replace(new, trailing_logs=0)
        s.raft.reload_config(ReloadableConfig(heartbeat_timeout=6.0, election_timeout=6.0))
        assert s.raft.reloadable_config().snapshot_threshold == ReloadableConfig().snapshot_threshold
        assert len(fields(ReloadableConfig)) == 7


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"heartbeat_timeout": 0.001}, "heartbeat_timeout=0.001 is too short.*at least 0.005"),
        ({"election_timeout": 0.001}, "election_timeout=0.001 is too short"),
        (
            {"election_timeout": 4.0},
            r"election_timeout=4.0 is less than heartbeat_timeout=5.0.*Use at least 5.0",
        ),
        ({"snapshot_interval": 0.0}, "snapshot_interval=0 is too short"),
        ({"snapshot_threshold": -1}, "snapshot_threshold must not be negative, got -1"),
        ({"trailing_logs": "many"}, "trailing_logs must be an integer, got 'many'"),
        ({"heartbeat_timeout": 0.5}, "leader_lease_timeout=5.0 is greater than heartbeat_timeout=0.5"),
    ],
)
def test_invalid_settings_change_nothing(change, reason):
    with scripted_cluster() as s:
        before = s.raft.reloadable_config()

        with pytest.raises(ConfigError, match=reason):
            s.raft.reload_config(replace(before, **{"trailing_logs": 99, **change}))

        assert s.raft.reloadable_config() == before
        s.s2.sends(append_request(2))
        assert s.raft._node.context.config.trailing_logs == before.trailing_logs


def test_wrong_argument_type_is_rejected_with_hint():
    with scripted_cluster() as s, pytest.raises(ConfigError, match=r"Use replace\(raft.reloadable_config"):
        s.raft.reload_config(Config(local_id="s1"))


def test_reload_fails_after_shutdown():
    with scripted_cluster() as s:
        settings = s.raft.reloadable_config()
        s.raft.shutdown().result(WAIT_TIMEOUT)

        with pytest.raises(RaftShutdownError):
            s.raft.reload_config(settings)


def test_follower_campaigns_according_to_shorter_timeouts():
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=0.01) as s:
        assert s.raft.state is RaftState.FOLLOWER

        s.raft.reload_config(
            replace(s.raft.reloadable_config(), heartbeat_timeout=0.02, election_timeout=0.02)
        )

        comes_true(lambda: s.raft.metrics()["elections_total"] > 0, "the follower campaigns")


def test_reload_does_not_make_follower_with_leader_campaign():
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=0.01) as s:
        s.s2.sends(append_request(2))

        s.raft.reload_config(
            replace(s.raft.reloadable_config(), heartbeat_timeout=500.0, election_timeout=500.0)
        )
        s.s2.sends(append_request(2))

        assert s.raft.metrics()["elections_total"] == 0
        assert s.raft.leader_id == "s2"


def test_leader_sends_heartbeats_according_to_shorter_timeouts():
    with scripted_cluster(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease_timeout=1.0) as s:
        s.become_leader()
        s.raft.apply(b"x").result(WAIT_TIMEOUT)
        leadership = s.raft._node.context.leadership

        s.raft.reload_config(replace(s.raft.reloadable_config(), heartbeat_timeout=2.0, election_timeout=2.0))

        comes_true(
            lambda: leadership.config.heartbeat_timeout == 2.0, "the leader's threads use the new config"
        )
        s.s2.requests.clear()
        assert s.raft.verify_leader().exception(WAIT_TIMEOUT) is None
        comes_true(lambda: len(s.s2.received(AppendEntriesRequest)) >= 3, "heartbeats are sent")


def test_snapshot_thread_uses_new_threshold_and_interval():
    with Cluster(["n1"], settings=config(0.05, snapshot_interval=3600.0)) as cluster:
        cluster.members["n1"].snapshots = InmemSnapshotStore()
        cluster.start().write(10)
        raft = cluster.leader().raft
        assert raft.status().snapshot_index == 0

        raft.reload_config(
            replace(raft.reloadable_config(), snapshot_interval=0.01, snapshot_threshold=5, trailing_logs=2)
        )

        eventually(lambda: raft.status().snapshot_index >= 5, "a snapshot is taken")
        eventually(lambda: raft.status().first_index > 1, "the log is compacted")
        assert raft.status().last_index - raft.status().first_index + 1 >= 2


def test_concurrent_reloads_leave_one_consistent_config():
    with scripted_cluster() as s:
        wanted = [replace(s.raft.reloadable_config(), trailing_logs=n) for n in range(20)]
        threads = [threading.Thread(target=s.raft.reload_config, args=(one,)) for one in wanted]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

        last = s.raft.reloadable_config()
        assert last in wanted
        comes_true(
            lambda: s.raft._node.context.config.trailing_logs == last.trailing_logs,
            "the main thread uses the same config",
        )
