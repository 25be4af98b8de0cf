"""The report of a divergence, and the conditions under which ``stop_on_divergence`` stops a server."""

import threading

import pytest

from pyraft import Divergence, ReplicaDivergedError, WrongStateError
from pyraft.core import disk_monitor
from pyraft.core.divergence_monitor import DivergenceMonitor
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder, config, eventually

KEEPS_SERVING = "keeps running despite stop_on_divergence"


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(disk_monitor, "CHECK_INTERVAL", 0.02)


def report(member, *ids, has_majority=True, first=1, last=2):
    member.raft._node.context.divergences.report(Divergence("state", ids, has_majority, first, last))


def keeps_serving(member):
    return any(KEEPS_SERVING in text for text in member.raft.status().problems)


def test_repeated_verdict_is_logged_once_and_ends_when_the_member_agrees_or_leaves(caplog):
    with Cluster().start() as cluster:
        cluster.write()
        leader = cluster.leader()
        one, other = (member.id for member in cluster.followers(leader))

        for first, last in [(3, 9), (3, 20), (5, 5), (10, 30)]:
            report(leader, one, first=first, last=last)

        assert leader.raft.status().divergences == (Divergence("state", (one,), True, 5, 5),)
        assert f"{one} diverged from the majority at log index 5" in leader.raft.status().problems[0]
        assert caplog.text.count("diverged from the majority between log indexes 3 and 9") == 1
        assert caplog.text.count("diverged from") == 1

        report(leader, other)
        leader.raft._node.context.divergences.clear("results", one)
        assert len(leader.raft.status().divergences) == 2
        leader.raft._node.context.divergences.clear("state", one)
        cluster.change(lambda raft: raft.remove_server(other))
        assert leader.raft.status().divergences == ()


def test_diverged_leader_stops_and_refuses_calls_after_a_restart_until_it_is_verified(tmp_path):
    settings = config(stop_on_divergence=True)
    with Cluster(root=tmp_path, settings=settings).start() as cluster:
        cluster.write()
        diverged = cluster.leader()

        report(diverged, diverged.id)

        assert diverged.raft.wait_stopped(WAIT_TIMEOUT)
        assert isinstance(diverged.raft.failure, ReplicaDivergedError)
        cluster.write()
        others = [member.id for member in cluster.members.values() if member is not diverged]
        for id in others:
            cluster.stop(id)
        restarted = cluster.start(diverged.id).members[diverged.id].raft
        with pytest.raises(WrongStateError, match=f"{diverged.id} diverged"):
            restarted.read_index(WAIT_TIMEOUT).result()

        cluster.start(*others)
        eventually(lambda: restarted.read_index(WAIT_TIMEOUT).exception() is None, "it serves again")
        cluster.check_nothing_lost()


def test_diverged_member_stays_while_the_quorum_needs_it():
    with Cluster(settings=config(stop_on_divergence=True)).start() as cluster:
        cluster.write()
        diverged, down = cluster.followers(cluster.leader())
        cluster.stop(down.id)

        report(diverged, diverged.id)

        eventually(lambda: keeps_serving(diverged), "the member has decided to stay")
        cluster.write()
        cluster.start(down.id)
        assert diverged.raft.wait_stopped(WAIT_TIMEOUT)
        cluster.write()


@pytest.mark.parametrize("has_majority", [False, True])
def test_member_stops_only_if_a_majority_disagrees_with_it(has_majority):
    settings = config(2 * STABLE_TIMEOUT)  # The only check waits half of this for each voter.
    with Cluster(["n1", "n2", "n3", "n4", "n5"], settings=settings).start() as cluster:
        cluster.check_nothing_lost()
        member = cluster.members["n1"]
        report(member, "n1", "n2", has_majority=has_majority)

        DivergenceMonitor(member.raft._node.context).check()

        assert member.raft._node.context.divergences.is_stopping == has_majority
        assert not keeps_serving(member)


@pytest.mark.parametrize("transport", [{}, {"over_grpc": True}, {"over_tcp": True}], ids=str)
def test_two_members_that_decide_at_once_do_not_count_on_each_other(transport):
    both_probing = threading.Barrier(2)

    class Overlapping(DivergenceMonitor):
        def _is_up_to_date(self, voter, index):
            both_probing.wait(WAIT_TIMEOUT)
            try:
                return super()._is_up_to_date(voter, index)
            finally:
                both_probing.wait(WAIT_TIMEOUT)

    with Cluster(**transport).start() as cluster:
        cluster.check_nothing_lost()
        pair = [cluster.members["n1"], cluster.members["n2"]]
        for member in pair:
            report(member, member.id)  # Neither knows of the other's divergence.
        checks = [threading.Thread(target=Overlapping(member.raft._node.context).check) for member in pair]

        for check in checks:
            check.start()
        for check in checks:
            check.join()

        assert [keeps_serving(member) for member in pair] == [True, True]
        cluster.check_nothing_lost()


def test_voter_that_lacks_committed_entries_does_not_count():
    with Cluster().start() as cluster:
        cluster.check_nothing_lost()
        leader = cluster.leader()
        lagging = cluster.followers(leader)[0]
        cluster.network.drop(when=lambda message: bool(getattr(message, "entries", ())), dst=lagging.address)
        cluster.write()
        report(leader, leader.id)

        DivergenceMonitor(leader.raft._node.context).check()

        assert keeps_serving(leader)


def test_member_whose_apply_failed_stops_and_the_report_ends_when_it_is_rebuilt(tmp_path):
    with Cluster(root=tmp_path, settings=config(stop_on_divergence=True)).start() as cluster:
        cluster.check_nothing_lost()
        leader = cluster.leader()
        diverged = cluster.followers(leader)[0]
        diverged.fsm.applied = None  # From now on, apply() raises AttributeError.

        cluster.write()

        assert diverged.raft.wait_stopped(WAIT_TIMEOUT)
        assert isinstance(diverged.raft.failure, ReplicaDivergedError)
        assert [report.members for report in leader.raft.status().divergences] == [(diverged.id,)]
        cluster.wipe(diverged.id)
        cluster.start(diverged.id).check_nothing_lost()
        eventually(
            lambda: not any(member.raft.status().problems for member in cluster.members.values()),
            "the report has ended",
        )
        assert diverged.runs


def test_no_member_stops_if_all_results_differ_and_a_restore_ends_the_report(tmp_path):
    class Picky(Recorder):
        errors = iter([KeyError, IndexError, TypeError])

        def __init__(self):
            super().__init__()
            self.error = next(self.errors)

        def apply(self, log):
            if log.data == b"odd":
                raise self.error
            return super().apply(log)

    def reports():
        return [report for member in cluster.members.values() for report in member.raft.status().divergences]

    with Cluster(root=tmp_path, settings=config(stop_on_divergence=True), fsm=Picky).start() as cluster:
        cluster.check_nothing_lost()
        leader = cluster.leader().raft

        assert leader.apply(b"odd").exception(WAIT_TIMEOUT) is not None

        eventually(lambda: len(reports()) == 3, "every member has the report")
        assert not any(report.has_majority for report in reports())
        leader.backup(tmp_path / "chosen").result(WAIT_TIMEOUT)
        leader.restore(tmp_path / "chosen", timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        eventually(lambda: not reports(), "the report has ended")
        cluster.check_nothing_lost()
