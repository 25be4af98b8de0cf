"""The wire format of hashicorp/raft's ``NetworkTransport``: RPCs in the msgpack dialect of its Go library.

A request is a type byte followed by a map. A response is an error string (empty on success) followed by a
map, or by nil after an error. The type byte is also a valid msgpack integer, so a connection can be parsed as
a single msgpack stream. The only exception is snapshot data, which follows its request unframed.

Encoded maps contain every key, including the header fields, in alphabetical order. Strings and bytes share
one type, and empty values are encoded as nil. The decoder accepts whatever Go accepts: keys in any order,
unknown and missing keys, the newer string types, and structs encoded as arrays in Go's field order.

pyraft extends the protocol with extra keys, which Go ignores, and with extra RPC types, on which a Go server
closes the connection. Go's RPC types are 0 to 4, and the extensions start at 0x70: ``Standing`` requests a
peer's term, log position and configuration, ``ReadIndex`` serves linearizable reads, and ``Ask`` is the
application RPC behind ``Raft.ask``. Any request may end with the keys ``ClusterID`` and ``Generations``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ...errors import RaftError, TransportError
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AskRequest,
    InstallSnapshotRequest,
    ReadIndexRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    StandingRequest,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from .reader import MAX_MESSAGE_BYTES, MalformedError
from .requests import (
    decode_append_entries,
    decode_ask_request,
    decode_install_snapshot,
    decode_pre_vote,
    decode_standing_request,
    decode_vote,
    encode_append_entries,
    encode_ask_request,
    encode_header_and_term,
    encode_header_only,
    encode_install_snapshot,
    encode_pre_vote,
    encode_standing_request,
    encode_vote,
)
from .responses import (
    decode_append_response,
    decode_ask_response,
    decode_pre_vote_response,
    decode_read_index_response,
    decode_snapshot_response,
    decode_standing_response,
    decode_vote_response,
    encode_append_response,
    encode_ask_response,
    encode_read_index_response,
    encode_snapshot_response,
    encode_standing_response,
    encode_vote_response,
)
from .values import APPEND_FIELDS, HEADER_FIELDS, get_bytes, get_header, get_uint, pack
lazy from .reader import MessageReader
lazy from .values import Fields

# ── RPC types ──


@dataclass(frozen=True, slots=True)
class RpcType:
    """The type byte and codecs of one RPC type.

    The decoders raise ``TransportError`` for invalid fields, and no other exception.
    """

    number: int
    name: str
    encode_request: Callable[[Any], bytes]
    build_request: Callable[[Fields], Any]
    request_fields: Sequence[bytes]
    """The field names in the order of the Go struct."""
    encode_response: Callable[[Any], bytes]
    decode_response: Callable[[Fields], Any]
    response_fields: Sequence[bytes]

    def decode_request(self, fields: Fields) -> Any:
        """Return the request that ``fields`` describe, with its cluster ID and generations if it has any."""
        request = self.build_request(fields)
        if b"Generations" in fields:
            request.name_generations(get_bytes(fields, b"Generations"))
        return request.name_cluster(get_bytes(fields, b"ClusterID")) if b"ClusterID" in fields else request

    @property
    def is_extension(self) -> bool:
        """Whether this RPC is a pyraft extension that Go servers do not implement."""
        return self.number > 4

    @property
    def may_be_unsupported(self) -> bool:
        """Whether some Go servers close the connection on this RPC. Pre-vote was added in hashicorp/raft 1.7."""
        return self.number >= 4


_CLUSTER_ID, _GENERATIONS = pack("ClusterID"), pack("Generations")
_VOTE_FIELDS = (b"LastLogIndex", b"LastLogTerm")
_SNAPSHOT_FIELDS = (
    *HEADER_FIELDS,
    b"SnapshotVersion",
    b"Term",
    b"Leader",
    *_VOTE_FIELDS,
    b"Peers",
    b"Configuration",
    b"ConfigurationIndex",
    b"Size",
)

_CALLS: dict[type[Any], RpcType] = {
    AppendEntriesRequest: RpcType(
        0,
        "AppendEntries",
        encode_append_entries,
        decode_append_entries,
        APPEND_FIELDS,
        encode_append_response,
        decode_append_response,
        (*HEADER_FIELDS, b"Term", b"LastLog", b"Success", b"NoRetryBackoff"),
    ),
    RequestVoteRequest: RpcType(
        1,
        "RequestVote",
        encode_vote,
        decode_vote,
        (*HEADER_FIELDS, b"Term", b"Candidate", *_VOTE_FIELDS, b"LeadershipTransfer"),
        encode_vote_response,
        decode_vote_response,
        (*HEADER_FIELDS, b"Term", b"Peers", b"Granted"),
    ),
    InstallSnapshotRequest: RpcType(
        2,
        "InstallSnapshot",
        encode_install_snapshot,
        decode_install_snapshot,
        _SNAPSHOT_FIELDS,
        encode_snapshot_response,
        decode_snapshot_response,
        (*HEADER_FIELDS, b"Term", b"Success"),
    ),
    TimeoutNowRequest: RpcType(
        3,
        "TimeoutNow",
        encode_header_and_term,
        lambda fields: TimeoutNowRequest(get_header(fields), get_uint(fields, b"Term")),
        HEADER_FIELDS,
        encode_header_only,
        lambda fields: TimeoutNowResponse(get_header(fields)),
        HEADER_FIELDS,
    ),
    RequestPreVoteRequest: RpcType(
        4,
        "RequestPreVote",
        encode_pre_vote,
        decode_pre_vote,
        (*HEADER_FIELDS, b"Term", *_VOTE_FIELDS),
        encode_vote_response,
        decode_pre_vote_response,
        (*HEADER_FIELDS, b"Term", b"Granted"),
    ),
    StandingRequest: RpcType(
        0x70,
        "Standing",
        encode_standing_request,
        decode_standing_request,
        HEADER_FIELDS,
        encode_standing_response,
        decode_standing_response,
        (*HEADER_FIELDS, b"Term", b"LastLog", b"Configuration"),
    ),
    ReadIndexRequest: RpcType(
        0x71,
        "ReadIndex",
        encode_header_and_term,
        lambda fields: ReadIndexRequest(get_header(fields), get_uint(fields, b"Term")),
        HEADER_FIELDS,
        encode_read_index_response,
        decode_read_index_response,
        (*HEADER_FIELDS, b"Term", b"Index"),
    ),
    AskRequest: RpcType(
        0x72,
        "Ask",
        encode_ask_request,
        decode_ask_request,
        (*HEADER_FIELDS, b"Data", b"To"),
        encode_ask_response,
        decode_ask_response,
        (*HEADER_FIELDS, b"Data", b"Refusal"),
    ),
}
BY_NUMBER = {call.number: call for call in _CALLS.values()}

APPEND_ENTRIES = _CALLS[AppendEntriesRequest]
INSTALL_SNAPSHOT = _CALLS[InstallSnapshotRequest]


def rpc_type(request: AnyRequest) -> RpcType:
    return _CALLS[type(request)]


def encode_request(request: AnyRequest) -> bytes:
    """Encode ``request``, including its leading type byte.

    Raises:
        TransportError: The encoded request exceeds the maximum message size.
    """
    call = _CALLS[type(request)]
    if call is INSTALL_SNAPSHOT:
        return call.encode_request(request)
    body, cluster_id, generations = call.encode_request(request), request.cluster_id, request.generations
    if cluster_id or generations:
        added = [_CLUSTER_ID + pack(cluster_id)] if cluster_id else []
        if generations:
            added.append(_GENERATIONS + pack(generations))
        # Add the keys to the encoded map. Its first byte counts up to 15 keys, and these requests have at most 12.
        data = b"".join((bytes((call.number, body[0] + len(added))), memoryview(body)[1:], *added))
    else:
        data = bytes((call.number,)) + body
    if len(data) > MAX_MESSAGE_BYTES:
        raise TransportError(
            f"{call.name} request is too large: {len(data)} bytes (limit: {MAX_MESSAGE_BYTES})"
        )
    return data


def read_request(reader: MessageReader) -> tuple[RpcType, Fields]:
    """Read the next request and return its RPC type and the fields to pass to ``RpcType.decode_request``.

    Raises:
        MalformedError: The request is malformed or has an unknown type.
    """
    number = reader.value()
    call = BY_NUMBER.get(number) if type(number) is int else None
    if call is None:
        raise MalformedError(f"unknown rpc type {number!r:.60}")
    if call is APPEND_ENTRIES:
        return call, reader.append_entries()
    return call, reader.fields(call.request_fields)


def encode_result(call: RpcType, response: AnyResponse | RaftError) -> bytes:
    """Encode a response as an empty error string and a struct, or an error as its message and nil."""
    if isinstance(response, RaftError):
        return pack(str(response) or type(response).__name__) + b"\xc0"
    return b"\xa0" + call.encode_response(response)


def read_result(reader: MessageReader, call: RpcType) -> Any:
    """Read the next response.

    Returns:
        The decoded response, or the error message if the peer returned an error.

    Raises:
        MalformedError: The data does not have the structure of a response.
        TransportError: A field of the response is invalid.
    """
    error, value = reader.value(), reader.value()
    if error:
        if not isinstance(error, bytes):
            raise MalformedError(f"expected an error string, got {error!r:.60}")
        return error.decode(errors="replace")
    if isinstance(value, list):
        value = dict(zip(call.response_fields, value, strict=False))
    if not isinstance(value, dict):
        raise MalformedError(f"expected a response struct, got {value!r:.60}")
    return call.decode_response(value)
