"""Tests for a snapshot that the store deletes between its installation and its restore."""

import io
import threading

import pytest

from pyraft.core.roles.install_snapshot import receive_snapshot
from pyraft.log import Log, LogType
from pyraft.messages import InstallSnapshotRequest, RpcHeader
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.nodes import S1_TO_S3, RecordingFSM, append_request, scripted_cluster


class SlowRestore(RecordingFSM):
    def __init__(self):
        super().__init__()
        self.gate, self.states = threading.Event(), []

    def restore(self, source):
        self.states.append(source.read())
        assert self.gate.wait(WAIT_TIMEOUT)


@pytest.mark.parametrize("has_files", [False, True])
def test_follower_restores_a_snapshot_that_an_unneeded_one_has_displaced(tmp_path, has_files):
    """Snapshot 20 waits for the FSM thread. Entry 21 is committed while snapshot 21 is in transit."""
    fsm, store = SlowRestore(), FileSnapshotStore(tmp_path, retain=1) if has_files else InmemSnapshotStore()

    class Overtaken(io.BytesIO):
        def read(self, size):
            s.s2.sends(append_request(2, prev=(20, 2), logs=[Log(21, 2, LogType.NOOP)], commit=21))
            return super().read(size)

    def receive(index, stream=io.BytesIO):
        request = InstallSnapshotRequest(RpcHeader("s2", "s2"), 2, index, 2, S1_TO_S3, 1, 2)
        assert receive_snapshot(s.raft._node.context, store, request, stream(b"%d" % index)).success

    with scripted_cluster(fsm=fsm, snapshots=store) as s:
        receive(10)
        eventually(lambda: fsm.states, "the first restore has started")
        receive(20)
        receive(21, Overtaken)
        assert [meta.index for meta in store.list()] == [21]
        fsm.gate.set()

        eventually(lambda: s.raft.applied_index == 21, "the follower has caught up")
        assert fsm.states == [b"10", b"20"]
