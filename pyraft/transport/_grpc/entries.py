"""Protobuf encoding of AppendEntries, which makes up most of the traffic, and of the common RPC header.

The leader encodes each entry once, when it appends the entry, so a request is assembled by concatenating its
own fields with the already encoded entries. The receiver parses a request twice: once for its fields, and
once as ``RawEntries``, which yields the entries as the raw bytes that the log store writes.

The byte literals in the encoders are protobuf tags, ``field_number << 3 | wire_type``, for the fields in
raft_transport.proto. Field numbers from 1001 are pyraft extensions: ``lineage`` holds log checksums,
``promised_ms`` is the duration of a lease grant, ``foreign`` reports a log with another history,
``awaits_commit`` requests prompt commit notification, and ``outcomes`` compares the outcomes of commands.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import chain
from typing import Any

from google.protobuf.message import DecodeError

from ...errors import TransportError
from ...log import Log, LogType, uvarint
from ...messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from .. import raft_transport_pb2 as pb

_MIN_ENTRY_BYTES = 6
"""The minimum encoded size of an entry that has an index and a term."""
_UNCHECKED_ENTRIES = 256  # This many entries are accepted regardless of the message size.
_MAX_COMPARED_BYTES = 16 * 1024  # For a larger entry, the check in _keep_time may cost more than it saves.
_LOG_TYPES = {int(member): member for member in LogType}

_MAX_HEADER_BYTES = 4096
"""The maximum combined size in bytes of a server's ID and address."""


@lru_cache(maxsize=4096)
def _entry_prefix(length: int) -> bytes:
    return b"\x32" + uvarint(length)


_recent_uvarint = lru_cache(maxsize=16)(uvarint)
"""A cached ``uvarint``, because the commit index is usually the previous index of a recent request."""


@lru_cache(maxsize=256)
def _uint_field(tag: bytes, value: int) -> bytes:
    """Encode an integer field, or the tag and length of a bytes field. Protobuf omits the field if ``value`` is 0."""
    return tag + _recent_uvarint(value) if value else b""


@lru_cache(maxsize=64)
def _response_start(id_: str, addr: str, protocol_version: int, term: int) -> bytes:
    """Return the header and the term. The arguments are plain values, which hash faster than an ``RpcHeader``."""
    return header_field(RpcHeader(id_, addr, protocol_version)) + _uint_field(b"\x10", term)


@lru_cache(maxsize=64)
def _request_start(id_: str, addr: str, protocol_version: int, term: int) -> bytes:
    """Return the header, the term and the leader's address."""
    leader = addr.encode()
    return _response_start(id_, addr, protocol_version, term) + _uint_field(b"\x1a", len(leader)) + leader


def encode_append_entries(request: AppendEntriesRequest) -> bytes:
    header = request.header
    entries = [log.encoded for log in request.entries]
    parts = [
        _request_start(header.id, header.addr, header.protocol_version, request.term),
        _uint_field(b"\x20", request.prev_log_entry),
        _uint_field(b"\x28", request.prev_log_term),
        *chain.from_iterable(zip(map(_entry_prefix, map(len, entries)), entries, strict=True)),
        _uint_field(b"\x38", request.leader_commit_index),
        _uint_field(LINEAGE, len(request.lineage)),
        request.lineage,
    ]
    if request.lease:
        parts.append(_LEASE + uvarint(request.lease))
    if request.outcomes:
        parts.append(_REQUEST_OUTCOMES + uvarint(len(request.outcomes)) + request.outcomes)
    if generations := request.generations:
        parts.append(_uint_field(_GENERATIONS, len(generations)) + generations)
    return b"".join(parts)


def decode_append_entries(data: bytes) -> AppendEntriesRequest:
    raw = _raw_entries(data)
    message = parse(pb.AppendEntriesRequest, data)
    entries: Sequence[Log] = ()
    if raw:
        try:
            entries = [
                Log(e.index, e.term, _LOG_TYPES[e.type], e.data, e.extensions, None, encoded)
                for e, encoded in zip(message.entries, raw, strict=True)
            ]
        except KeyError as unknown:
            raise TransportError(
                f"unknown entry type {unknown}: the sender runs a newer version; upgrade this server"
            ) from unknown
        _keep_time(entries[-1], message.entries[-1])
    return AppendEntriesRequest(
        decode_header(message, message.leader),
        message.term,
        message.prev_log_entry,
        message.prev_log_term,
        entries,
        message.leader_commit_index,
        message.lineage,
        message.lease,
        message.outcomes,
    ).name_generations(message.generations)


