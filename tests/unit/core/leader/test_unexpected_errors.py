"""An unexpected error on the main thread fails a request that has just left one queue for the next."""

import pytest

from pyraft import RaftError
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.nodes import scripted_cluster


def out_of_memory(*_):
    raise MemoryError


def test_a_command_fails_if_it_cannot_be_encoded(monkeypatch):
    with scripted_cluster() as cluster:
        cluster.become_leader()
        monkeypatch.setattr("pyraft.core.leader.append.EntryEncoder.set_time", out_of_memory)
        assert isinstance(cluster.raft.apply(b"a").exception(WAIT_TIMEOUT), RaftError)


@pytest.mark.parametrize(
    "step", ["membership.check_newcomers", "peers.Peers.stop_probe", "leader.encode_configuration"]
)
def test_a_queued_change_fails_at_any_step(monkeypatch, step):
    with scripted_cluster(["s2"]) as cluster:
        cluster.become_leader()
        raft, cluster.s2.holds_appends = cluster.raft, True
        raft.add_voter("s2", "s2")
        eventually(lambda: cluster.s2.held)
        monkeypatch.setattr(f"pyraft.core.leader.{step}", out_of_memory)
        queued = raft.demote_voter("s1") if "probe" in step else raft.add_nonvoter("s3", cluster.join("s3"))
        cluster.s2.let_go()
        assert isinstance(queued.exception(WAIT_TIMEOUT), RaftError)
