"""Only a member that has applied the state and has not diverged is promoted or given leadership."""

from dataclasses import replace

import pytest

from pyraft import FSM, Divergence, NotAppliedError, OutcomeUnknownError, TransferFailedError
from pyraft.messages import TimeoutNowRequest
from tests.support.simulated import QUICK, addresses, roles
from tests.support.write_scripts import WriteScript, is_leading

CONFIG = replace(QUICK, leader_priority_delay=2, trailing_logs=0)


class Counter(FSM):
    def __init__(self):
        self.value, self.hook = 0, lambda: None

    def apply(self, log):
        self.hook()
        self.value += 1

    def snapshot(self):
        return b"%d" % self.value

    digest = snapshot

    def restore(self, source):
        self.hook()
        self.value = int(source.read())


@pytest.fixture
def cluster(start):
    cluster = start(3, 1, Counter, CONFIG)
    cluster.checker.expects_divergence = True
    cluster.apply(b"first")
    cluster.run(0.5)
    return cluster


def reject():
    raise ValueError("unknown command")


def stall(server):
    """Block the server's state machine until the returned signal is set."""
    signal = server.raft._runtime.signal()
    server.fsm.hook = lambda: signal.wait(60)
    return signal


def make_unfit(cluster, server, fault):
    if fault == "state":
        server.fsm.value += 1
        cluster.leader().raft.verify_state(4).result(5)
    elif fault == "results":
        server.fsm.hook = reject
    else:
        stall(server)
    cluster.leader().raft.apply(b"second").exception(5)
    cluster.run(1)


def promote(cluster, server, call):
    raft = cluster.leader().raft
    if call == "add_voter":
        return raft.add_voter(server.id, server.address)
    return raft.change_members(addresses(server))


calls = pytest.mark.parametrize("call", ["add_voter", "change_members"])
faults = pytest.mark.parametrize("fault", ["state", "results", "stalled"])


@calls
def test_a_server_is_promoted_only_after_it_has_loaded_the_snapshot(cluster, call):
    cluster.leader().raft.snapshot().result(5)
    new = cluster.add_server()
    loaded = stall(new)
    change = promote(cluster, new, call)
    cluster.run(4)
    assert not cluster.checker.members.is_voter(new.id)

    loaded.set()
    change.result(10)
    assert cluster.checker.members.is_voter(new.id)


@pytest.mark.quick
@calls
def test_a_server_with_other_results_is_not_promoted(cluster, call):
    new, before = cluster.add_server(), cluster.checker.members.voters
    new.fsm.hook = reject
    with pytest.raises((NotAppliedError, OutcomeUnknownError), match=f"{new.id} .*diverged"):
        promote(cluster, new, call).result(10)
    assert cluster.checker.members.voters == before
    leader = cluster.leader()
    leader.raft.add_voter(leader.id, leader.address).result(0.2)  # The rejected change holds up no other.
    leader.raft.add_voter(new.id, new.address, force=True).result(5)


@calls
def test_a_server_that_reports_no_outcomes_is_promoted(cluster, call):
    new = cluster.add_server()
    new.raft._node.context.outcome_check.respond = lambda leader, request: b""
    promote(cluster, new, call).result(10)


@faults
def test_an_unfit_voter_is_not_given_leadership(cluster, fault):
    leader, unfit, healthy = roles(cluster)
    unfit.settings = {"leader_priority": 1}
    cluster.crash(unfit)
    cluster.restart(unfit)
    cluster.run(0.5)
    make_unfit(cluster, unfit, fault)
    cluster.run(3)
    assert cluster.leader() is leader

    with pytest.raises(TransferFailedError, match=r"diverged|has not applied"):
        leader.raft.leadership_transfer(unfit.id).result(5)
    leader.raft.leadership_transfer().result(5)
    assert cluster.leader() is healthy


@faults
def test_the_cluster_is_not_left_to_an_unfit_voter_which_can_be_replaced(cluster, fault):
    leader, unfit, healthy = roles(cluster)
    make_unfit(cluster, unfit, fault)
    with pytest.raises(NotAppliedError, match=r"diverged|has not applied"):
        leader.raft.change_members(addresses(unfit), 3).result(10)

    new = cluster.add_server()
    leader.raft.change_members(addresses(unfit, healthy, new)).result(10)
    assert cluster.leader() is not unfit
    healthy.raft.change_members(addresses(healthy, new)).result(10)


@pytest.mark.parametrize("fault", ["state", "results"])
def test_a_diverged_leader_hands_over_and_does_not_spread_its_state(cluster, fault):
    leader, healthy, _ = roles(cluster)
    cluster.scheduler.hold("hand-over", lambda task: task.name.endswith("-give-way"))
    leader.raft.snapshot().result(5)  # Once the leader is found to be wrong, it stores none.
    make_unfit(cluster, leader, fault)
    new = cluster.add_server()
    leader.raft.add_nonvoter(new.id, new.address).result(5)
    cluster.run(1)
    assert new.fsm.value == 0

    cluster.scheduler.unhold("hand-over")
    cluster.run(3)
    assert cluster.leader() is not leader
    assert new.fsm.value == healthy.fsm.value


def test_a_diverged_leader_can_restore_a_backup(cluster):
    leader, healthy, _ = roles(cluster)
    snapshot = healthy.raft.snapshot()
    meta, reader = snapshot.result(5), snapshot.open()
    cluster.scheduler.hold("hand-over", lambda task: task.name.endswith("-give-way"))
    make_unfit(cluster, leader, "state")
    leader.raft.restore(meta, reader).result(5)
    cluster.scheduler.unhold("hand-over")


def test_a_leader_whose_results_are_outvoted_sends_no_snapshot_although_it_still_serves():
    """Without a digest, no verification can make the leader refuse calls, so only the report withholds its state."""
    with WriteScript(trailing_logs=0) as (script, n1, _, n3):
        script.write(n1, b"a")
        n1.raft.snapshot().result(5)
        divergences = n1.raft._node.context.divergences
        divergences.current = lambda: [Divergence("results", (n1.id,), True, 3, 3)]
        script.intercept("lose request", lambda request: isinstance(request, TimeoutNowRequest))
        script.wipe(n3)
        script.restart(n3)
        script.run(10)
        assert is_leading(n1) and n3.fsm.commands == []

        del divergences.current
        script.until(lambda: n3.fsm.commands == [b"a"], 60)
