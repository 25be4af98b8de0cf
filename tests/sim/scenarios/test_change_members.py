"""``Raft.change_members`` in a simulated cluster."""

from dataclasses import replace

import pytest

from pyraft import (
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    QuorumLossError,
    RaftShutdownError,
    RaftState,
    UnsupportedProtocolError,
)
from pyraft.messages import AskResponse
from pyraft.testing import faults as f
from tests.fuzz.service.actors import ROLES
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.service.faults import ReplaceVoters
from tests.support.simulated import QUICK, addresses, roles


@pytest.fixture
def cluster(start):
    cluster = start(3, 1, config=QUICK)
    cluster.leader()
    cluster.run(0.5)
    return cluster


def voters(cluster):
    return {voter.id: voter.address for voter in cluster.checker.members.voters}


def newcomers(cluster, count):
    return [cluster.add_server() for _ in range(count)]


def run_older_version(server):
    """Make the server reject coordination requests with the words of a version that does not know them."""
    raft = server.raft

    def reject(rpc, request):
        text = f"the server at {server.address} is {server.id}, not {request.to!r}"
        rpc.respond(AskResponse(raft._node.context.header, refusal=text))

    raft._node.members_channel.rpc.receive = reject


@pytest.mark.parametrize("caller", [0, 1, 2], ids=["leader", "follower", "other follower"])
def test_one_call_replaces_every_voter_as_planned(cluster, caller):
    old = roles(cluster)
    raft, target = old[caller].raft, addresses(*newcomers(cluster, 3))
    cluster.client(rate=20)
    plan = raft.change_members(target, dry_run=True).result(5)
    assert (len(plan), len(cluster.checker.members.servers)) == (13, 3)

    change, sizes = raft.change_members(target), set()
    cluster.scheduler.wait_until(lambda: sizes.add(len(voters(cluster))) or change.done(), cluster.now + 20)

    assert sorted(map(str, change.result(0))) == sorted(map(str, plan))
    assert (voters(cluster), min(sizes)) == (target, 3)
    assert raft.change_members(target).result(5) == []
    cluster.stop_clients()
    cluster.check_history()


@pytest.mark.parametrize("changes", range(1, 6))
def test_a_follower_finishes_the_change_after_the_leader_crashes(cluster, changes):
    leader, follower, _ = roles(cluster)
    target = addresses(follower, *newcomers(cluster, 2))
    committed = len(cluster.checker.membership.previous_index)
    change = follower.raft.change_members(target)
    cluster.scheduler.wait_until(
        lambda: len(cluster.checker.membership.previous_index) >= committed + changes
    )
    cluster.crash(leader)

    change.result(20)
    assert voters(cluster) == target


def test_a_dead_voter_is_replaced(cluster):
    leader, alive, dead = roles(cluster)
    cluster.crash(dead)
    target = addresses(leader, alive, cluster.add_server())

    leader.raft.change_members(target).result(10)

    assert (voters(cluster), leader.raft.status().failure_tolerance) == (target, 1)


def test_a_voter_moves_only_to_an_address_at_which_it_responds(cluster):
    leader, other, moved = roles(cluster)
    target = {**addresses(leader, other), moved.id: f"{moved.id}:7002"}
    with pytest.raises(NotAppliedError, match=f"{moved.id} .* is unreachable.*Nothing was changed$"):
        leader.raft.change_members(target).result(10)

    cluster.crash(moved)
    moved.address = target[moved.id]
    cluster.restart(moved)

    assert [step.action for step in leader.raft.change_members(target).result(10)] == ["move"]
    cluster.run_until(lambda: leader.raft.status().failure_tolerance == 1)


def test_a_server_that_is_not_running_can_be_planned_for_but_not_added(cluster):
    leader = cluster.leader()
    target = {**addresses(leader, cluster.add_server()), "typo": "typo:7000"}
    before = cluster.checker.members

    assert leader.raft.change_members(target, dry_run=True).result(5)
    with pytest.raises(NotAppliedError, match=r"typo \(typo:7000\) is unreachable"):
        leader.raft.change_members(target).result(10)
    assert cluster.checker.members == before


@pytest.mark.parametrize("dry_run", [True, False])
def test_a_voter_cannot_move_to_an_empty_disk(cluster, dry_run):
    leader, other, moved = roles(cluster)
    cluster.crash(moved)
    impostor = cluster.add_server()
    context = impostor.raft._node.context
    context.id, context.header = moved.id, replace(context.header, id=moved.id)
    target = {**addresses(leader, other), moved.id: impostor.address}
    with pytest.raises(ConfigError, match="has an empty disk"):
        leader.raft.change_members(target, dry_run=dry_run).result(10)


def test_a_dry_run_names_a_non_voter_that_is_down(cluster):
    leader, down = cluster.leader(), cluster.add_server()
    leader.raft.add_nonvoter(down.id, down.address).result(5)
    cluster.crash(down)
    plan = leader.raft.change_members(addresses(leader, down), dry_run=True).result(5)
    assert f"{down.id} cannot catch up" in plan.obstacles[0]


