"""Tests for a voter that loses its disk and restarts as a joining server, with no member list to query."""

from dataclasses import replace

import pytest

from pyraft.errors import TransportError
from pyraft.messages import StandingRequest
from pyraft.testing import SimCluster
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated import QUICK, check_outcome

both_kinds_of_vote = pytest.mark.parametrize("pre_vote", [True, False])


def start(size, pre_vote):
    config = replace(QUICK, pre_vote=pre_vote)
    return SimCluster(size, 1, config=config)


def put(cluster, value):
    cluster.apply(encode_command("k", ("put", value)))


def get(cluster):
    return cluster.apply(encode_command("k", ("get",)))


def rejoin_with_empty_disk(cluster, server):
    cluster.wipe(server, joining=True)
    cluster.restart(server)


def problems(server):
    return " ".join(server.raft.status().problems)


def lose_one_of_two_copies(cluster):
    """Commit a write on two of three servers, crash the leader, and wipe the other copy.

    Returns:
        The crashed leader and the server that missed the write.
    """
    put(cluster, "old")
    leader = cluster.leader()
    wiped, stale = (server for server in cluster.servers.values() if server is not leader)
    cluster.run(0.5)
    cluster.crash(stale)
    put(cluster, "acknowledged")
    cluster.crash(leader)
    rejoin_with_empty_disk(cluster, wiped)
    cluster.restart(stale)
    return leader, stale


@both_kinds_of_vote
def test_joining_server_rejects_a_candidate_that_lacks_an_acknowledged_write(pre_vote):
    with start(3, pre_vote) as cluster:
        stopped, stale = lose_one_of_two_copies(cluster)
        term = stale.raft.term

        cluster.run(5)

        assert cluster.current_leader() is None
        assert "does not vote until" in problems(stale)
        assert (stale.raft.term == term) == pre_vote
        cluster.restart(stopped)
        assert get(cluster) == "acknowledged"
        check_outcome(cluster)


def test_joining_server_rejects_a_candidate_that_does_not_report_its_voters(monkeypatch):
    with start(3, True) as cluster:
        _, stale = lose_one_of_two_copies(cluster)
        node = stale.raft._node
        receive = node.receive

        def fail_standing_requests(rpc):
            if isinstance(rpc.request, StandingRequest):
                rpc.respond(TransportError("busy"))
            else:
                receive(rpc)

        monkeypatch.setattr(node, "receive", fail_standing_requests)

        cluster.run(5)

        assert cluster.current_leader() is None
        assert "did not report its voters" in problems(stale)


@both_kinds_of_vote
def test_joining_server_elects_the_only_other_voter(pre_vote):
    with start(2, pre_vote) as cluster:
        put(cluster, "acknowledged")
        survivor = cluster.leader()
        wiped = next(server for server in cluster.servers.values() if server is not survivor)
        cluster.crash(wiped)
        cluster.run_until(lambda: cluster.current_leader() is None)

        rejoin_with_empty_disk(cluster, wiped)

        assert get(cluster) == "acknowledged"
        assert cluster.leader() is survivor


def test_joining_server_votes_normally_once_it_has_caught_up():
    with start(3, True) as cluster:
        put(cluster, "acknowledged")
        leader = cluster.leader()
        wiped = next(server for server in cluster.servers.values() if server is not leader)
        rejoin_with_empty_disk(cluster, wiped)
        cluster.run_until(lambda: wiped.raft.commit_index == leader.raft.commit_index)
        cluster.block(leader, wiped)  # the wiped server misses the next write, so it can vote but cannot win
        put(cluster, "later")
        cluster.crash(leader)

        assert get(cluster) == "later"


@both_kinds_of_vote
@pytest.mark.usefixtures("without_admissions")
def test_joining_server_does_not_trust_the_commit_index_of_a_restarted_leader(pre_vote):
    config = replace(QUICK, pre_vote=pre_vote, max_append_entries=1)
    with SimCluster(3, 1, config=config) as cluster:
        leader, stale = lose_one_of_two_copies(cluster)
        wiped = next(server for server in cluster.servers.values() if server not in (leader, stale))
        acknowledged = leader.disk.last_index
        # The leader is elected again. Its commit index is behind, because the stale server receives nothing.
        cluster.scheduler.hold("no entries", lambda task: task.name.endswith(f"-repl-{stale.id}"))
        cluster.restart(leader)

        def crash_before_the_write_arrives():
            cluster.scheduler.wait_until(lambda: wiped.disk.last_index == acknowledged - 1, cluster.now + 5)
            cluster.partition([leader])
            cluster.crash(leader)
            cluster.crash(wiped)

        cluster.scheduler.spawn("fault", crash_before_the_write_arrives).join()
        cluster.scheduler.unhold("no entries")
        cluster.restart(wiped)
        cluster.run(3)

        assert wiped.disk.last_index == acknowledged - 1
        assert cluster.current_leader() is None
        cluster.heal()
        cluster.restart(leader)
        assert get(cluster) == "acknowledged"
