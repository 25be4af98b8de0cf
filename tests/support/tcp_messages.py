"""Sample messages for the TCP codec, which are compared with Go's encoding."""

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
from pyraft.transport._tcp import codec as wire
from pyraft.transport._tcp import reader as tcp_reader
from pyraft.transport._tcp.requests import decode_entries
from pyraft.transport._tcp.values import LOG_FIELDS


def reader(data, step=1 << 20, **options):
    """Return a reader that receives ``data`` in chunks of ``step`` bytes."""
    pieces = (data[at : at + step] for at in range(0, len(data), step))
    made = tcp_reader.MessageReader(lambda _: next(pieces, b""), **options)
    made.start_message()
    return made


def decode_log(data):
    """Decode one log entry, raising ``TransportError`` if it is invalid."""
    return decode_entries([tcp_reader.bytes_reader(data).fields(LOG_FIELDS)])[0]


HEADER = RpcHeader("n1", "10.0.0.1:7000")
LARGEST_HEADER = RpcHeader("a server's name", "h" * 300, 127)
LARGEST = 2**64 - 1
APPENDED_AT = 1_714_979_289_123_456_789  # 2024-05-06 07:08:09.123456789 UTC
LOGS = [
    *(Log(7 + kind, 2, kind, b"hello", b"\x01\x02", APPENDED_AT) for kind in LogType),
    Log(LARGEST, LARGEST, LogType.COMMAND, b"d" * 300, b"e" * 300, APPENDED_AT),
    Log(1 << 32, 1 << 16, LogType.NOOP),
]
MEMBERS = Configuration(
    (
        Server("n1", "10.0.0.1:7000"),
        Server("n2", "10.0.0.2:7000", Suffrage.NONVOTER),
        Server("n3", "10.0.0.3:7000"),
    )
)
REQUESTS = {
    "append_entries_request": AppendEntriesRequest(HEADER, 3, 6, 2, LOGS, 5),
    "append_entries_request_largest": AppendEntriesRequest(
        LARGEST_HEADER, LARGEST, LARGEST, 1 << 32, LOGS[:1], LARGEST
    ),
    "request_vote_request": RequestVoteRequest(HEADER, 3, 12, 2, True),
    "request_pre_vote_request": RequestPreVoteRequest(HEADER, 3, 12, 2),
    "timeout_now_request": TimeoutNowRequest(HEADER),
    "install_snapshot_request": InstallSnapshotRequest(HEADER, 3, 12, 2, MEMBERS, 4, 1 << 40),
}
RESPONSES = {
    "append_entries_response": (AppendEntriesRequest, AppendEntriesResponse(HEADER, 3, 12, True, True)),
    "append_entries_response_largest": (
        AppendEntriesRequest,
        AppendEntriesResponse(LARGEST_HEADER, LARGEST, LARGEST),
    ),
    "request_vote_response": (RequestVoteRequest, RequestVoteResponse(HEADER, 3, True)),
    "request_pre_vote_response": (RequestPreVoteRequest, RequestPreVoteResponse(HEADER, 3, True)),
    "timeout_now_response": (TimeoutNowRequest, TimeoutNowResponse(HEADER)),
    "install_snapshot_response": (InstallSnapshotRequest, InstallSnapshotResponse(HEADER, 3, True)),
}


def written():
    """Return pyraft's encoding of each message, without the request type or the response error prefix."""
    requests = {name: wire.encode_request(message)[1:] for name, message in REQUESTS.items()}
    answers = {
        name: wire.encode_result(wire._CALLS[kind], answer)[1:] for name, (kind, answer) in RESPONSES.items()
    }
    return requests | answers