def test_a_target_without_a_quorum_is_rejected(cluster):
    leader, _, paused = roles(cluster)
    cluster.freeze(paused)
    with pytest.raises(QuorumLossError, match=f"no quorum without {paused.id}"):
        leader.raft.change_members(addresses(leader, paused)).result(10)
    assert len(voters(cluster)) == 3


def test_the_old_voters_stay_if_a_new_one_dies(cluster):
    leader = cluster.leader()
    new = newcomers(cluster, 2)
    change = leader.raft.change_members(addresses(leader, *new))
    cluster.scheduler.wait_until(lambda: len(voters(cluster)) == 5)
    cluster.crash(new[0])

    with pytest.raises(OutcomeUnknownError, match=f"below 1 because of the failure of {new[0].id}.*Repeat"):
        change.result(20)
    with pytest.raises(QuorumLossError, match=f"Restart {new[0].id}, or leave it out"):
        leader.raft.change_members(addresses(leader, *new)).result(20)
    assert leader.raft.status().failure_tolerance == 1

    cluster.restart(new[0])
    leader.raft.change_members(addresses(leader, *new)).result(10)
    assert voters(cluster) == addresses(leader, *new)


def test_a_slow_server_is_not_promoted_and_the_call_ends_at_its_deadline(cluster):
    slow = cluster.add_server()
    cluster.slow_disk(slow, 1.0)
    cluster.client(rate=20)
    started_at = cluster.now

    with pytest.raises(OutcomeUnknownError, match=f"{slow.id} (is still catching|cannot catch) up"):
        cluster.leader().raft.change_members(addresses(*cluster.servers.values()), timeout=1.5).result(10)
    assert len(voters(cluster)) == 3
    assert cluster.now - started_at < 2.5


def test_the_leader_removes_itself_if_no_new_voter_could_do_so(cluster):
    leader, *others = roles(cluster)
    for server in others:
        run_older_version(server)

    steps = leader.raft.change_members(addresses(*others)).result(10)

    assert ([str(step) for step in steps], voters(cluster)) == ([f"remove {leader.id}"], addresses(*others))
    cluster.run_until(lambda: leader.raft.state is RaftState.SHUTDOWN)


def test_a_removed_caller_that_cannot_confirm_the_last_step_says_so(cluster):
    leader, caller, heir = roles(cluster)
    run_older_version(heir)
    change = caller.raft.change_members(addresses(heir))
    cluster.scheduler.wait_until(
        lambda: leader.raft.get_configuration().configuration.find(leader.id) is None
    )
    cluster.block(leader, caller)

    with pytest.raises(
        OutcomeUnknownError, match=rf"Only the last step \(remove {leader.id}\) is unconfirmed"
    ):
        change.result(10)
    assert voters(cluster) == addresses(heir)


def test_an_older_leader_is_named(cluster):
    leader, follower, other = roles(cluster)
    run_older_version(leader)
    with pytest.raises(UnsupportedProtocolError, match=f"the leader {leader.id} .* transfer leadership"):
        follower.raft.change_members(addresses(leader, follower)).result(10)
    assert follower.raft.change_members(addresses(leader, follower, other)).result(10) == []


def test_conflicting_calls_do_not_fight_indefinitely(cluster):
    old = roles(cluster)
    targets = [addresses(old[0], *newcomers(cluster, 2)) for _ in range(2)]
    changes = [server.raft.change_members(target) for server, target in zip(old, targets, strict=False)]
    errors = [change.exception(30) for change in changes]
    assert voters(cluster) in [target for target, error in zip(targets, errors, strict=True) if error is None]


def test_without_a_leader_the_call_gives_up_and_a_shutdown_ends_it(cluster):
    leader, follower, other = roles(cluster)
    cluster.crash(leader)
    cluster.crash(other)
    with pytest.raises(NotAppliedError):
        follower.raft.change_members(addresses(follower)).result(10)

    change = follower.raft.change_members(addresses(follower))
    follower.raft.shutdown().result(5)
    assert isinstance(change.exception(0), RaftShutdownError)
    assert isinstance(follower.raft.change_members(addresses(follower)).exception(0), RaftShutdownError)


@pytest.mark.parametrize(
    "arguments",
    [({},), (["n1"],), ({"n1": 7},), ({"a": "a:1", "b": "a:1"},), ({"a": "a:1"}, None), ({"a": "a:1"}, 0)],
)
def test_invalid_arguments_raise_immediately(cluster, arguments):
    with pytest.raises(ConfigError):
        cluster.leader().raft.change_members(*arguments)


@pytest.mark.nightly
def test_clients_keep_their_guarantees_while_voters_are_replaced_under_faults():
    faults = [ReplaceVoters(0.2, 5.0), f.Crash(2.0, 0.3)]
    with ServiceCluster(3, 1, replace(QUICK, shutdown_on_remove=False), faults) as cluster:
        for _ in ROLES:
            cluster.client(rate=2.0)
        cluster.run_until(lambda: cluster.checker.coverage.get("server removed", 0) >= 3, 60)
        cluster.check()
