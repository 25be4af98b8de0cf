"""The encoding of single messages for custom transports.

A message is a type byte followed by the msgpack map that ``TcpTransport`` sends. A response has the type of
its request plus ``_RESPONSE``, and an error has the type ``_ERROR``.
"""

from io import BytesIO

from ..errors import RaftError, TransportError, UnsupportedProtocolError
from ..messages import AnyRequest, AnyResponse
from ._tcp.codec import APPEND_ENTRIES, BY_NUMBER, encode_request
from ._tcp.reader import MAX_MESSAGE_BYTES, MessageReader
from ._tcp.values import get_bool, get_bytes, pack

_RESPONSE = 0x80
_ERROR = 0xFF
_BY_RESPONSE = {f"{call.name}Response": call for call in BY_NUMBER.values()}
_READ_BYTES = 256 * 1024  # The reader copies its buffer for each run of entries, so keep the buffer small.


class _UnknownTypeError(TransportError):
    """A message has a type that this release does not know."""


def encode_message(message: AnyRequest | AnyResponse | RaftError) -> bytes:
    """Encode a request, a response, or the error with which a handler responded, for ``decode_message``.

    Raises:
        TransportError: ``message`` is none of these, or is a request of more than 192 MiB.
    """
    if isinstance(message, AnyRequest):
        return encode_request(message)
    if isinstance(message, RaftError):
        text = (str(message) or type(message).__name__).encode(errors="replace")
        return bytes((_ERROR,)) + pack({"Error": text, "Unsupported": isinstance(message, _UnknownTypeError)})
    call = _BY_RESPONSE.get(type(message).__name__)
    if call is None:
        raise TransportError(f"expected a request, a response or a RaftError, got {message!r:.60}")
    return bytes((_RESPONSE + call.number,)) + call.encode_response(message)


def decode_message(data: bytes) -> AnyRequest | AnyResponse:
    """Decode the result of ``encode_message``, ignoring any fields that a later release has added.

    Raises:
        TransportError: ``data`` is malformed, exceeds 192 MiB, or encodes an error, whose text this one has.
        UnsupportedProtocolError: ``data`` encodes the error that this function raised on a peer that does not
            know the type of the request.
    """
    check_bytes(data, MAX_MESSAGE_BYTES)
    stream = BytesIO(data)
    kind = stream.read(1)[0]
    call = BY_NUMBER.get(kind % _RESPONSE)
    if call is None and kind != _ERROR:
        raise _UnknownTypeError(f"unknown message type {kind}: the data is corrupt or from a newer release")
    reader = MessageReader(lambda _: stream.read(_READ_BYTES))
    reader.start_message()
    fields = reader.append_entries() if kind == APPEND_ENTRIES.number else reader.value()
    if not isinstance(fields, dict) or reader.start_message():
        raise TransportError("malformed message: expected exactly one map after the type byte")
    if call is None:
        error = UnsupportedProtocolError if get_bool(fields, b"Unsupported") else TransportError
        raise error(get_bytes(fields, b"Error").decode(errors="replace"))
    decode = call.decode_request if kind < _RESPONSE else call.decode_response
    message: AnyRequest | AnyResponse = decode(fields)
    return message


def check_bytes(data: object, limit: int) -> None:
    """Raise ``TransportError`` unless ``data`` consists of 1 to ``limit`` bytes."""
    if not isinstance(data, bytes | bytearray | memoryview):
        raise TransportError(f"a message must be bytes, got {type(data).__name__}")
    if not 0 < len(data) <= limit:
        raise TransportError(f"a message must have between 1 and {limit} bytes, got {len(data)}")
