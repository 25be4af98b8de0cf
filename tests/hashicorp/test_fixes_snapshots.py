"""Edge cases in snapshots and restarts.

Each test name contains the label of its row in README.md.
"""

import io
import threading

import pytest

from pyraft import Config, Configuration, Raft, RaftState, Server
from pyraft.configuration import encode_configuration
from pyraft.core.rules.election import HardState, LogPosition
from pyraft.core.snapshot.schedule import SnapshotSchedule
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from pyraft.snapshots import DiscardSnapshotStore, InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from pyraft.transport import raft_transport_pb2 as pb
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._grpc import codec as wire_snapshots
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.nodes import (
    S1_TO_S3,
    RecordingFSM,
    append_request,
    scripted_cluster,
    server,
    vote_request,
    voters,
)


@pytest.mark.parametrize(
    ("applied", "due"), [(0, False), (50, False), (100, False), (8291, False), (8292, True)]
)
def test_fix_H1_empty_log_after_a_snapshot_does_not_trigger_another(applied, due):
    """In hashicorp/raft 1.7.3, ``shouldSnapshot`` underflows if the log is empty after a snapshot."""
    node = server("")
    node.state.log.snapshot = LogPosition(1, 100)
    node.fsm.applied.index = applied

    assert SnapshotSchedule(node, DiscardSnapshotStore(), None).is_due(newest=100) is due


class BlockingRestoreFSM(RecordingFSM):
    """An FSM that blocks in ``restore()`` until ``gate`` is set."""

    def __init__(self):
        super().__init__()
        self.gate = threading.Event()
        self.inside = threading.Event()
        self.state = b""

    def restore(self, source):
        self.inside.set()
        assert self.gate.wait(WAIT_TIMEOUT)
        self.state = source.read()


def install(peer, term, index=10, snapshot_term=1, data=b"the state"):
    """Send a snapshot to the server under test and return the response."""
    request = InstallSnapshotRequest(
        RpcHeader(peer.id, peer.id), term, index, snapshot_term, S1_TO_S3, 1, len(data)
    )
    return peer.transport.install_snapshot(
        Server("s1", "s1"), request, io.BytesIO(data), WAIT_TIMEOUT, lambda: False
    )


def test_fix_H13_follower_keeps_responding_while_its_fsm_restores():
    """In hashicorp/raft 1.7.3, ``installSnapshot`` blocks the main thread until the FSM is restored."""
    fsm = BlockingRestoreFSM()
    with scripted_cluster(fsm=fsm, snapshots=InmemSnapshotStore()) as s:
        assert install(s.s2, term=3).success
        assert fsm.inside.wait(WAIT_TIMEOUT)

        beat = s.s2.sends(append_request(3, prev=(10, 1)))
        stored = s.s2.sends(append_request(3, prev=(10, 1), logs=[Log(11, 3, LogType.NOOP)], commit=11))
        vote = s.s3.sends(vote_request(2, last=(99, 2), candidate="s3"))
        assert (beat.success, stored.success, vote.granted) == (True, True, False)
        assert s.raft.applied_index == 0
        fsm.gate.set()

        eventually(lambda: s.raft.applied_index == 11, "the entry after the snapshot is applied")
        assert fsm.state == b"the state"


def test_fix_H8_a_candidate_follows_a_leader_of_its_term_that_sends_a_snapshot():
    with scripted_cluster(votes=False, pre_vote=False, snapshots=InmemSnapshotStore()) as s:
        s.raft.campaign().result(WAIT_TIMEOUT)
        eventually(lambda: s.s2.received(RequestVoteRequest), "s1 requests votes")
        assert s.raft.state is RaftState.CANDIDATE
        term = s.raft.term

        response = install(s.s2, term)

        assert (response.success, response.term) == (True, term)
        assert s.raft.state is RaftState.FOLLOWER
        assert s.raft.leader_id == "s2"


def test_fix_H8_snapshot_response_has_a_header():
    with scripted_cluster(snapshots=InmemSnapshotStore()) as s:
        assert install(s.s2, term=3).header == RpcHeader("s1", "s1")


@pytest.mark.parametrize("index", [2, 4])
def test_fix_H9_late_snapshot_does_not_roll_back_the_fsm(index):
    with scripted_cluster(snapshots=InmemSnapshotStore()) as s:
        commands = [Log(i, 2, LogType.COMMAND, b"%d" % i) for i in range(2, 6)]
        s.s2.sends(append_request(2, prev=(1, 1), logs=commands, commit=5))
        eventually(lambda: s.raft.applied_index == 5, "all is applied")

        assert install(s.s2, 2, index, 2).success

        s.s2.sends(append_request(2, prev=(5, 2), logs=[Log(6, 2, LogType.COMMAND, b"6")], commit=6))
        eventually(lambda: s.raft.applied_index == 6, "the next entry is applied")
        assert [log.data for log in s.fsm.applied] == [b"2", b"3", b"4", b"5", b"6"]


