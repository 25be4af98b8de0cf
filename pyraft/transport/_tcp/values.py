"""The single values of Go's msgpack, times among them, and how a field of a message is read and judged."""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Any

import msgpack

from ...errors import TransportError
from ...messages import RequestPreVoteRequest, RequestVoteRequest, RpcHeader

_LONGEST_NAMES = 4096
"""Bytes of a server's id and address together."""
_LARGEST_INT = 2**63 - 1
_LARGEST_UINT = 2**64 - 1

Fields = dict[bytes, Any]


_packers: list[Any] = []
_KEPT_PACKER_BYTES = 1024 * 1024


def pack(value: Any) -> bytes:
    # A packer is dear to make, and must not be used by two threads at once.
    try:
        packer = _packers.pop()
    except IndexError:
        packer = msgpack.Packer(use_bin_type=False)
    packed: bytes = packer.pack(value)
    if len(packed) <= _KEPT_PACKER_BYTES:  # its buffer never shrinks
        _packers.append(packer)
    return packed


def pack_int(value: int) -> bytes:
    """A number of one of Go's signed types; those above 127 are written otherwise than unsigned ones."""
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
    b"",
)
LOG_FIELDS = (b"Index", b"Term", b"Type", b"Data", b"Extensions", b"AppendedAt")


def number_in(fields: Fields, name: bytes) -> int:
    value = fields.get(name)
    if value is None:
        return 0
    if type(value) is not int or not 0 <= value <= _LARGEST_UINT:
        raise TransportError(f"{name.decode()} is {value!r:.60}, and should be a number")
    return value


def truth_in(fields: Fields, name: bytes) -> bool:
    value = fields.get(name, False)
    if value is not None and not isinstance(value, bool):
        raise TransportError(f"{name.decode()} is {value!r:.60}, and should be true or false")
    return bool(value)


def bytes_in(fields: Fields, name: bytes) -> bytes:
    value = fields.get(name)
    if value is None:
        return b""
    if not isinstance(value, bytes):
        raise TransportError(f"{name.decode()} is {value!r:.60}, and should be bytes")
    return value


def header_in(fields: Fields, sender: bytes = b"") -> RpcHeader:
    """Who sent it; older servers name only an address, some only in the field ``sender``."""
    version = fields.get(b"ProtocolVersion") or 0
    if type(version) is not int or abs(version) > _LARGEST_INT:
        raise TransportError(f"ProtocolVersion is {version!r:.60}, and should be a number")
    addr = bytes_in(fields, b"Addr") or (bytes_in(fields, sender) if sender else b"")
    return header_of(bytes_in(fields, b"ID") or addr, addr, version)


@lru_cache(maxsize=256)
def header_of(id_: bytes, addr: bytes, protocol_version: int) -> RpcHeader:
    if len(id_) + len(addr) > _LONGEST_NAMES:  # they are kept, and a peer could send others each time
        raise TransportError(f"the sender's id and address have {len(id_) + len(addr)} bytes")
    try:
        return RpcHeader(id_.decode(), addr.decode(), protocol_version)
    except UnicodeDecodeError as error:
        raise TransportError(f"the sender's id or address is not UTF-8: {error}") from error


_GO_EPOCH = 62_135_596_800
"""Seconds from the year 1, where Go's time begins, to 1970."""
_TIME = struct.Struct(">BqIh")
_UTC = -1
_GO_ZERO_TIME = _TIME.pack(1, 0, 0, _UTC)


@lru_cache(maxsize=256)
def encode_time(appended_at: int) -> bytes:
    """Go's 15 bytes for an instant in nanoseconds since 1970; 0 is Go's time of which nothing is known."""
    if appended_at == 0:
        return _GO_ZERO_TIME
    seconds, nanos = divmod(appended_at, 1_000_000_000)
    try:
        return _TIME.pack(1, seconds + _GO_EPOCH, nanos, _UTC)
    except struct.error:  # in no time that Go could tell
        return _GO_ZERO_TIME


def decode_time(value: Any) -> int:
    if isinstance(value, bytes):
        return decode_time_bytes(value)
    if value is None:
        return 0
    if isinstance(value, msgpack.Timestamp):
        return _nanoseconds(value)
    raise TransportError(f"AppendedAt is {value!r:.60}, and should be a time")


@lru_cache(maxsize=256)
def decode_time_bytes(value: bytes) -> int:
    if len(value) in (15, 16) and value[0] in (1, 2):  # 2: the zone in seconds, which tells nothing new
        _, seconds, nanos, _ = _TIME.unpack(value[:15])
        if seconds == 0 and nanos == 0:
            return 0
        nanoseconds: int = (seconds - _GO_EPOCH) * 1_000_000_000 + nanos
        return nanoseconds
    try:
        return _nanoseconds(msgpack.Timestamp.from_bytes(value))
    except ValueError as error:
        raise TransportError(f"AppendedAt is {value!r:.60}, and should be a time") from error


def _nanoseconds(stamp: Any) -> int:
    return int(stamp.seconds) * 1_000_000_000 + int(stamp.nanoseconds)


def lineage_in(request: RequestVoteRequest | RequestPreVoteRequest) -> dict[str, bytes]:
    """A key that only pyraft has."""
    return {"Lineage": request.lineage} if request.lineage else {}


def header_map(header: RpcHeader) -> dict[str, Any]:
    return {
        "Addr": header.addr or None,
        "ID": header.id or None,
        "ProtocolVersion": header.protocol_version,
    }
