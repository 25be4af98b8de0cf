"""Tests for adding, removing, promoting and demoting members while commands are written."""

import pytest

from pyraft import (
    ConfigError,
    EnqueueTimeoutError,
    FailedHeartbeatObservation,
    NotLeaderError,
    Observer,
    RaftState,
    Suffrage,
)
from tests.support.clusters import (
    EXPIRING_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    config,
    eventually,
    pyraft_threads,
    shorten_timers,
)

pytestmark = pytest.mark.quick


@pytest.fixture
def cluster():
    with Cluster() as made:
        yield made.start()


def members_of(raft):
    return {server.id: server.suffrage for server in raft.get_configuration().configuration.servers}


def test_new_voter_catches_up_before_it_counts_toward_quorum(cluster):
    cluster.write(20)
    new = cluster.join("n4")
    leader = cluster.leader()

    future = leader.raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT)
    future.result(WAIT_TIMEOUT)

    assert new.raft.last_index >= future.index - 1
    assert leader.raft.get_configuration().index == future.index
    assert members_of(leader.raft)["n4"] is Suffrage.VOTER
    cluster.write(3)
    cluster.check_nothing_lost()


def test_unreachable_server_never_becomes_voter(cluster):
    leader = cluster.leader()

    with pytest.raises(
        EnqueueTimeoutError, match=r"add_voter\('n9', 'n9.test:1'\) was rejected.*Nothing was changed"
    ):
        leader.raft.add_voter("n9", "n9.test:1", timeout=EXPIRING_TIMEOUT).result(WAIT_TIMEOUT)

    assert "n9" not in members_of(cluster.leader().raft)
    cluster.write(1)


def test_adding_unreachable_voter_fails_even_without_timeout():
    with Cluster(["n1"]) as made:
        leader = made.start().leader()
        added = leader.raft.add_voter("n9", "n9.test:1")
        eventually(lambda: leader.raft._node.context.problems.failure_reason("n9"))
        shorten_timers(leader.raft)

        with pytest.raises(EnqueueTimeoutError, match="no server is listening at this address"):
            added.result(WAIT_TIMEOUT)


def test_voter_is_added_immediately_with_zero_catch_up_rounds():
    with Cluster(["n1", "n2", "n3"], settings=config(catch_up_rounds=0)) as made:
        leader = made.start().leader()

        leader.raft.add_voter("n9", "n9.test:1").result(WAIT_TIMEOUT)

        assert members_of(leader.raft)["n9"] is Suffrage.VOTER


def test_nonvoter_receives_log_and_is_not_needed_for_quorum(cluster):
    new = cluster.join("n4")
    cluster.leader().raft.add_nonvoter("n4", new.address).result(WAIT_TIMEOUT)
    cluster.write(5)

    cluster.cut_off("n4")  # not needed for quorum
    cluster.write(5)

    cluster.network.heal()
    cluster.check_nothing_lost()
    assert new.raft.state is RaftState.FOLLOWER


def test_nonvoter_can_be_promoted_and_demoted(cluster):
    new = cluster.join("n4")
    leader = cluster.leader()
    leader.raft.add_nonvoter("n4", new.address).result(WAIT_TIMEOUT)

    leader.raft.add_voter("n4", new.address).result(WAIT_TIMEOUT)
    assert members_of(leader.raft)["n4"] is Suffrage.VOTER
    leader.raft.demote_voter("n4").result(WAIT_TIMEOUT)

    assert members_of(leader.raft)["n4"] is Suffrage.NONVOTER
    cluster.check_nothing_lost()


def test_removed_and_stopped_server_is_not_reported_unreachable(cluster, caplog):
    leader = cluster.leader()
    victim = cluster.followers(leader)[0]
    alarms = Observer(lambda seen: isinstance(seen, FailedHeartbeatObservation))
    leader.raft.register_observer(alarms)

    leader.raft.remove_server(victim.id).result(WAIT_TIMEOUT)
    cluster.stop(victim.id)

    ours = {f"pyraft-{leader.id}-{task}-{victim.id}" for task in ("repl", "beat")}
    eventually(
        lambda: not ours & {thread.name for thread in pyraft_threads()}, "its replication threads have exited"
    )
    assert "failed to reach" not in caplog.text
    with pytest.raises(TimeoutError):
        alarms.get(0)


def test_removed_server_learns_of_removal_and_does_not_disrupt_cluster(cluster):
    leader = cluster.leader()
    victim = cluster.followers(leader)[0]

    removal = leader.raft.remove_server(victim.id)
    removal.result(WAIT_TIMEOUT)

    eventually(lambda: victim.id not in members_of(victim.raft), "the server learns of its removal")
    eventually(
        lambda: victim.raft.commit_index >= removal.index, "the server knows that the removal is committed"
    )
    others = [id for id in cluster.members if id != victim.id]
    term = leader.raft.term
    cluster.write(5, among=others)
    assert leader.raft.term == term