# J: restarts

MANY = 20_000


def restarted_with(store, snapshots=None, fsm=None):
    """Return a server without reachable peers that starts from ``store``, and its FSM."""
    config = Config(local_id="s1", heartbeat_timeout=600.0, election_timeout=600.0)
    snapshots = DiscardSnapshotStore() if snapshots is None else snapshots
    fsm = RecordingFSM() if fsm is None else fsm
    return Raft(config, fsm, store, store, snapshots, InmemTransport(InmemNetwork(), "s1")), fsm


def long_log(configuration_at, committed, first=1):
    store = InmemStore()
    logs = [Log(index, 1, LogType.COMMAND, b"x") for index in range(first, MANY + 1)]
    if first == 1:
        logs[0] = Log(1, 1, LogType.CONFIGURATION, encode_configuration(S1_TO_S3))
    logs[configuration_at - first] = Log(
        configuration_at, 1, LogType.CONFIGURATION, encode_configuration(voters("s1", "s7"))
    )
    store.set(HARD_STATE_KEY, encode_hard_state(HardState(1)))
    store.stage_commit_index(committed)
    store.store_logs(logs)
    return store


def test_fix_J6_any_number_of_committed_entries_is_applied_without_a_leader():
    raft, fsm = restarted_with(long_log(configuration_at=100, committed=MANY))
    with raft:
        eventually(lambda: raft.applied_index == MANY, "all of it is applied")
        assert len(fsm.applied) == MANY - 2
        assert raft.leader_id is None


@pytest.mark.parametrize("at", [2, 15_000, MANY])
def test_fix_J6_configuration_among_committed_entries_takes_effect(at):
    raft, _ = restarted_with(long_log(configuration_at=at, committed=MANY))
    with raft:
        assert raft.get_configuration().configuration == voters("s1", "s7")
        assert raft.get_configuration().index == at


def test_fix_J6_configuration_between_snapshot_and_commit_index_takes_effect():
    snapshots = InmemSnapshotStore()
    transport = InmemTransport(InmemNetwork(), "s1")
    with snapshots.create(1, 1000, 1, S1_TO_S3, 1, transport) as sink:
        sink.write(b"state")
    raft, fsm = restarted_with(long_log(5000, committed=6000, first=900), snapshots)
    with raft:
        assert raft.get_configuration().configuration == voters("s1", "s7")
        eventually(lambda: raft.applied_index == 6000, "what is committed is applied")
        assert fsm.applied[0].index == 1001


# Top finding 11: in raft-grpc-transport 1.6.1, decodeRPCHeader panics on a message without a header

EMPTY_HEADER = RpcHeader()
MESSAGES = [
    (AppendEntriesRequest(EMPTY_HEADER, 1), pb.AppendEntriesRequest),
    (RequestVoteRequest(EMPTY_HEADER, 1, 0, 0), pb.RequestVoteRequest),
    (RequestPreVoteRequest(EMPTY_HEADER, 1, 0, 0), pb.RequestPreVoteRequest),
    (TimeoutNowRequest(EMPTY_HEADER), pb.TimeoutNowRequest),
    (AppendEntriesResponse(EMPTY_HEADER, 1, 0, True), pb.AppendEntriesResponse),
    (RequestVoteResponse(EMPTY_HEADER, 1), pb.RequestVoteResponse),
    (RequestPreVoteResponse(EMPTY_HEADER, 1), pb.RequestPreVoteResponse),
    (TimeoutNowResponse(EMPTY_HEADER), pb.TimeoutNowResponse),
    (InstallSnapshotRequest(EMPTY_HEADER, 1, 1, 1, Configuration(), 1, 0), pb.InstallSnapshotRequest),
    (InstallSnapshotResponse(EMPTY_HEADER, 1), pb.InstallSnapshotResponse),
]


def encoded(message):
    if isinstance(message, InstallSnapshotRequest):
        return wire_snapshots.encode_install_snapshot(message)
    if isinstance(message, InstallSnapshotResponse):
        return wire_snapshots.encode_install_snapshot_response(message)
    for request, method in grpc_codec.METHODS.items():
        if isinstance(message, request):
            return method.encode_request(message)
        if type(message).__name__ == request.__name__.removesuffix("Request") + "Response":
            return method.encode_response(message)
    raise AssertionError(message)


@pytest.mark.parametrize(("message", "kind"), MESSAGES, ids=lambda value: type(value).__name__)
def test_top_finding_11_every_message_is_encoded_with_a_header(message, kind):
    assert kind.FromString(encoded(message)).HasField("rpc_header")
