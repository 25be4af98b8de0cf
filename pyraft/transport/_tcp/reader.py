"""One msgpack message after the other from a stream of bytes, none larger or deeper than it may be."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import msgpack

from ...errors import TransportError
from ...log import Log
from ..base import PossibleProtocolMismatchError
from .entries import unpack_commands
from .values import APPEND_FIELDS, LOG_FIELDS, decode_time_bytes, pack

if TYPE_CHECKING:
    from .values import Fields

MAX_MESSAGE_BYTES = 64 * 3 * 1024 * 1024 + 64 * 1024
"""64 commands of 3 MiB, and what is around them: a Go leader counts entries, and not their bytes.

One that was refused would be sent again and again.
"""

_LEAST_ENTRY_BYTES = 64
"""An entry takes that much of a message's size at least: its keys alone are longer, if they are there."""
_LONGEST_CONTAINER = 64
_FRUITLESS_TRIES = 4
"""So often in a message neighbours may turn out to be unlike each other: each time what has come is copied."""
_FREE_CONTAINERS = 256
_LEAST_CONTAINER_BYTES = 16
"""On average; a struct of Go's takes more, as an array too."""
_FIRST_BUFFER_BYTES = 16 * 1024


class MalformedError(TransportError, PossibleProtocolMismatchError):
    """Bytes that are no message; nothing that comes after them on the connection can be understood."""


class MessageReader:
    """Takes one msgpack value after the other off a stream, and never a byte more than asked for.

    Whatever comes in, it holds at most ``max_message_bytes`` of one message, and what is made of them.
    """

    def __init__(self, fill: Callable[[bool], bytes], max_message_bytes: int = MAX_MESSAGE_BYTES) -> None:
        """Read nothing yet.

        Args:
            fill: returns the next bytes, b"" at the end of the stream; gets True in the middle
                of a message.  What it raises passes through.
        """
        self._fill = fill
        self._max_message_bytes = max_message_bytes
        self._fed = 0
        self._start = 0
        self._containers = 0
        self._unpacker = msgpack.Unpacker(
            raw=True,
            read_size=_FIRST_BUFFER_BYTES,
            max_buffer_size=max_message_bytes + 4 * 1024 * 1024,
            max_str_len=max_message_bytes,
            max_bin_len=max_message_bytes,
            max_array_len=_LONGEST_CONTAINER,
            max_map_len=_LONGEST_CONTAINER,
            max_ext_len=_LONGEST_CONTAINER,
            object_hook=self._counted,
            list_hook=self._counted,
        )

    def begin(self) -> bool:
        """A new message begins here; False: the stream ended here.  Blocks until one of them is true."""
        self._start = self._unpacker.tell()
        self._containers = 0
        if self._fed > self._start:
            return True
        data = self._fill(False)
        self._feed_bytes(data)
        return bool(data)

    @property
    def message_bytes(self) -> int:
        """How many bytes the message has had so far."""
        return int(self._unpacker.tell()) - self._start

    @property
    def has_more(self) -> bool:
        """Whether something has come that is not read yet."""
        return self._fed > int(self._unpacker.tell())

    def value(self) -> Any:
        """The next value, whatever it is.

        Raises:
            MalformedError: the bytes are no msgpack, too many, or end too early.
        """
        while True:
            try:
                return self._unpacker.unpack()
            except msgpack.OutOfData:
                self._feed()
            except (ValueError, TypeError, msgpack.UnpackException) as error:
                raise MalformedError(f"no msgpack: {error or type(error).__name__}") from error

    def header(self) -> tuple[bool, int | None]:
        """Whether a map (or else an array) comes next, and its length, None for nil."""
        code = self._exactly(1)[0]
        if code == 0xC0:
            return False, None
        if 0x80 <= code <= 0x8F:
            return True, code & 0x0F
        if 0x90 <= code <= 0x9F:
            return False, code & 0x0F
        if code in (0xDC, 0xDE):
            return code == 0xDE, int.from_bytes(self._exactly(2), "big")
        if code in (0xDD, 0xDF):
            return code == 0xDF, int.from_bytes(self._exactly(4), "big")
        raise MalformedError(f"0x{code:02x} where a map or an array should begin")

    def raw(self, max_bytes: int) -> bytes:
        """What is there already of the bytes that follow, at most ``max_bytes``; none if none are there."""
        try:
            data = self._unpacker.read_bytes(max_bytes)
        except msgpack.OutOfData:  # the one in Python gives all that was asked for, or this
            data = self._unpacker.read_bytes(min(self._fed - int(self._unpacker.tell()), max_bytes))
        return bytes(data)  # a bytearray from that one before 1.2.4

    def _counted(self, container: Any) -> Any:
        """Refuse a message of nothing but empty lists and maps: one byte each there, and sixty here."""
        self._containers += 1
        if (self._containers - _FREE_CONTAINERS) * _LEAST_CONTAINER_BYTES > self._fed - self._start:
            raise MalformedError(f"{self._containers} lists and maps in {self._fed - self._start} bytes")
        return container

    def _exactly(self, count: int) -> bytes:
        data = self.raw(count)
        while len(data) < count:
            self._feed()
            data += self.raw(count - len(data))
        return data

    def _feed(self) -> None:
        if self._fed - self._start > self._max_message_bytes:
            raise MalformedError(f"a message of more than {self._max_message_bytes} bytes")
        data = self._fill(True)
        if not data:
            raise MalformedError(f"it ends after {self._fed - self._start} bytes of a message")
        self._feed_bytes(data)

    def _feed_bytes(self, data: bytes) -> None:
        self._unpacker.feed(data)
        self._fed += len(data)

    def fields(self, names: Sequence[bytes]) -> Fields:
        """The next struct: a map, or an array of ``names`` in that order."""
        value = self.value()
        if isinstance(value, dict):
            return value
        if isinstance(value, list):
            return dict(zip(names, value, strict=False))
        raise MalformedError(f"{value!r:.60} where a struct should be")

    def append_entries(self) -> Fields:
        """The next AppendEntries; its entries are taken one by one, so that nothing is made for those to come."""
        is_map, count = self.header()
        if count is None or count > _LONGEST_CONTAINER:
            raise MalformedError(f"a struct of {count} fields")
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
            raise MalformedError("a map where entries should be")
        entries: list[Fields | Log] = []
        count, tries = count or 0, _FRUITLESS_TRIES
        while len(entries) < count:
            if len(entries) * _LEAST_ENTRY_BYTES > self._max_message_bytes:
                raise MalformedError(f"{count} entries in one message")
            fields = self.fields(LOG_FIELDS)
            entries.append(fields)
            if tries and len(entries) < count:
                commands = self._commands_after(fields, count - len(entries))
                entries += commands
                tries -= not commands
        return entries

    def _commands_after(self, fields: Fields, at_most: int) -> list[Log]:
        """The commands that have come already, and look as neighbours of an entry with ``fields`` do."""
        term = fields.get(b"Term")
        if type(term) is not int or term < 0:
            return []
        block = self.raw(self._fed - int(self._unpacker.tell()))
        logs, used = unpack_commands(block, at_most, term, decode_time_bytes, pack)
        rest = block[used:]
        if rest:  # put back, as if the message had begun so much later
            self._feed_bytes(rest)
            self._start += len(rest)
        return logs


def reader_of(data: bytes) -> MessageReader:
    """A reader of bytes that are all there."""
    pieces = [data]
    reader = MessageReader(lambda _: pieces.pop() if pieces else b"")
    reader.begin()
    return reader
