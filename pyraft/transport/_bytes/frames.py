"""A *frame*: one request or response of a ``BytesTransport``, as a CRC-32 followed by a msgpack map.

A request has a random ``ID``, ``TimeoutMs``, and a list of encoded ``Messages``. For a snapshot, it also has a
random ``Transfer``, and either ``Abort`` or the number of a ``Chunk`` with its ``Data``, which is empty at the
end. A response has the request's ID in ``ReplyTo``, and either ``Messages`` or ``Closed``.

Unknown keys are ignored. If the application's channel carries less than ``MAX_FRAME_BYTES``, a request has that limit
in ``MaxBytes``, and ``parts.py`` splits the larger frames.
"""

from typing import Any
from zlib import crc32

from ...errors import TransportError
from .._tcp.reader import bytes_reader
from .._tcp.values import Fields, pack
from ..codec import check_bytes

MAX_FRAME_BYTES = 16 * 1024 * 1024


def encode_frame(messages: list[bytes], **fields: Any) -> bytes:
    """Encode a frame, raising ``TransportError`` if it is too large."""
    body = pack({"Messages": messages, **fields})
    data = crc32(body).to_bytes(4) + body
    check_bytes(data, MAX_FRAME_BYTES)
    return data


def decode_frame(data: bytes) -> tuple[list[bytes], Fields]:
    """Return the messages and all fields of a frame, raising ``TransportError`` if it is invalid."""
    check_bytes(data, MAX_FRAME_BYTES)
    body = data[4:]
    if data[:4] != crc32(body).to_bytes(4):
        raise TransportError(f"received data that is corrupt or not from pyraft: {bytes(data[:40])!r}")
    fields = bytes_reader(body).fields(())
    if not isinstance(fields.get(b"Messages"), list):
        raise TransportError("received a frame without a list of messages")
    return fields[b"Messages"], fields
