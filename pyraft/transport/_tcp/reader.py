"""An incremental msgpack reader that limits the size and complexity of each message.

AppendEntries has two fast paths. A small request is unpacked in one call. In a large request, the *batch decoder*
(``unpack_commands``) reads the entries. Whatever a fast path cannot handle is put back and read value by value.
"""

from collections.abc import Callable, Sequence
from typing import Any

import msgpack

from ...errors import TransportError
from ...log import Log
from ..base import PossibleProtocolMismatchError
from .entries import unpack_commands
from .values import APPEND_FIELDS, LOG_FIELDS, decode_time_bytes, pack
lazy from .values import Fields

MAX_MESSAGE_BYTES = 64 * 3 * 1024 * 1024 + 64 * 1024
"""Enough for 64 commands of 3 MiB plus overhead.

A Go leader limits a message by entry count and not by size, and would resend a rejected message forever.
"""

_MIN_ENTRY_BYTES = 64
"""The minimum size that an entry counts toward the message limit.

This limits the number of entries. A map-encoded entry, with its keys and timestamp, is larger anyway.
"""
_MAX_CONTAINER_LENGTH = 64
_MAX_BATCH_FAILURES = 4
"""The number of failures after which the batch decoder is skipped for the rest of a message.

Each attempt copies the buffered data.
"""
_UNCHECKED_CONTAINERS = 256  # This many lists and maps are accepted regardless of the message size.
_MIN_CONTAINER_BYTES = 16
"""The minimum average size of a list or map. A Go struct is larger, even when it is encoded as an array."""
_OTHER_CODES = bytes([code for code in range(256) if not (0x80 <= code <= 0x9F or 0xDC <= code <= 0xDF)])
"""The bytes that cannot start a list or a map."""
_FIRST_BUFFER_BYTES = 16 * 1024
_SMALL_REQUEST_BYTES = 2048
"""The most buffered data that is unpacked in one call. Beyond this size, the batch decoder is faster."""


class MalformedError(TransportError, PossibleProtocolMismatchError):
    """The data is not a valid message, and the rest of the connection's stream cannot be parsed."""


