"""Encoding and decoding of responses in hashicorp/raft's msgpack format.

Among the keys that pyraft adds, ``PromisedMs`` is the duration of a lease grant, ``Foreign`` reports a log
with another history, ``AwaitsCommit`` requests prompt commit notification, ``Outcomes`` holds digests of
command outcomes, ``FirstMembers`` is the initial configuration, and ``Refusal`` is the reason why an
application RPC was rejected. See ``codec`` for the ``Standing`` and ``Ask`` RPCs.
"""

from ...configuration import Configuration, decode_configuration, encode_configuration
from ...errors import CorruptStoreError, TransportError
from ...messages import (
    AppendEntriesResponse,
    AskResponse,
    InstallSnapshotResponse,
    ReadIndexResponse,
    RequestPreVoteResponse,
    RequestVoteResponse,
    StandingResponse,
)
from .values import get_bool, get_bytes, get_header, get_uint, header_map, pack
lazy from .values import Fields


def encode_append_response(response: AppendEntriesResponse) -> bytes:
    header = response.header
    # AwaitsCommit, HintIndex, HintTerm, Outcomes and PromisedMs are pyraft extensions.
    hint = {"HintIndex": response.hint_index, "HintTerm": response.hint_term} if response.hint_index else {}
    promised = {"PromisedMs": response.promised_ms} if response.promised_ms else {}
    awaits = {"AwaitsCommit": True} if response.awaits_commit else {}
    outcomes = {"Outcomes": response.outcomes} if response.outcomes else {}
    return pack(
        {
            "Addr": header.addr or None,
            **awaits,
            **foreign_field(response),
            **hint,
            "ID": header.id or None,
            "LastLog": response.last_log,
            "NoRetryBackoff": response.no_retry_backoff,
            **outcomes,
            **promised,
            "ProtocolVersion": header.protocol_version,
            "Success": response.success,
            "Term": response.term,
        }
    )


def foreign_field(response: AppendEntriesResponse | InstallSnapshotResponse) -> dict[str, bool]:
    return {"Foreign": True} if response.foreign else {}


_APPEND_EXTENSIONS = frozenset(
    (b"AwaitsCommit", b"Foreign", b"HintIndex", b"HintTerm", b"Outcomes", b"PromisedMs")
)


def decode_append_response(fields: Fields) -> AppendEntriesResponse:
    is_accepted = fields.get(b"Success") is True and fields.get(b"NoRetryBackoff") is False
    if is_accepted and _APPEND_EXTENSIONS.isdisjoint(fields):  # Nearly every response takes this path.
        return AppendEntriesResponse(
            get_header(fields), get_uint(fields, b"Term"), get_uint(fields, b"LastLog"), True
        )
    return AppendEntriesResponse(
        get_header(fields),
        get_uint(fields, b"Term"),
        get_uint(fields, b"LastLog"),
        get_bool(fields, b"Success"),
        get_bool(fields, b"NoRetryBackoff"),
        get_uint(fields, b"HintIndex"),
        get_uint(fields, b"HintTerm"),
        get_bool(fields, b"Foreign"),
        get_uint(fields, b"PromisedMs") if b"PromisedMs" in fields else 0,
        b"AwaitsCommit" in fields and get_bool(fields, b"AwaitsCommit"),
        get_bytes(fields, b"Outcomes") if b"Outcomes" in fields else b"",
    )


def encode_vote_response(response: RequestVoteResponse | RequestPreVoteResponse) -> bytes:
    header = response.header
    peers = {"Peers": None} if isinstance(response, RequestVoteResponse) else {}
    return pack(
        {
            "Addr": header.addr or None,
            "Granted": response.granted,
            "ID": header.id or None,
            **peers,
            "ProtocolVersion": header.protocol_version,
            "Term": response.term,
        }
    )


def decode_vote_response(fields: Fields) -> RequestVoteResponse:
    return RequestVoteResponse(get_header(fields), get_uint(fields, b"Term"), get_bool(fields, b"Granted"))


def decode_pre_vote_response(fields: Fields) -> RequestPreVoteResponse:
    return RequestPreVoteResponse(get_header(fields), get_uint(fields, b"Term"), get_bool(fields, b"Granted"))


def encode_snapshot_response(response: InstallSnapshotResponse) -> bytes:
    return pack(
        {
            **header_map(response.header),
            **foreign_field(response),
            "Success": response.success,
            "Term": response.term,
        }
    )


def decode_snapshot_response(fields: Fields) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(
        get_header(fields),
        get_uint(fields, b"Term"),
        get_bool(fields, b"Success"),
        get_bool(fields, b"Foreign"),
    )


def encode_standing_response(response: StandingResponse) -> bytes:
    header = response.header
    return pack(
        {
            "Addr": header.addr or None,
            "Configuration": encode_configuration(response.configuration),
            **first_members_field(response.first_members),
            "ID": header.id or None,
            "LastLog": response.last_log,
            "ProtocolVersion": header.protocol_version,
            "Term": response.term,
        }
    )


def decode_standing_response(fields: Fields) -> StandingResponse:
    return StandingResponse(
        get_header(fields),
        get_uint(fields, b"Term"),
        get_uint(fields, b"LastLog"),
        get_configuration(fields, b"Configuration"),
        get_configuration(fields, b"FirstMembers"),
    )


def first_members_field(members: Configuration) -> dict[str, bytes]:
    return {"FirstMembers": encode_configuration(members)} if members.servers else {}


def get_configuration(fields: Fields, name: bytes) -> Configuration:
    encoded = get_bytes(fields, name)
    try:
        return decode_configuration(encoded) if encoded else Configuration()
    except CorruptStoreError as error:
        raise TransportError(f"failed to decode configuration: {error}") from error


def encode_read_index_response(response: ReadIndexResponse) -> bytes:
    return pack({**header_map(response.header), "Index": response.index, "Term": response.term})


def decode_read_index_response(fields: Fields) -> ReadIndexResponse:
    return ReadIndexResponse(get_header(fields), get_uint(fields, b"Term"), get_uint(fields, b"Index"))


def encode_ask_response(response: AskResponse) -> bytes:
    header = response.header
    return pack(
        {
            "Addr": header.addr or None,
            "Data": response.data or None,
            "ID": header.id or None,
            "ProtocolVersion": header.protocol_version,
            "Refusal": response.refusal or None,
        }
    )


def decode_ask_response(fields: Fields) -> AskResponse:
    refusal = get_bytes(fields, b"Refusal").decode(errors="replace")
    return AskResponse(get_header(fields), get_bytes(fields, b"Data"), refusal)
