"""Tests for when a snapshot transfer to a peer is aborted."""

import io
from types import SimpleNamespace

from pyraft.config import Config
from pyraft.configuration import Configuration, Server
from pyraft.core.replication.snapshot_sender import PeerSnapshotSender
from pyraft.core.state.leadership import Leadership, PeerReplication
from pyraft.messages import InstallSnapshotResponse, RpcHeader
from pyraft.snapshots import SnapshotMeta
from tests.support.logs import node_log
from tests.support.nodes import ManualClockRuntime
from tests.support.replicators import leader_services

HEADER = RpcHeader("n1", "n1.test:1")


class Sending:
    """A transport that checks midway through a snapshot whether the transfer was aborted."""

    def __init__(self, meanwhile):
        self.meanwhile = meanwhile

    def install_snapshot(self, peer, request, source, timeout, is_over):
        self.meanwhile()
        self.was_over = is_over()
        return InstallSnapshotResponse(RpcHeader("n2", "n2.test:1"), 1, True)


def is_aborted(meanwhile):
    runtime, config = ManualClockRuntime(), Config(local_id="n1", election_timeout=1.0)
    leadership = Leadership(1, 0, config)
    session = PeerReplication(Server("n2", "n2.test:1"), leadership, runtime.now(), 1)
    transport = Sending(lambda: meanwhile(runtime, session))
    meta = SnapshotMeta("3", 3, 1, Configuration(), 1, size=5)
    snapshots = SimpleNamespace(open_newest=lambda: (meta, io.BytesIO(b"state")), data_crc=lambda *_: 0)
    node = leader_services(runtime, HEADER, node_log("111"), transport, config)
    PeerSnapshotSender(node, session, snapshots).send_newest(lambda: 0.0)
    return transport.was_over


def test_brief_disk_stall_does_not_abort_transfer():
    """A sole voter stays leader through stalls. Restarting the transfer each time would block joining
    servers.
    """

    def stall(runtime, session):
        session.leadership.silenced_turn = session.leadership.turn
        runtime.at += 3

    assert not is_aborted(stall)


def test_stopping_replication_aborts_transfer():
    assert is_aborted(lambda runtime, session: session.invalidate())