class MessageReader:
    """A reader of consecutive msgpack values from a byte stream.

    The reader consumes only the bytes of the values requested, so unframed data can follow a message. For any
    input, it holds at most ``max_message_bytes`` of one message, plus the objects decoded from them.
    """

    def __init__(self, fill: Callable[[bool], bytes], max_message_bytes: int = MAX_MESSAGE_BYTES) -> None:
        """Create a reader without reading any data.

        Args:
            fill: Returns the next bytes, or ``b""`` at the end of the stream. Its argument is True in the
                middle of a message. Its exceptions propagate to the caller.
        """
        self._fill = fill
        self._max_message_bytes = max_message_bytes
        # An entry takes at least one byte, so a request of this size cannot exceed the limit on entries.
        self._small_bytes = min(_SMALL_REQUEST_BYTES, max_message_bytes // _MIN_ENTRY_BYTES)
        self._fed = 0  # The bytes given to the unpacker so far.
        self._start = 0  # The unpacker's position at the start of the current message.
        self._containers = 0
        self._unpacker = msgpack.Unpacker(
            raw=True,
            read_size=_FIRST_BUFFER_BYTES,
            max_buffer_size=max_message_bytes + 4 * 1024 * 1024,
            max_str_len=max_message_bytes,
            max_bin_len=max_message_bytes,
            max_array_len=_MAX_CONTAINER_LENGTH,
            max_map_len=_MAX_CONTAINER_LENGTH,
            max_ext_len=_MAX_CONTAINER_LENGTH,
            object_hook=self._count_container,
            list_hook=self._count_container,
        )

    def start_message(self) -> bool:
        """Block until the next message starts and return True, or return False at the end of the stream."""
        self._start = self._unpacker.tell()
        self._containers = 0
        if self._fed > self._start:
            return True
        data = self._fill(False)
        self._feed_bytes(data)
        return bool(data)

    @property
    def message_bytes(self) -> int:
        """The number of bytes of the current message that have been read so far."""
        return int(self._unpacker.tell()) - self._start

    @property
    def has_more(self) -> bool:
        return self._fed > int(self._unpacker.tell())

    def value(self) -> Any:
        """Read the next value, of any type.

        Raises:
            MalformedError: The data is not valid msgpack, exceeds the limits or is truncated.
        """
        while True:
            try:
                return self._unpacker.unpack()
            except msgpack.OutOfData:
                self._feed()
            except (ValueError, TypeError, msgpack.UnpackException) as error:
                raise MalformedError(f"invalid msgpack: {error or type(error).__name__}") from error

    def header(self) -> tuple[bool, int | None]:
        """Read a map or array header and return ``(is_map, length)``. The length is None for nil."""
        code = self._read_exactly(1)[0]
        if code == 0xC0:
            return False, None
        if 0x80 <= code <= 0x8F:
            return True, code & 0x0F
        if 0x90 <= code <= 0x9F:
            return False, code & 0x0F
        if code in (0xDC, 0xDE):
            return code == 0xDE, int.from_bytes(self._read_exactly(2), "big")
        if code in (0xDD, 0xDF):
            return code == 0xDF, int.from_bytes(self._read_exactly(4), "big")
        raise MalformedError(f"expected a map or an array, got type byte 0x{code:02x}")

    def raw(self, max_bytes: int) -> bytes:
        """Return up to ``max_bytes`` of buffered data without blocking, or ``b""`` if the buffer is empty."""
        try:
            data = self._unpacker.read_bytes(max_bytes)
        except msgpack.OutOfData:  # The pure-Python unpacker raises instead of returning fewer bytes.
            data = self._unpacker.read_bytes(min(self._fed - int(self._unpacker.tell()), max_bytes))
        return bytes(data)

    def _count_container(self, container: Any) -> Any:
        """Count a decoded list or map, and reject a message that has too many for its size.

        An empty container takes 1 byte on the wire but 60 in memory.
        """
        self._containers += 1
        if (self._containers - _UNCHECKED_CONTAINERS) * _MIN_CONTAINER_BYTES > self._fed - self._start:
            raise MalformedError(
                f"too many lists and maps: {self._containers} in {self._fed - self._start} bytes"
            )
        return container

    def _read_exactly(self, count: int) -> bytes:
        data = self.raw(count)
        while len(data) < count:
            self._feed()
            data += self.raw(count - len(data))
        return data

    def _feed(self) -> None:
        if self._fed - self._start > self._max_message_bytes:
            raise MalformedError(f"message exceeds the limit of {self._max_message_bytes} bytes")
        data = self._fill(True)
        if not data:
            raise MalformedError(f"message truncated after {self._fed - self._start} bytes")
        self._feed_bytes(data)

    def _feed_bytes(self, data: bytes) -> None:
        self._unpacker.feed(data)
        self._fed += len(data)

    def fields(self, names: Sequence[bytes]) -> Fields:
        """Read a struct, encoded either as a map or as an array with the fields in the order of ``names``."""
        value = self.value()
        if isinstance(value, dict):
            return value
        if isinstance(value, list):
            return dict(zip(names, value, strict=False))
        raise MalformedError(f"expected a struct, got {value!r:.60}")

    def append_entries(self) -> Fields:
        """Read an AppendEntries struct."""
        size = self._fed - int(self._unpacker.tell())
        fields = self._small_append_entries(size) if 0 < size <= self._small_bytes else None
        return self._any_append_entries() if fields is None else fields

    def _small_append_entries(self, size: int) -> Fields | None:
        """Unpack an ordinary request from the ``size`` buffered bytes in one call.

        Returns:
            None, without consuming anything, if the request is incomplete, invalid or encoded in an unusual
            way. ``_any_append_entries`` then reads it or reports the error.
        """
        block, containers, rest = self.raw(size), self._containers, b""
        # Counting is slow, so skip it if few bytes could start a list or a map.
        needs_count = len(block.translate(None, _OTHER_CODES)) > _UNCHECKED_CONTAINERS
        hook = self._count_container if needs_count else None
        try:
            value = msgpack.unpackb(
                block,
                raw=True,
                max_array_len=_MAX_CONTAINER_LENGTH,
                max_map_len=_MAX_CONTAINER_LENGTH,
                max_ext_len=_MAX_CONTAINER_LENGTH,
                object_hook=hook,
                list_hook=hook,
            )
        except msgpack.ExtraData as more:  # The next request has arrived too.
            value, rest = more.unpacked, bytes(more.extra)
        except ValueError, TypeError, msgpack.UnpackException, MalformedError:
            value = None
        # The first byte of a short map holds its length, which differs from the dict's if a key is repeated.
        if type(value) is dict and block[0] == 0x80 + len(value) and _is_entry_list(value.get(b"Entries")):
            self._unread(rest)
            return value
        self._containers = containers
        self._unread(block)
        return None

    def _any_append_entries(self) -> Fields:
        """Read an AppendEntries struct of any size and encoding.

        Entries are read one at a time, so that no memory is allocated for entries that are announced but
        never sent.
        """
        is_map, count = self.header()
        if count is None or count > _MAX_CONTAINER_LENGTH:
            raise MalformedError(
                f"invalid number of struct fields in an AppendEntries request: {count} (limit: "
                f"{_MAX_CONTAINER_LENGTH})"
            )
        fields: Fields = {}
        for position in range(count):
            name = self.value() if is_map else APPEND_FIELDS[min(position, len(APPEND_FIELDS) - 1)]
            value = self._entries() if name == b"Entries" else self.value()
            if isinstance(name, bytes):
                fields[name] = value
        return fields

    def _entries(self) -> list[Fields | Log]:
        is_map, count = self.header()
        if is_map:
            raise MalformedError("expected an array of entries, got a map")
        entries: list[Fields | Log] = []
        count, attempts_left = count or 0, _MAX_BATCH_FAILURES
        while len(entries) < count:
            if len(entries) * _MIN_ENTRY_BYTES > self._max_message_bytes:
                raise MalformedError(f"too many entries in one message: {count}")
            fields = self.fields(LOG_FIELDS)
            entries.append(fields)
            if attempts_left and len(entries) < count:
                commands = self._commands_after(fields, count - len(entries))
                entries += commands
                attempts_left -= not commands
        return entries

    def _commands_after(self, fields: Fields, max_entries: int) -> list[Log]:
        """Batch-decode the buffered commands that follow the entry ``fields`` and have the same term."""
        term = fields.get(b"Term")
        if type(term) is not int or term < 0:
            return []
        block = self.raw(self._fed - int(self._unpacker.tell()))
        logs, used = unpack_commands(block, max_entries, term, decode_time_bytes, pack)
        self._unread(block[used:])
        return logs

    def _unread(self, data: bytes) -> None:
        """Return ``data`` to the buffer, which must be empty."""
        if data:
            self._feed_bytes(data)
            self._start += len(data)  # Otherwise these bytes would count twice toward the message's size.


def _is_entry_list(value: Any) -> bool:
    """Return whether ``value`` is nil or an array of map-encoded entries."""
    return value is None or (type(value) is list and {dict}.issuperset(map(type, value)))


def bytes_reader(data: bytes) -> MessageReader:
    """Return a reader for a complete message in memory."""
    pieces = [data]
    reader = MessageReader(lambda _: pieces.pop() if pieces else b"")
    reader.start_message()
    return reader
