"""The fuzzer accepts a read that fails with "was removed" only if the server really was."""

import pytest

from pyraft import Config
from pyraft.core.state.problems import WAS_REMOVED
from pyraft.raft import RaftInternals
from tests.fuzz.aimed.waits import WaitingApplication
from tests.support.simulated import assert_violation, roles

pytestmark = pytest.mark.quick


def claim_removal(cluster, server):
    """Let a server that has lost its leader take itself for removed, and start to wait on it."""
    cluster.partition([server])
    cluster.run_until(lambda: server.raft.leader_id is None)
    server.raft._node.context.problems.removal = lambda: f"{server.id} {WAS_REMOVED}"
    WaitingApplication(cluster, server, 0.0)


@pytest.mark.parametrize("history", ["founder", "added", "added again"])
def test_a_member_that_claims_to_be_removed_is_a_violation(start, history):
    cluster = start(3, 1, config=Config(shutdown_on_remove=False))
    leader, server, _ = roles(cluster)
    if history == "added":
        server = cluster.add_server()
    elif history == "added again":
        leader.raft.remove_server(server.id).result(10)
    leader.raft.add_voter(server.id, server.address).result(10)
    cluster.run(1)

    claim_removal(cluster, server)

    assert_violation(cluster, "I11", "failed a read although it is a member")


@pytest.mark.parametrize("is_added_again", [False, True])
def test_a_removed_server_may_fail_its_reads_until_it_learns_of_its_return(start, is_added_again):
    cluster = start(3, 1, config=Config(shutdown_on_remove=False, catch_up_rounds=0))
    leader, server, _ = roles(cluster)
    leader.raft.remove_server(server.id).result(10)
    cluster.run_until(RaftInternals(server.raft).removal)
    cluster.partition([server])
    if is_added_again:
        leader.raft.add_nonvoter(server.id, server.address).result(10)

    waits = WaitingApplication(cluster, server, 0.0)
    cluster.run(3)

    assert waits._is_refused and not [*waits.missed()]