def test_leader_that_removes_itself_commits_change_and_shuts_down(cluster):
    leader = cluster.leader()
    cluster.write(3)

    leader.raft.remove_server(leader.id).result(WAIT_TIMEOUT)

    assert leader.raft.wait_stopped(WAIT_TIMEOUT)
    assert leader.raft.failure is None
    others = [id for id in cluster.members if id != leader.id]
    cluster.write(3, among=others)
    cluster.check_nothing_lost(*others)


def test_removed_leader_stays_follower_without_shutdown_on_remove():
    with Cluster(settings=config(shutdown_on_remove=False)) as made:
        leader = made.start().leader()

        leader.raft.remove_server(leader.id).result(WAIT_TIMEOUT)

        eventually(lambda: leader.raft.state is RaftState.FOLLOWER, "the server is a follower")
        others = [id for id in made.members if id != leader.id]
        made.write(2, among=others)
        assert leader.raft.state is RaftState.FOLLOWER


def test_demoted_leader_steps_down_and_keeps_replicating(cluster):
    leader = cluster.leader()

    leader.raft.demote_voter(leader.id).result(WAIT_TIMEOUT)

    others = [id for id in cluster.members if id != leader.id]
    cluster.write(3, among=others)
    cluster.check_nothing_lost()
    assert leader.raft.state is RaftState.FOLLOWER


def test_server_keeps_its_id_after_address_change():
    with Cluster() as made:
        made.start()
        leader = made.leader()
        moved = made.followers(leader)[0]
        made.stop(moved.id)
        assert made.network  # in-memory network, so any name is a valid address
        moved.address = "elsewhere.test:1"

        leader.raft.add_voter(moved.id, moved.address).result(WAIT_TIMEOUT)
        made.start(moved.id)

        made.check_nothing_lost()
        assert leader.raft.get_configuration().configuration.find(moved.id).address == moved.address


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda raft: raft.remove_server("n9"), "there is no server 'n9'"),
        (lambda raft: raft.demote_voter("n9"), "there is no server 'n9'"),
        (
            lambda raft: raft.add_voter("n9", raft.get_configuration().configuration.find("n1").address),
            "same address",
        ),
        (lambda raft: raft.add_voter("", "x:1"), "empty ID"),
        (lambda raft: raft.add_nonvoter("n9", ""), "empty address"),
        (lambda raft: raft.add_nonvoter("n9", "n9:1", prev_index=999), r"since 999 \(latest is 1\)"),
    ],
)
def test_invalid_change_is_rejected_with_reason(cluster, change, reason):
    leader = cluster.leader()

    with pytest.raises(ConfigError, match=reason):
        change(leader.raft).result(WAIT_TIMEOUT)

    assert leader.raft.get_configuration().index == 1


@pytest.mark.parametrize("change", ["remove_server", "demote_voter"])
def test_last_voter_cannot_be_removed_or_demoted(change):
    with Cluster(["n1"], settings=config(0.05)) as made:
        raft = made.start().leader().raft

        with pytest.raises(ConfigError, match="need at least one voter"):
            getattr(raft, change)("n1").result(WAIT_TIMEOUT)


def test_only_one_of_two_changes_with_same_prev_index_succeeds(cluster):
    raft = cluster.leader().raft
    index = raft.get_configuration().index

    first = raft.add_nonvoter("n8", cluster.join("n8").address, prev_index=index)
    second = raft.add_nonvoter("n9", "n9:1", prev_index=index)

    first.result(WAIT_TIMEOUT)
    with pytest.raises(ConfigError, match="configuration changed since 1"):
        second.result(WAIT_TIMEOUT)


def test_queued_change_times_out_behind_uncommitted_change(cluster):
    leader = cluster.leader()
    cluster.lose_entries()  # so that the first change is never committed
    leader.raft.add_nonvoter("n8", cluster.join("n8").address)

    with pytest.raises(EnqueueTimeoutError):
        leader.raft.add_nonvoter("n9", "n9:1", timeout=0.05).result(WAIT_TIMEOUT)


def test_follower_rejects_membership_change(cluster):
    follower = cluster.followers(cluster.leader())[0]

    with pytest.raises(NotLeaderError):
        follower.raft.remove_server("n1").result(WAIT_TIMEOUT)


def test_uncommitted_configuration_is_rolled_back_when_its_entry_is_replaced(cluster):
    cluster.write(1)  # a leader accepts changes only after its first commit (dissertation §4.1)
    old = cluster.leader()
    others = [id for id in cluster.members if id != old.id]
    cluster.cut_off(old.id)
    # Skip the quorum check so that the entry is appended before the leader steps down.
    old.raft.remove_server(others[0], force=True)
    eventually(lambda: others[0] not in members_of(old.raft), "the change takes effect when appended")
    cluster.write(2, among=others)

    cluster.network.heal()

    eventually(lambda: others[0] in members_of(old.raft), "rolled back")
    cluster.check_nothing_lost()
