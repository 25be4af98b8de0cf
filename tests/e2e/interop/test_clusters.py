"""Tests for elections, failures, membership changes and snapshots in mixed Go and Python clusters."""

import shutil

import pytest

from tests.e2e.interop.clusters import Cluster, eventually
from tests.e2e.interop.markers import MARKS, TRANSPORTS, extended
from tests.e2e.interop.scenarios import (
    MIB,
    both_lead,
    follower_is_far_behind,
    leaders_die_under_load,
    members_change,
    old_leader_returns,
    partitioned_follower_does_not_disrupt,
    paused_leader_resumes,
    read_index_needs_a_python_leader,
    snapshot_contradicts_the_log,
    snapshot_is_sent,
)

pytestmark = MARKS

MIXED_FIVE = ("go", "py", "go", "py", "go")


@pytest.mark.nightly(promises=["grpc-py-py-go"])
@pytest.mark.parametrize(
    ("transport", "languages"),
    [
        ("tcp", ("py", "go", "go")),
        ("grpc", ("py", "py", "go")),
        pytest.param("tcp", ("py", "py", "go"), marks=extended),
        pytest.param("grpc", ("py", "go", "go"), marks=extended),
        pytest.param("tcp", MIXED_FIVE, marks=extended),
        pytest.param("grpc", MIXED_FIVE, marks=extended),
    ],
    ids=lambda value: value if isinstance(value, str) else "-".join(value),
)
def test_mixed_cluster_survives_failures_and_membership_changes(go_server, tmp_path, transport, languages):
    with Cluster(tmp_path, languages, transport, go_server) as cluster:
        start_cluster(cluster)
        go, python = cluster.of("go"), cluster.of("py")

        both_lead(cluster)
        partitioned_follower_does_not_disrupt(cluster, follower=python, leader=go)
        partitioned_follower_does_not_disrupt(cluster, follower=go, leader=python)
        for language in ("go", "py"):
            old_leader_returns(cluster, language)
        leaders_die_under_load(cluster)
        members_change(cluster, leader=go, language="py")
        members_change(cluster, leader=python, language="go")
        members_change(cluster, leader=python, language="py")  # From now on, its requests name a generation.
        snapshot_is_sent(cluster, leader=go, follower=python)
        snapshot_is_sent(cluster, leader=python, follower=go)


@pytest.mark.parametrize("transport", ["tcp", "grpc"])
def test_a_go_server_skips_the_marker_of_a_state_verification(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "py", "go"), transport, go_server) as cluster:
        leader, go = cluster.settle(), cluster.of("go")
        cluster.write(3)

        result = leader.request("verify_state")

        assert (result["outcome"], list(result["unchecked"])) == ("equal", [go.id])
        assert "does not support state verification" in result["unchecked"][go.id]
        cluster.write(3)
        cluster.converge()


def test_a_wrong_member_refuses_calls_beside_a_go_server(go_server, tmp_path):
    with Cluster(tmp_path, ("py", "py", "py", "py", "go"), "tcp", go_server, versioned=True) as cluster:
        odd, go = cluster.settle(), cluster.of("go")
        odd.request("damage")
        odd.request("write", count=1, prefix="first")

        eventually(lambda: "WrongStateError" in odd.request("forward"), "the differing result convicts it")
        eventually(lambda: cluster.leader() is not odd, "it hands over the leadership")
        cluster.lead(go)
        cluster.kill("n2", "n3")
        cluster.write(3)  # The wrong member completes the quorum.
        assert "WrongStateError" in odd.request("forward")


@pytest.mark.parametrize("transport", ["tcp", "grpc"])
def test_a_go_server_counts_as_code_version_1_even_if_it_leads(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "go"), transport, go_server) as cluster:
        cluster.settle()
        for leader in cluster.members.values():
            cluster.lead(leader)
            assert cluster.of("py").request("common_version") == 1


@TRANSPORTS
def test_reads_and_forwarding_need_a_python_leader(go_server, tmp_path, transport):
    with Cluster(tmp_path, ("py", "go", "go"), transport, go_server) as cluster:
        cluster.settle()
        read_index_needs_a_python_leader(cluster)


def start_cluster(cluster):
    """Start the cluster and bootstrap it from one server, or from all as ``Raft.open(bootstrap=...)`` does."""
    go = [member for member in cluster.members.values() if member.language == "go"]
    python = [member for member in cluster.members.values() if member.language == "py"]
    if len(python) == 1:
        cluster.start()
        cluster.bootstrap(go[0])
    elif len(go) == 1:
        cluster.start()
        cluster.bootstrap(python[0])
    else:
        for member in python:
            member.settings["members"] = {id: each.address for id, each in cluster.members.items()}
        cluster.start()
        cluster.bootstrap(*go)
        # A Go server cannot report its last index during discovery. If it has already taken part in an
        # election, a Python server votes only after the next one, because its own disk might have been wiped.
        for member in python:
            eventually(lambda member=member: member.status()["members"], f"{member.id} has a configuration")
        cluster.lead(go[0])
        cluster.lead(go[1])
        cluster.write(1)
    cluster.leader()


