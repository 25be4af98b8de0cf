"""Tests that the checkers detect injected bugs in membership changes, leadership transfers and reads."""

from functools import partial

import pytest

from pyraft.configuration import Configuration, Server
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.leader import membership
from pyraft.core.leader.check_quorum import CheckQuorum
from pyraft.core.leader.inflight import InflightList
from pyraft.core.leader.leader import Leader
from pyraft.core.leader.transfer import LeadershipTransfer
from pyraft.core.reads.rounds import ReadIndexRounds
from pyraft.core.rules.membership import Configurations
from pyraft.testing import SimCluster
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.faults import recovering
from pyraft.testing.faults.membership import AskAtThaw
from pyraft.testing.harness.calls import call_api
from pyraft.testing.sim_kv import OnDiskKvFsm, encode_command
from tests.fuzz.checkers.timing import TimingChecker
from tests.support.simulated import QUICK, assert_violation

PUT = encode_command("x", ("put", "1"))


@pytest.fixture
def cluster(start):
    cluster = start(3, 1, config=QUICK)
    cluster.apply(PUT)
    return cluster


def on(server, kind, cluster, question, target=None):
    """Send the request from a simulated thread."""
    cluster.scheduler.spawn("asker", lambda: call_api(cluster, server, kind, question, 3.0, target))


def replace_leader(cluster):
    """Partition the leader away, wait for an election, and return the old and the new leader."""
    old = cluster.leader()
    cluster.partition([old])
    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    return old, cluster.leader()


def skip_quorum_confirmation(rounds):
    asked, rounds._pending = rounds._pending, []
    for one in asked:
        one.callback(one.commit)


@pytest.mark.parametrize(
    ("kind", "question", "text"),
    [
        (ApiCallKind.READ, lambda raft: raft.read_index(3), "was committed before the call"),
        (ApiCallKind.VERIFY, lambda raft: raft.verify_leader(), "no majority of .* was still in that term"),
    ],
)
def test_leader_that_skips_quorum_confirmation_is_detected(cluster, monkeypatch, kind, question, text):
    monkeypatch.setattr(ReadIndexRounds, "poll", skip_quorum_confirmation)
    monkeypatch.setattr(CheckQuorum, "has_lost_quorum", lambda lease: False)
    # Disable the CheckQuorum checker, which would report first.
    monkeypatch.setattr(TimingChecker, "tick", lambda timekeeper: None)
    old, _ = replace_leader(cluster)
    cluster.apply(PUT)

    on(old, kind, cluster, question)

    assert_violation(cluster, "I13", text)


def test_read_that_does_not_wait_for_the_fsm_is_detected(cluster, monkeypatch):
    def at_once(runner, index, futures):
        for future in futures:
            (future[0] if isinstance(future, tuple) else future).try_set_result(index)

    monkeypatch.setattr(FsmRunner, "read_at", at_once)
    leader = cluster.leader()
    slow = next(server for server in cluster.servers.values() if server is not leader)
    slow.fsm_delay = 1.0
    cluster.apply(PUT)

    on(slow, ApiCallKind.READ, cluster, lambda raft: raft.read_index(3))

    assert_violation(cluster, "I13", "its FSM has not applied")


def test_transfer_that_succeeds_before_the_target_leads_is_detected(cluster, monkeypatch):
    def tell(transfers, target):
        transfers._node.notifier.resolve(transfers._future)

    monkeypatch.setattr(LeadershipTransfer, "_send_timeout_now", tell)
    leader = cluster.leader()
    target = next(id for id in cluster.servers if id != leader.id)

    on(leader, ApiCallKind.TRANSFER, cluster, lambda raft: raft.leadership_transfer(target), target)

    assert_violation(cluster, "transfer", f"successful leadership transfer to {target}")


def test_two_concurrent_membership_changes_are_detected(cluster, monkeypatch):
    monkeypatch.setattr(Leader, "can_change", lambda leader: True)
    leader = cluster.leader()
    cluster.partition([leader])

    for other in [server for server in cluster.servers.values() if server is not leader]:
        leader.raft.demote_voter(other.id, force=True)

    assert_violation(cluster, "I10", "before configuration 4 was committed")


