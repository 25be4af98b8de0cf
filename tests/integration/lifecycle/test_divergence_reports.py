"""When the report of a divergence begins and ends."""

from pyraft import Divergence
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, eventually


def report(member, *ids, first=1, last=2):
    member.raft._node.context.divergences.report(Divergence("state", ids, True, first, last))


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


def test_restore_ends_the_report_that_all_results_differ(tmp_path):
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

    with Cluster(root=tmp_path, fsm=Picky).start() as cluster:
        cluster.check_nothing_lost()
        leader = cluster.leader().raft

        assert leader.apply(b"odd").exception(WAIT_TIMEOUT) is not None

        eventually(lambda: len(reports()) == 3, "every member has the report")
        assert not any(report.has_majority for report in reports())
        leader.backup(tmp_path / "chosen").result(WAIT_TIMEOUT)
        leader.restore(tmp_path / "chosen", timeout=WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        eventually(lambda: not reports(), "the report has ended")
        cluster.check_nothing_lost()
