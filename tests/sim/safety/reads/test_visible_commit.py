"""What the checker demands of a read that begins while a leader publishes its commit index."""

from pyraft.core.state.node_state import NodeState
from pyraft.testing.checkers.futures import ApiCallKind, TrackedCall
from tests.support.write_scripts import WriteScript, appends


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