@extended
@TRANSPORTS
def test_follower_catches_up_on_many_entries(go_server, tmp_path, transport):
    # Use a long timeout, because this load keeps several processes busy for seconds.
    with Cluster(tmp_path, ("py", "go", "go", "py"), transport, go_server, timeout=3.0) as cluster:
        cluster.start()
        cluster.bootstrap(cluster.of("go"))
        go, python = cluster.of("go"), cluster.of("py")
        other_python = cluster.members["n4"]

        follower_is_far_behind(cluster, leader=go, follower=python, entries=100_000)
        follower_is_far_behind(cluster, leader=other_python, follower=python, entries=100_000)
        follower_is_far_behind(cluster, leader=python, follower=go, entries=100_000)


@extended
@TRANSPORTS
def test_python_follower_accepts_the_largest_message_of_a_go_leader(go_server, tmp_path, transport):
    """Go limits batches by entry count, so one message carries 64 entries of 1 MiB, twice the advised size."""
    settings = {"max_append_entries": 64, "timeout": 3.0}
    with Cluster(tmp_path, ("go", "py", "py"), transport, go_server, **settings) as cluster:
        cluster.start()
        go, python = cluster.members["n1"], cluster.members["n2"]
        cluster.bootstrap(go)
        cluster.lead(go)
        cluster.stop(python.id)
        for _ in range(70):
            cluster.apply(MIB)
        cluster.start(python.id)
        goal = go.status()["commit_index"]
        eventually(lambda: python.status()["commit_index"] >= goal, "the follower has caught up")
        cluster.converge()


@extended
@TRANSPORTS
@pytest.mark.parametrize(
    "settings",
    [
        {"max_append_entries": 64},  # Go's default. The rest of a burst waits for the next tick.
        {"pipeline": False},
        {"pre_vote": False},
        {"store": "wal"},
        {"cached_logs": 64, "new_times": True},
    ],
    ids=str,
)
def test_mixed_cluster_works_with_other_go_settings(go_server, tmp_path, transport, settings):
    with Cluster(tmp_path, ("py", "go", "go"), transport, go_server) as cluster:
        for member in cluster.members.values():
            if member.language == "go":
                member.settings.update(settings)
        cluster.start()
        cluster.bootstrap(cluster.of("go"))
        both_lead(cluster, small=3000)
        for language in ("go", "py"):
            old_leader_returns(cluster, language)
            paused_leader_resumes(cluster, language)
        # raft-wal v0.4.0 cannot reopen a truncated log: "sealed segment has no index block".
        if settings.get("store") != "wal":
            snapshot_is_sent(cluster, leader=cluster.of("py"), follower=cluster.of("go"))
            leaders_die_under_load(cluster)


@extended
@TRANSPORTS
@pytest.mark.parametrize("new", ["go", "py"])
def test_python_follower_discards_entries_that_conflict_with_a_snapshot(go_server, tmp_path, transport, new):
    with Cluster(tmp_path, ("py", new, "py"), transport, go_server, trailing_logs=0) as cluster:
        cluster.start()
        old = cluster.members["n1"]
        cluster.bootstrap(old)
        snapshot_contradicts_the_log(cluster, old, cluster.members["n2"])
        cluster.converge()
        assert old.status()["snapshot_index"] > 0
        assert old.request("commands", prefix="x-") == []


@pytest.mark.parametrize("transport", ["tcp", pytest.param("grpc", marks=extended)])
def test_go_follower_stuck_after_a_snapshot_does_not_affect_the_others(go_server, tmp_path, transport):
    """A Go server keeps entries that conflict with its snapshot, and then rejects all later entries.

    The other servers continue. The Go server must be removed, wiped and added again; otherwise it could
    replicate the stale entries if it became the leader.
    """
    with Cluster(tmp_path, ("go", "py", "py"), transport, go_server, trailing_logs=0) as cluster:
        cluster.start()
        old, leader = cluster.members["n1"], cluster.members["n2"]
        cluster.bootstrap(old)
        snapshot_contradicts_the_log(cluster, old, leader)
        others = [leader, cluster.members["n3"]]
        cluster.write(100, among=others)
        eventually(lambda: old.status()["snapshot_index"] > 0, "the snapshot is installed")
        cluster.write(100, among=others)

        cluster.change("remove", old, among=others)
        cluster.kill(old.id)
        shutil.rmtree(old.settings["path"])
        cluster.start(old.id)
        cluster.change("add_voter", old, among=others)
        cluster.write(5)
        cluster.converge()
