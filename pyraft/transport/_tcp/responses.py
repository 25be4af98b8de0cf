"""Encoding and decoding of responses in hashicorp/raft's msgpack format."""

from __future__ import annotations

from typing import TYPE_CHECKING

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
from .values import bytes_in, header_in, header_map, number_in, pack, truth_in

if TYPE_CHECKING:
    from .values import Fields


def encode_append_response(response: AppendEntriesResponse) -> bytes:
    header = response.header
    # HintIndex, HintTerm and PromisedMs are pyraft extensions.
    hint = {"HintIndex": response.hint_index, "HintTerm": response.hint_term} if response.hint_index else {}
    promised = {"PromisedMs": response.promised_ms} if response.promised_ms else {}
    return pack(
        {
            "Addr": header.addr or None,
            **foreign_in(response),
            **hint,
            "ID": header.id or None,
            "LastLog": response.last_log,
            "NoRetryBackoff": response.no_retry_backoff,
            **promised,
            "ProtocolVersion": header.protocol_version,
            "Success": response.success,
            "Term": response.term,
        }
    )


def foreign_in(response: AppendEntriesResponse | InstallSnapshotResponse) -> dict[str, bool]:
    """Return the ``Foreign`` key, a pyraft extension, or an empty dict if the flag is not set."""
    return {"Foreign": True} if response.foreign else {}


def decode_append_response(fields: Fields) -> AppendEntriesResponse:
    return AppendEntriesResponse(
        header_in(fields),
        number_in(fields, b"Term"),
        number_in(fields, b"LastLog"),
        truth_in(fields, b"Success"),
        truth_in(fields, b"NoRetryBackoff"),
        number_in(fields, b"HintIndex"),
        number_in(fields, b"HintTerm"),
        truth_in(fields, b"Foreign"),
        number_in(fields, b"PromisedMs") if b"PromisedMs" in fields else 0,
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
    return RequestVoteResponse(header_in(fields), number_in(fields, b"Term"), truth_in(fields, b"Granted"))


def decode_pre_vote_response(fields: Fields) -> RequestPreVoteResponse:
    return RequestPreVoteResponse(header_in(fields), number_in(fields, b"Term"), truth_in(fields, b"Granted"))


def encode_snapshot_response(response: InstallSnapshotResponse) -> bytes:
    return pack(
        {
            **header_map(response.header),
            **foreign_in(response),
            "Success": response.success,
            "Term": response.term,
        }
    )


def decode_snapshot_response(fields: Fields) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(
        header_in(fields),
        number_in(fields, b"Term"),
        truth_in(fields, b"Success"),
        truth_in(fields, b"Foreign"),
    )


def encode_standing_response(response: StandingResponse) -> bytes:
    header = response.header
    return pack(
        {
            "Addr": header.addr or None,
            "Configuration": encode_configuration(response.configuration),
            **first_members_in(response.first_members),
            "ID": header.id or None,
            "LastLog": response.last_log,
            "ProtocolVersion": header.protocol_version,
            "Term": response.term,
        }
    )


def decode_standing_response(fields: Fields) -> StandingResponse:
    return StandingResponse(
        header_in(fields),
        number_in(fields, b"Term"),
        number_in(fields, b"LastLog"),
        members_in(fields, b"Configuration"),
        members_in(fields, b"FirstMembers"),
    )


def first_members_in(members: Configuration) -> dict[str, bytes]:
    return {"FirstMembers": encode_configuration(members)} if members.servers else {}


def members_in(fields: Fields, name: bytes) -> Configuration:
    encoded = bytes_in(fields, name)
    try:
        return decode_configuration(encoded) if encoded else Configuration()
    except CorruptStoreError as error:
        raise TransportError(f"failed to decode configuration: {error}") from error


def encode_read_index_response(response: ReadIndexResponse) -> bytes:
    return pack({**header_map(response.header), "Index": response.index, "Term": response.term})


def decode_read_index_response(fields: Fields) -> ReadIndexResponse:
    return ReadIndexResponse(header_in(fields), number_in(fields, b"Term"), number_in(fields, b"Index"))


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
    refusal = bytes_in(fields, b"Refusal").decode(errors="replace")
    return AskResponse(header_in(fields), bytes_in(fields, b"Data"), refusal)
