"""The leader rejects a membership change that would leave the reachable voters without a quorum."""

from dataclasses import replace

import pytest

from pyraft.errors import ConfigError, LeadershipLostError, NotLeaderError, QuorumLossError
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated import QUICK

both_calls = pytest.mark.parametrize("call", ["remove_server", "demote_voter"])


def write(cluster):
    cluster.apply(encode_command("k", ("put", "1")))


def roles(cluster):
    """Return the leader and the list of its followers."""
    leader = cluster.leader()
    return leader, [server for server in cluster.servers.values() if server is not leader]


def voters(server):
    return {voter.id for voter in server.raft.status().configuration.voters}


@both_calls
@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("target", ["follower", "leader"])
@pytest.mark.parametrize("down_for", [0.0, 2.0])
def test_removing_or_demoting_a_voter_needed_for_quorum_is_rejected(call, size, target, down_for):
    with SimCluster(size, 1, config=QUICK) as cluster:
        write(cluster)
        leader, followers = roles(cluster)
        term = leader.raft.term
        for server in followers[: size // 2]:
            cluster.crash(server)
        cluster.run(down_for)

        error = getattr(leader.raft, call)(leader.id if target == "leader" else followers[-1].id).exception(5)

        assert isinstance(error, QuorumLossError)
        write(cluster)
        assert (cluster.leader(), leader.raft.term, len(voters(leader))) == (leader, term, size)


def test_the_error_names_the_unreachable_voter_and_its_advice_works():
    with SimCluster(3, 2, config=QUICK) as cluster:
        leader, (down, running) = roles(cluster)
        cluster.partition([down])
        remaining = ", ".join(sorted([leader.id, down.id]))

        assert str(leader.raft.remove_server(running.id).exception(5)) == (
            f"cannot remove voter {running.id}: the cluster would lose quorum (remaining voters: {remaining}; "
            f"unreachable: {down.id}). Nothing was changed. Restart {down.id}, or call "
            f"remove_server({down.id!r}) first"
        )
        leader.raft.remove_server(down.id).result(5)
        leader.raft.remove_server(running.id).result(5)
        assert voters(leader) == {leader.id}


@both_calls
def test_a_new_leader_does_not_assume_that_its_dead_predecessor_is_reachable(call):
    with SimCluster(3, 3, config=QUICK) as cluster:
        old, followers = roles(cluster)
        cluster.crash(old)
        leader = cluster.leader()
        running = next(server for server in followers if server is not leader)

        rejected, accepted = (getattr(leader.raft, call)(server.id) for server in (running, old))

        assert isinstance(rejected.exception(5), QuorumLossError)
        accepted.result(5)
        assert voters(leader) == {leader.id, running.id}


@both_calls
@pytest.mark.parametrize("size", [2, 3, 5])
@pytest.mark.parametrize("since_election", [0.0, 2.0])
def test_a_change_in_a_healthy_cluster_takes_only_a_few_round_trips(call, size, since_election):
    with SimCluster(size, 4) as cluster:
        leader, followers = roles(cluster)
        cluster.run(since_election)
        getattr(leader.raft, call)(followers[0].id).result(cluster.config.heartbeat_timeout / 20)


def test_a_zero_timeout_does_not_cut_the_check_short():
    with SimCluster(3, 5, config=QUICK) as cluster:
        write(cluster)
        leader, followers = roles(cluster)
        leader.raft.remove_server(followers[0].id, timeout=0).result(5)


def test_voter_that_restarts_during_the_check_counts_as_reachable():
    with SimCluster(3, 6) as cluster:
        write(cluster)
        leader, (down, running) = roles(cluster)
        cluster.crash(down)
        cluster.run(5)
        removal = leader.raft.remove_server(running.id)
        cluster.run(0.1)
        cluster.restart(down)

        removal.result(5)


def test_queued_removal_is_checked_against_the_result_of_the_previous_one():
    with SimCluster(5, 7, config=QUICK) as cluster:
        leader, (down, *running) = roles(cluster)
        cluster.crash(down)

        removals = [leader.raft.remove_server(server.id) for server in running]

        assert [type(one.exception(5)) for one in removals] == [type(None), type(None), QuorumLossError]
        write(cluster)


def test_a_leader_that_steps_down_during_the_check_fails_the_change():
    with SimCluster(3, 8, config=QUICK) as cluster:
        write(cluster)
        leader, followers = roles(cluster)
        cluster.partition([leader])

        assert isinstance(leader.raft.remove_server(followers[0].id).exception(5), NotLeaderError)
        assert len(voters(leader)) == 3


def test_change_is_deferred_if_a_leadership_transfer_starts_during_the_check():
    with SimCluster(5, 9, config=QUICK) as cluster:
        write(cluster)
        leader, (down, running, *_) = roles(cluster)
        cluster.freeze(down)

        removal, transfer = leader.raft.remove_server(running.id), leader.raft.leadership_transfer(down.id)

        cluster.run(QUICK.election_timeout / 2)
        assert not transfer.done() and running.id in voters(leader)
        removal.result(5)


@both_calls
def test_force_skips_the_check(call):
    with SimCluster(3, 10, config=QUICK) as cluster:
        write(cluster)
        leader, (down, running) = roles(cluster)
        cluster.crash(down)
        with pytest.raises(ConfigError, match="force must be True or False, got 'no'"):
            getattr(leader.raft, call)(running.id, force="no")

        assert isinstance(
            getattr(leader.raft, call)(running.id, force=True).exception(5), LeadershipLostError
        )
        assert voters(leader) == {leader.id, down.id}


@both_calls
def test_a_paused_voter_counts_as_unreachable(call):
    with SimCluster(3, 11, config=QUICK) as cluster:
        write(cluster)
        leader, (paused, running) = roles(cluster)
        cluster.freeze(paused)

        assert isinstance(getattr(leader.raft, call)(running.id).exception(5), QuorumLossError)
        write(cluster)


@pytest.mark.parametrize("call", ["add_voter", "add_nonvoter"])
@pytest.mark.parametrize("size", [3, 5])
def test_moving_a_voter_needed_for_quorum_to_a_silent_address_is_rejected(call, size):
    with SimCluster(size, 12, config=QUICK) as cluster:
        write(cluster)
        leader, followers = roles(cluster)
        before = leader.raft.status().configuration
        for server in followers[: size // 2]:
            cluster.crash(server)

        error = getattr(leader.raft, call)(followers[-1].id, "typo:7000").exception(5)

        assert isinstance(error, QuorumLossError)
        assert f"{call}({followers[-1].id!r}, 'typo:7000') was rejected" in str(error)
        write(cluster)
        assert leader.raft.status().configuration == before


@pytest.mark.parametrize(("size", "is_degraded"), [(2, False), (3, True)])
def test_a_voter_needed_for_quorum_can_move_after_its_address_has_changed(size, is_degraded):
    """With two voters this is the only safe order. With more, and one of them down, it takes ``force``."""
    with SimCluster(size, 13, config=QUICK) as cluster:
        write(cluster)
        leader, (moved, *others) = roles(cluster)
        for server in others:
            cluster.crash(server)

        change = leader.raft.add_voter(moved.id, f"{moved.id}:7001", force=is_degraded)
        assert isinstance(change.exception(5), LeadershipLostError)
        cluster.crash(moved)
        moved.address = f"{moved.id}:7001"
        cluster.restart(moved)

        write(cluster)


@pytest.mark.parametrize("is_member", [False, True])
def test_without_catch_up_a_silent_server_becomes_a_voter_only_if_the_quorum_survives(is_member):
    with SimCluster(3, 14, config=replace(QUICK, catch_up_rounds=0)) as cluster:
        leader, (down, _) = roles(cluster)
        new = cluster.add_server()
        if is_member:
            leader.raft.add_nonvoter(new.id, new.address).result(5)
        cluster.crash(new)
        cluster.crash(down)

        assert isinstance(leader.raft.add_voter(new.id, new.address).exception(5), QuorumLossError)
        write(cluster)
        assert (new.id in leader.raft.status().peers) == is_member

        cluster.restart(down)
        cluster.run(1)
        leader.raft.add_voter(new.id, new.address).result(5)
        assert new.id in voters(leader)


def test_without_catch_up_a_running_server_can_join_a_degraded_cluster():
    with SimCluster(3, 15, config=replace(QUICK, catch_up_rounds=0)) as cluster:
        leader, (down, _) = roles(cluster)
        new = cluster.add_server()
        cluster.crash(down)

        leader.raft.add_voter(new.id, new.address).result(5)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("down_for", [0.0, 2.0])
def test_promoting_a_dead_non_voter_that_has_the_whole_log_does_not_cost_the_quorum(size, down_for):
    with SimCluster(size, 16, config=QUICK) as cluster:
        leader, followers = roles(cluster)
        new = cluster.add_server()
        leader.raft.add_nonvoter(new.id, new.address).result(5)
        cluster.run(1)
        for server in (new, *followers[:1]):
            cluster.crash(server)
        cluster.run(down_for)

        assert isinstance(leader.raft.add_voter(new.id, new.address).exception(5), QuorumLossError)
        write(cluster)