def _keep_time(log: Log, parsed: pb.Log) -> None:
    """Give ``log`` the timestamp that protobuf has already parsed.

    The FSM thread needs the time of each batch's last entry, and finding it in ``log.encoded`` takes longer than
    applying a command. An entry must have the same time when ``Log`` parses it from disk, but protobuf and ``Log`` can
    disagree on an unusual encoding. The time is therefore kept only if encoding the entry again gives the same bytes.
    """
    stamp = parsed.appended_at
    seconds, nanos = stamp.seconds, stamp.nanos
    if seconds >= 0 and nanos >= 0 and len(log.encoded) <= _MAX_COMPARED_BYTES:
        parsed.DiscardUnknownFields()
        if parsed.SerializeToString() == log.encoded:
            log._appended_at = seconds * 1_000_000_000 + nanos


def _raw_entries(data: bytes) -> Sequence[bytes]:
    """Return the encoded entries of a request, after checking that their number is plausible.

    An empty entry takes 2 bytes on the wire but 150 in memory, so a corrupt request could exhaust memory.
    """
    entries: Sequence[bytes] = parse(pb.RawEntries, data, "AppendEntriesRequest").entries
    if (len(entries) - _UNCHECKED_ENTRIES) * _MIN_ENTRY_BYTES > len(data):
        raise TransportError(
            f"too many entries for the message size: {len(entries)} entries in {len(data)} bytes"
        )
    return entries


LINEAGE = uvarint(1001 << 3 | 2)
_LEASE = uvarint(1002 << 3)
_GENERATIONS = uvarint(1101 << 3 | 2)
_HINT_INDEX, _HINT_TERM, _FOREIGN = uvarint(1001 << 3), uvarint(1002 << 3), uvarint(1003 << 3)
_PROMISED_MS, _AWAITS_COMMIT = uvarint(1004 << 3), uvarint(1005 << 3)
_REQUEST_OUTCOMES, _RESPONSE_OUTCOMES = uvarint(1003 << 3 | 2), uvarint(1006 << 3 | 2)


def encode_append_entries_response(response: AppendEntriesResponse) -> bytes:
    header = response.header
    parts = [
        _response_start(header.id, header.addr, header.protocol_version, response.term),
        b"\x18" + uvarint(response.last_log) if response.last_log else b"",
        b"\x20\x01" if response.success else b"",
    ]
    if response.no_retry_backoff:
        parts.append(b"\x28\x01")
    if response.hint_index:
        parts.append(_HINT_INDEX + uvarint(response.hint_index))
        parts.append(_HINT_TERM + uvarint(response.hint_term))
    if response.foreign:
        parts.append(_FOREIGN + b"\x01")
    if response.promised_ms:
        parts.append(_PROMISED_MS + uvarint(response.promised_ms))
    if response.awaits_commit:
        parts.append(_AWAITS_COMMIT + b"\x01")
    if response.outcomes:
        parts.append(_RESPONSE_OUTCOMES + uvarint(len(response.outcomes)) + response.outcomes)
    return b"".join(parts)


def decode_append_entries_response(data: bytes) -> AppendEntriesResponse:
    message = parse(pb.AppendEntriesResponse, data)
    return AppendEntriesResponse(
        decode_header(message),
        message.term,
        message.last_log,
        message.success,
        message.no_retry_backoff,
        message.hint_index,
        message.hint_term,
        message.foreign,
        message.promised_ms,
        message.awaits_commit,
        message.outcomes,
    )


@lru_cache(maxsize=256)
def header_field(header: RpcHeader) -> bytes:
    # Always write field 1, even if it is empty: a Go server panics if the header is missing.
    encoded = header_message(header).SerializeToString()
    return b"\x0a" + uvarint(len(encoded)) + encoded


def header_message(header: RpcHeader) -> pb.RPCHeader:
    return pb.RPCHeader(
        protocol_version=header.protocol_version, id=header.id.encode(), addr=header.addr.encode()
    )


def decode_header(message: Any, sender: bytes = b"") -> RpcHeader:
    """Return the header of ``message``.

    hashicorp/raft before 1.3.7 sends no ID, and may send its address only in the field passed as ``sender``.
    """
    header = message.rpc_header
    return _header_values(header.id, header.addr or sender, header.protocol_version)


@lru_cache(maxsize=256)
def _header_values(id_: bytes, addr: bytes, protocol_version: int) -> RpcHeader:
    # Limit the size, because headers are cached and a peer could fill the cache with large ones.
    if len(id_) + len(addr) > _MAX_HEADER_BYTES:
        raise TransportError(
            f"the sender's ID and address are too long: {len(id_) + len(addr)} bytes (limit: "
            f"{_MAX_HEADER_BYTES})"
        )
    try:
        return RpcHeader((id_ or addr).decode(), addr.decode(), protocol_version)
    except UnicodeDecodeError as error:
        raise TransportError(f"the sender's ID or address is not UTF-8: {error}") from error


def parse(message_type: Any, data: bytes, name: str = "") -> Any:
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        name = name or message_type.DESCRIPTOR.name
        raise TransportError(f"failed to parse {len(data)} bytes as {name}: {error}") from error
