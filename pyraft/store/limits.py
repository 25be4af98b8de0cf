"""Limits on the msgpack that clients send, checked on the encoded bytes before anything is decoded.

The limits apply when a request is admitted, never when an entry is applied. An entry that is in the log must have
the same effect on every member, including members of a version that has no limits.
"""

from __future__ import annotations

from ..errors import CommandTooLargeError, ConfigError
from .nesting import EXTENSION, SCALAR, SCALAR_SIZES, read_header

MAX_DEPTH = 100
"""Levels of lists and dicts in one argument. Recursive code such as ``deepcopy`` and ``json`` handles this many."""
MAX_VALUES = 1_000_000
"""Values in one command or request. Each dict key counts as a value."""
MAX_CONTAINERS = 100_000
"""Lists and dicts in one command or request. Each takes one byte to send, and about 60 bytes once decoded."""

_ENVELOPE_DEPTH = 2  # [version, name, [argument, ...]]
_SHORT_STRINGS = frozenset({0xC4, 0xD9})  # bin 8, str 8
_TIMESTAMP = 0xFF  # Type -1 is defined by the msgpack specification, and snapshots preserve it.


def check_limits(data: bytes, what: str = "the command") -> None:
    """Reject msgpack that is beyond the limits. Malformed data is left for the decoder to report.

    Args:
        what: The name for ``data`` in the error message.

    Raises:
        ConfigError: The data is nested too deeply, or contains an extension type.
        CommandTooLargeError: The data contains too many values.
    """
    at, end, values, containers = 0, len(data), 1, 0
    left = 1  # Values that remain in the innermost container; ``outer`` has the same for its parents.
    outer: list[int] = []
    while at < end:
        left -= 1
        first = data[at]
        if size := SCALAR_SIZES[first]:
            at += size
        elif first in _SHORT_STRINGS and at + 1 < end:  # Common enough to save the call below.
            at += 2 + data[at + 1]
        else:
            kind, length, at = read_header(data, at)
            if kind == SCALAR:
                at += length
            elif kind == EXTENSION:
                if at <= end and data[at - 1] != _TIMESTAMP:
                    raise _extension_error(what, int.from_bytes(data[at - 1 : at], signed=True))
                at += length
            else:
                # Count the declared length: the decoder allocates that much before it reads the items.
                values += length
                containers += 1
                outer.append(left)
                left = length
                if values > MAX_VALUES:
                    raise _size_error(what, f"{MAX_VALUES:,} values")
                if containers > MAX_CONTAINERS:
                    raise _size_error(what, f"{MAX_CONTAINERS:,} lists and dicts")
                if len(outer) > MAX_DEPTH + _ENVELOPE_DEPTH:
                    raise _depth_error(what)
        while not left:
            if not outer:
                return
            left = outer.pop()


def _extension_error(what: str, code: int) -> ConfigError:
    return ConfigError(
        f"{what} contains msgpack extension type {code}, which is not a supported type. Convert the value to None, "
        f"bool, int, float, str, bytes, list or dict"
    )


def _size_error(what: str, limit: str) -> CommandTooLargeError:
    return CommandTooLargeError(
        f"{what} contains more than {limit}, and decoding it would stall the server. Split it up, or send the bulk "
        f"as one bytes value"
    )


def _depth_error(what: str) -> ConfigError:
    return ConfigError(
        f"{what} contains a value that is nested more than {MAX_DEPTH} levels deep, which not every member may be "
        f"able to process. Flatten the value, or send it as bytes"
    )
