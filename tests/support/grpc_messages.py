"""Sample messages for the gRPC codec, which are compared with Go's encoding."""

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.log import Log, LogType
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
from pyraft.transport._grpc.codec import METHODS

HEADER = RpcHeader("n1", "10.0.0.1:7000", 3)
EMPTY = RpcHeader("", "", 0)
LARGEST = 2**64 - 1
APPENDED_AT = 1_714_979_289_123_456_789  # 2024-05-06 07:08:09.123456789 UTC
GO_ZERO_TIME = -62_135_596_800 * 10**9
LOGS = {
    "log_command": Log(7, 2, LogType.COMMAND, b"hello", b"\x01\x02", APPENDED_AT),
    "log_noop": Log(8, 3, LogType.NOOP, appended_at=GO_ZERO_TIME),
    "log_add_peer": Log(9, 3, LogType.ADD_PEER_DEPRECATED, b"\x90", appended_at=APPENDED_AT),
    "log_remove_peer": Log(10, 3, LogType.REMOVE_PEER_DEPRECATED, b"\x90", appended_at=APPENDED_AT),
    "log_barrier": Log(11, 3, LogType.BARRIER, appended_at=APPENDED_AT),
    "log_configuration": Log(300, LARGEST, LogType.CONFIGURATION, bytes(200)),
    "log_zero": Log(),
}
ALL_LOGS = tuple(LOGS.values())
APPEND, VOTE = METHODS[AppendEntriesRequest], METHODS[RequestVoteRequest]
PRE_VOTE, TIMEOUT_NOW = METHODS[RequestPreVoteRequest], METHODS[TimeoutNowRequest]
REQUESTS = {
    "append_entries_request": (APPEND, AppendEntriesRequest(HEADER, 3, 6, 2, ALL_LOGS, 5)),
    "append_entries_request_large": (
        APPEND,
        AppendEntriesRequest(HEADER, LARGEST, LARGEST, 1 << 32, ALL_LOGS[:1], LARGEST),
    ),
    "append_entries_request_heartbeat": (APPEND, AppendEntriesRequest(HEADER, 3)),
    "append_entries_request_no_entries": (APPEND, AppendEntriesRequest(HEADER, 3, 6, 2, (), 5)),
    "append_entries_request_defaults": (APPEND, AppendEntriesRequest(EMPTY, 0)),
    "request_vote_request": (VOTE, RequestVoteRequest(HEADER, 3, 12, 2, True)),
    "request_vote_request_defaults": (VOTE, RequestVoteRequest(EMPTY, 0, 0, 0)),
    "request_pre_vote_request": (PRE_VOTE, RequestPreVoteRequest(HEADER, 3, 12, 2)),
    "request_pre_vote_request_defaults": (PRE_VOTE, RequestPreVoteRequest(EMPTY, 0, 0, 0)),
    "timeout_now_request": (TIMEOUT_NOW, TimeoutNowRequest(HEADER)),
    "timeout_now_request_defaults": (TIMEOUT_NOW, TimeoutNowRequest(EMPTY)),
}
RESPONSES = {
    "append_entries_response": (APPEND, AppendEntriesResponse(HEADER, 3, 12, True, True)),
    "append_entries_response_defaults": (APPEND, AppendEntriesResponse(EMPTY, 0)),
    "request_vote_response": (VOTE, RequestVoteResponse(HEADER, 3, True)),
    "request_vote_response_defaults": (VOTE, RequestVoteResponse(EMPTY, 0)),
    "request_pre_vote_response": (PRE_VOTE, RequestPreVoteResponse(HEADER, 3, True)),
    "request_pre_vote_response_defaults": (PRE_VOTE, RequestPreVoteResponse(EMPTY, 0)),
    "timeout_now_response": (TIMEOUT_NOW, TimeoutNowResponse(HEADER)),
}
MEMBERS = Configuration(
    (
        Server("n1", "10.0.0.1:7000"),
        Server("n2", "10.0.0.2:7000", Suffrage.NONVOTER),
        Server("n3", "10.0.0.3:7000"),
    )
)
SNAPSHOT_REQUESTS = {
    "install_snapshot_request_full": InstallSnapshotRequest(HEADER, 3, 12, 2, MEMBERS, 4, 1 << 40),
    "install_snapshot_request_empty": InstallSnapshotRequest(EMPTY, 0, 0, 0, Configuration(), 0, 0),
}
SNAPSHOT_RESPONSES = {
    "install_snapshot_response": InstallSnapshotResponse(HEADER, 3, True),
    "install_snapshot_response_defaults": InstallSnapshotResponse(EMPTY, 0),
}
