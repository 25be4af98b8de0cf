"""A leader with an ``SqliteFSM`` is cut off while it loads a backup."""

import pytest

from pyraft import NotLeaderError
from tests.support.clusters import WAIT_TIMEOUT, Cluster, eventually
from tests.support.orders import Orders

pytestmark = pytest.mark.slow


def order(leader, item):
    leader.raft.apply(item.encode()).result(WAIT_TIMEOUT)


def assert_rows_everywhere(cluster, items):
    for member in cluster.members.values():
        assert member.raft.read(member.fsm.items).result(WAIT_TIMEOUT) == items


def test_leader_that_is_cut_off_during_the_load_keeps_its_rows_and_rejoins(tmp_path, monkeypatch):
    load = Orders.restore

    def load_and_cut_off(fsm, source):
        load(fsm, source)
        cluster.cut_off(old.id)

    with Cluster(root=tmp_path, fsm=Orders) as cluster:
        network, old = cluster.network, cluster.start().leader()
        order(old, "before the backup")
        old.raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)
        order(old, "after the backup")
        rows = ["before the backup", "after the backup"]

        with monkeypatch.context() as patch:
            patch.setattr(Orders, "restore", load_and_cut_off)
            with pytest.raises(NotLeaderError):
                old.raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
        # The future fails before the rollback, which closes and reopens the database.
        eventually(lambda: not old.raft._node.snapshotter.has_restore, "the rollback has ended")
        assert old.fsm.items() == rows

        order(cluster.leader(among=cluster.members.keys() - {old.id}), "during the partition")
        network.heal()
        assert_rows_everywhere(cluster, [*rows, "during the partition"])

        cluster.stop(old.id)
        order(cluster.start(old.id).leader(), "after the restart")
        assert_rows_everywhere(cluster, [*rows, "during the partition", "after the restart"])