def test_membership_change_before_the_terms_first_commit_is_detected(cluster, monkeypatch):
    monkeypatch.setattr(Leader, "can_change", lambda leader: True)
    monkeypatch.setattr(InflightList, "advance", lambda commits: None)
    _, new = replace_leader(cluster)

    new.raft.add_nonvoter("n9", "n9:1")

    assert_violation(cluster, "I10", "before committing an entry of its term")


def test_change_of_two_voters_at_once_is_detected(cluster, monkeypatch):
    def twice(current, index, change):
        return Configuration((*current.servers, Server("n8", "n8:1"), Server("n9", "n9:1")))

    monkeypatch.setattr(membership, "next_configuration", twice)

    cluster.leader().raft.add_nonvoter("n8", "n8:1")

    assert_violation(cluster, "I10", "changes several voters at once: n8, n9")


def test_replicated_entry_of_a_recovery_may_change_several_voters(monkeypatch):
    # A gap would replace the entry with a snapshot.
    monkeypatch.setattr(recovering, "recover_cluster", partial(recovering.recover_cluster, advance=0))
    with SimCluster(3, 1, fsm=OnDiskKvFsm, config=QUICK) as cluster:
        # The survivor has applied nothing, so it sends its whole log instead of a snapshot.
        cluster.run_until(lambda: cluster.servers["n1"].raft.last_index)
        cluster.scheduler.spawn("operator", lambda: recovering.recover(cluster))
        leader, added = cluster.leader(), cluster.servers["n2"]
        assert len(leader.raft.get_configuration().configuration.voters) == 1

        change = leader.raft.add_voter(added.id, added.address)
        cluster.run_until(change.done)

        assert change.exception() is None
        assert not cluster.checker.seen(added.id).got_snapshot


def test_configuration_that_is_not_rolled_back_is_detected(cluster, monkeypatch):
    monkeypatch.setattr(Configurations, "with_truncation", lambda configurations, first: configurations)
    old = cluster.leader()
    cluster.partition([old])
    old.raft.demote_voter(
        next(server.id for server in cluster.servers.values() if server is not old), force=True
    )
    cluster.run_until(lambda: cluster.current_leader() not in (None, old))
    cluster.apply(PUT)

    cluster.heal()

    assert_violation(cluster, "I10", "is using configuration .* but the latest configuration in its log is")


def test_candidate_whose_configuration_differs_from_its_log_is_detected(cluster):
    leader = cluster.leader()

    cluster.checker.membership.check_campaign(leader.id, cluster.checker.seen(leader.id), Configuration())

    assert_violation(cluster, "I10", "is using .* but the latest configuration in its log is")


def test_removed_leader_that_does_not_step_down_is_detected(cluster, monkeypatch):
    monkeypatch.setattr(Leader, "configuration_committed", lambda leader: None)
    leader = cluster.leader()

    leader.raft.remove_server(leader.id)

    assert_violation(cluster, "lease", "after committing its own demotion or removal")


def test_non_voter_that_becomes_leader_is_detected(cluster):
    leader = cluster.leader()
    server = next(server for server in cluster.servers.values() if server is not leader)
    leader.raft.demote_voter(server.id).result(5)
    cluster.run(1)

    cluster.checker.elections.elected(server, cluster.checker.seen(server.id), 99)

    assert_violation(cluster, "I1", "not a voter in its own configuration", 0.001)


@pytest.mark.nightly
@pytest.mark.parametrize("is_broken", [False, True], ids=["as it is", "a leader that asks nobody"])
def test_requests_at_resume_reach_deposed_leaders(monkeypatch, is_broken):
    if is_broken:
        monkeypatch.setattr(ReadIndexRounds, "poll", skip_quorum_confirmation)
    with SimCluster(3, 1, config=QUICK, faults=[AskAtThaw(0.5, 3.0)]) as cluster:
        cluster.client(rate=20)
        if is_broken:
            assert_violation(cluster, "I13", "", 6)
        else:
            cluster.run(6)
            cluster.check()
            assert cluster.checker.coverage["leadership not confirmed"] > 3
