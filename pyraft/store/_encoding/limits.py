"""Limits on the msgpack that clients send, checked on the encoded bytes before anything is decoded.

The limits apply when a request is admitted, never when an entry is applied. An entry that is in the log must have
the same effect on every member and in every replay, even if it predates a limit.
"""

from ...errors import CommandTooLargeError, ConfigError
from .nesting import EXTENSION, SCALAR, SCALAR_SIZES, read_header

MAX_DEPTH = 100
"""The maximum nesting of lists and dicts in one argument.

Recursive code such as ``deepcopy`` and ``json`` can handle this many levels.
"""
MAX_VALUES = 1_000_000
"""The maximum number of values in one command or request. Each dict key counts as a value."""
MAX_CONTAINERS = 100_000
"""The maximum number of lists and dicts in one command or request.

An empty one takes one byte to send, but about 60 bytes of memory once it is decoded.
"""

_ENVELOPE_DEPTH = 2  # [version, name, [argument, ...]]
_SHORT_STRINGS = frozenset({0xC4, 0xD9})  # bin 8, str 8
_TIMESTAMP = 0xFF  # Extension type -1. It is allowed because it is standard and snapshots preserve it.


def check_limits(data: bytes, what: str = "the command") -> None:
    """Reject msgpack that is beyond the limits. Malformed data is left for the decoder to report.

    Args:
        what: The name for ``data`` in the error message.

    Raises:
        ConfigError: The data is nested too deeply, or contains an extension type other than a timestamp.
        CommandTooLargeError: The data contains too many values.
    """
    offset, end, values, containers = 0, len(data), 1, 0
    # The number of unread values in the innermost container. ``outer`` holds that number for each parent.
    remaining = 1
    outer: list[int] = []
    while offset < end:
        remaining -= 1
        first = data[offset]
        if size := SCALAR_SIZES[first]:
            offset += size
        elif first in _SHORT_STRINGS and offset + 1 < end:  # Common enough to save the call below.
            offset += 2 + data[offset + 1]
        else:
            kind, length, offset = read_header(data, offset)
            if kind == SCALAR:
                offset += length
            elif kind == EXTENSION:
                if offset <= end and data[offset - 1] != _TIMESTAMP:
                    raise _extension_error(what, int.from_bytes(data[offset - 1 : offset], signed=True))
                offset += length
            else:
                # Count the declared length: the decoder allocates that much before it reads the items.
                values += length
                containers += 1
                outer.append(remaining)
                remaining = length
                if values > MAX_VALUES:
                    raise _size_error(what, f"{MAX_VALUES:,} values")
                if containers > MAX_CONTAINERS:
                    raise _size_error(what, f"{MAX_CONTAINERS:,} lists and dicts")
                if len(outer) > MAX_DEPTH + _ENVELOPE_DEPTH:
                    raise _depth_error(what)
        while not remaining:
            if not outer:
                return
            remaining = outer.pop()


def _extension_error(subject: str, code: int) -> ConfigError:
    return ConfigError(
        f"{subject} contains msgpack extension type {code}, which is not a supported type. Convert the value "
        "to None, bool, int, float, str, bytes, list or dict"
    )


def _size_error(subject: str, limit: str) -> CommandTooLargeError:
    return CommandTooLargeError(
        f"{subject} contains more than {limit}, and decoding it would stall the server. Split it up, or "
        "send the bulk as one bytes value"
    )


def _depth_error(subject: str) -> ConfigError:
    return ConfigError(
        f"{subject} contains a value that is nested more than {MAX_DEPTH} levels deep, which could "
        "exceed the recursion limit on a server. Flatten the value, or send it as bytes"
    )
