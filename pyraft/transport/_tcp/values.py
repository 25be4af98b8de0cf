"""Encoding of scalars, timestamps and headers in hashicorp/raft's msgpack format, and validated field access."""

import struct
from functools import lru_cache
from typing import Any

import msgpack

from ...errors import TransportError
from ...messages import RequestPreVoteRequest, RequestVoteRequest, RpcHeader

_MAX_HEADER_BYTES = 4096
"""The maximum combined size in bytes of a server's ID and address."""
_MAX_INT = 2**63 - 1

Fields = dict[bytes, Any]  # A decoded Go struct. The get_ functions treat a missing or nil field as zero.


_packers: list[Any] = []
_MAX_POOLED_PACKER_BYTES = 1024 * 1024


def pack(value: Any) -> bytes:
    # Packers are pooled, because they are expensive to create and not thread-safe.
    try:
        packer = _packers.pop()
    except IndexError:
        packer = msgpack.Packer(use_bin_type=False)
    packed: bytes = packer.pack(value)
    if len(packed) <= _MAX_POOLED_PACKER_BYTES:  # A packer's buffer never shrinks, so discard large ones.
        _packers.append(packer)
    return packed


@lru_cache(maxsize=256)
def pack_uint(value: int) -> bytes:
    """Encode an index or a term, with a cache because they recur within a request and in the next ones."""
    return pack(value)


def pack_int(value: int) -> bytes:
    """Encode a signed Go integer, whose encoding differs from the unsigned one for values above 127."""
    if 0 <= value <= 127:
        return bytes((value,))
    for code, form, bits in ((b"\xd0", ">b", 7), (b"\xd1", ">h", 15), (b"\xd2", ">i", 31)):
        if -(1 << bits) <= value < 1 << bits:
            return code + struct.pack(form, value)
    return b"\xd3" + struct.pack(">q", value)


HEADER_FIELDS = (b"ProtocolVersion", b"ID", b"Addr")
APPEND_FIELDS = (
    *HEADER_FIELDS,
    b"Term",
    b"Leader",
    b"PrevLogEntry",
    b"PrevLogTerm",
    b"Entries",
    b"LeaderCommitIndex",
    b"",  # A placeholder name for any additional items in an array-encoded request.
)
LOG_FIELDS = (b"Index", b"Term", b"Type", b"Data", b"Extensions", b"AppendedAt")


def get_uint(fields: Fields, name: bytes) -> int:
    value = fields.get(name)
    if type(value) is int and value >= 0:  # No msgpack integer has more than 64 bits.
        return value
    if value is None:
        return 0
    raise TransportError(f"{name.decode()} must be an unsigned integer, got {value!r:.60}")


def get_bool(fields: Fields, name: bytes) -> bool:
    value = fields.get(name, False)
    if value is not None and not isinstance(value, bool):
        raise TransportError(f"{name.decode()} must be a boolean, got {value!r:.60}")
    return bool(value)


def get_bytes(fields: Fields, name: bytes) -> bytes:
    value = fields.get(name)
    if value is None:
        return b""
    if not isinstance(value, bytes):
        raise TransportError(f"{name.decode()} must be bytes, got {value!r:.60}")
    return value


def get_header(fields: Fields, sender: bytes = b"") -> RpcHeader:
    """Return the RPC header in ``fields``.

    hashicorp/raft before 1.3.7 sends no ID, and may send its address only in the field named by ``sender``.
    """
    try:
        if addr := fields[b"Addr"]:
            return _cached_header(fields[b"ID"], addr, fields[b"ProtocolVersion"])
    except KeyError, TypeError:  # A field is missing, or is a container, which cannot be hashed.
        pass
    return _decode_header(fields, sender)


@lru_cache(maxsize=256, typed=True)
def _cached_header(id_: Any, addr: Any, version: Any) -> RpcHeader:
    """Validate a header once. The cache compares types, because True and 1.0 are not the valid version 1."""
    return _decode_header({b"ID": id_, b"Addr": addr, b"ProtocolVersion": version}, b"")


def _decode_header(fields: Fields, sender: bytes) -> RpcHeader:
    version = fields.get(b"ProtocolVersion") or 0
    if type(version) is not int or abs(version) > _MAX_INT:
        raise TransportError(f"ProtocolVersion must be an integer, got {version!r:.60}")
    addr = get_bytes(fields, b"Addr") or (get_bytes(fields, sender) if sender else b"")
    id_ = get_bytes(fields, b"ID") or addr
    # Limit the size, because headers are cached and a peer could fill the cache with large ones.
    if len(id_) + len(addr) > _MAX_HEADER_BYTES:
        raise TransportError(
            f"the sender's ID and address are too long: {len(id_) + len(addr)} bytes (limit: "
            f"{_MAX_HEADER_BYTES})"
        )
    try:
        return RpcHeader(id_.decode(), addr.decode(), version)
    except UnicodeDecodeError as error:
        raise TransportError(f"the sender's ID or address is not UTF-8: {error}") from error


_GO_EPOCH = 62_135_596_800
"""Seconds from Go's zero time, in year 1, to the Unix epoch."""
_TIME = struct.Struct(">BqIh")  # Go's timestamp: version, seconds, nanoseconds and zone offset.
_UTC = -1  # The zone offset that stands for UTC.
_GO_ZERO_TIME = _TIME.pack(1, 0, 0, _UTC)


@lru_cache(maxsize=256)
def encode_time(appended_at: int) -> bytes:
    """Encode nanoseconds since the Unix epoch as Go's 15-byte timestamp. 0 becomes Go's zero time."""
    if appended_at == 0:
        return _GO_ZERO_TIME
    seconds, nanos = divmod(appended_at, 1_000_000_000)
    try:
        return _TIME.pack(1, seconds + _GO_EPOCH, nanos, _UTC)
    except struct.error:  # Out of range for Go's timestamp.
        return _GO_ZERO_TIME


def decode_time(value: Any) -> int:
    if isinstance(value, bytes):
        return decode_time_bytes(value)
    if value is None:
        return 0
    if isinstance(value, msgpack.Timestamp):
        return _nanoseconds(value)
    raise TransportError(f"AppendedAt must be a timestamp, got {value!r:.60}")


@lru_cache(maxsize=256)
def decode_time_bytes(value: bytes) -> int:
    # Version 2 only adds seconds to the zone offset, which is ignored.
    if len(value) in (15, 16) and value[0] in (1, 2):
        _, seconds, nanos, _ = _TIME.unpack(value[:15])
        if seconds == 0 and nanos == 0:
            return 0
        nanoseconds: int = (seconds - _GO_EPOCH) * 1_000_000_000 + nanos
        return nanoseconds
    try:
        return _nanoseconds(msgpack.Timestamp.from_bytes(value))
    except ValueError as error:
        raise TransportError(f"AppendedAt must be a timestamp, got {value!r:.60}") from error


def _nanoseconds(stamp: Any) -> int:
    return int(stamp.seconds) * 1_000_000_000 + int(stamp.nanoseconds)


def lineage_field(request: RequestVoteRequest | RequestPreVoteRequest) -> dict[str, bytes]:
    return {"Lineage": request.lineage} if request.lineage else {}


def header_map(header: RpcHeader) -> dict[str, Any]:
    return {
        "Addr": header.addr or None,
        "ID": header.id or None,
        "ProtocolVersion": header.protocol_version,
    }
