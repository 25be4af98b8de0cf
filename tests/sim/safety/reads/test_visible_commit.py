"""Reads that begin while a leader publishes its commit index."""

import pytest

from pyraft.core.state.leadership import Leadership
from pyraft.core.state.node_state import NodeState
from pyraft.testing.checkers.futures import ApiCallKind, TrackedCall
from pyraft.testing.sim_kv import encode_command
from tests.support.read_scripts import KEY, PATHS, TIMEOUT
from tests.support.write_scripts import WriteScript, appends


@pytest.mark.parametrize("path", PATHS)
def test_follower_misses_no_write_that_is_visible_before_its_commit_is_published(script, monkeypatch, path):
    cluster, slot = script(3, path), Leadership.commit_index

    def pause_and_store(leadership, index):
        monkeypatch.setattr(Leadership, "commit_index", slot)
        cluster.hold("n1-main")
        cluster.scheduler.sleep(0)
        leadership.commit_index = index

    monkeypatch.setattr(Leadership, "commit_index", property(slot.__get__, pause_and_store))
    write = cluster["n1"].apply(encode_command(KEY, ("put", "v1")))
    cluster.settle()
    is_visible = write.done() or cluster.servers["n1"].fsm.data[KEY] == "v1"
    read = cluster["n2"].read(lambda fsm: fsm.data[KEY])
    cluster.settle()
    cluster.release("n1-main")
    write.result(TIMEOUT)
    assert read.result(TIMEOUT) in (["v1"] if is_visible else ["v0", "v1"])


def test_read_must_cover_the_write_of_a_crashed_leader_but_not_the_unpublished_commit(monkeypatch):
    with WriteScript() as (cluster, n1, n2, n3):
        cluster.intercept("lose request", lambda rpc: appends(rpc) and rpc.leader_commit_index > 2, src=n1)
        assert cluster.write(n1, b"acknowledged").index == 3
        cluster.crash(n1)
        assert n2.raft.commit_index == n3.raft.commit_index == 2
        advance_commit = NodeState.advance_commit

        def advance_and_stall(state, index):
            advance_commit(state, index)
            if index == 4:
                cluster.scheduler.sleep(1)

        monkeypatch.setattr(NodeState, "advance_commit", advance_and_stall)
        cluster.elect(n2)

        call = TrackedCall(cluster.checker, cluster, n2, ApiCallKind.READ, None)

        assert (call.visible, call.committed) == (3, 4)
