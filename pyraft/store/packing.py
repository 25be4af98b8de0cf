"""msgpack as the log, snapshots and the wire have it: the same bytes and the same refusals on every server."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

import msgpack

from ..errors import ConfigError
from .limits import check_limits
from .nesting import Container, container_of, pack_nested, unpack_nested

_FORMAT_DEPTH = 1024
"""The deepest nesting of an entry or a result. It must not change: existing logs were applied with this limit,
which is that of msgpack's C extension."""

_IS_PURE_PYTHON = msgpack.Unpacker.__module__ == "msgpack.fallback"


def pack(value: Any) -> bytes:
    """The bytes of ``value``.

    Raises:
        ConfigError: it has something that msgpack does not know, or is nested too deeply.
    """
    try:
        try:
            packed: bytes = msgpack.packb(value)
        except (ValueError, RecursionError):  # Possibly too deep for this build of msgpack.
            packed = pack_nested(value, partial(_encode, msgpack.Packer()), _FORMAT_DEPTH)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise ConfigError(
            f"it cannot be packed ({error}): use None, bool, int of 64 bits, float, str, bytes, list and dict"
        ) from error
    return packed


def unpack(data: bytes) -> Any:
    """The value that ``data`` holds, and nothing else.

    Raises:
        ConfigError: it is not one value of msgpack.
    """
    try:
        # Pure-Python msgpack has no depth limit other than the interpreter's recursion limit.
        if not (_IS_PURE_PYTHON and min(len(data), sys.getrecursionlimit()) > _FORMAT_DEPTH):
            try:
                return msgpack.unpackb(data, strict_map_key=False)
            except (msgpack.StackError, RecursionError):
                pass
        return unpack_nested(data, _FORMAT_DEPTH)
    except (ValueError, TypeError, OverflowError, RecursionError) as error:
        raise ConfigError(f"these {len(data)} bytes are not one value of msgpack: {error}") from error


def unpack_request(body: bytes) -> Any:
    """Decode the body of a client's request, after checking that it is within the limits.

    Raises:
        ConfigError, CommandTooLargeError: The body is malformed or beyond the limits.
    """
    check_limits(body, "the request")
    return unpack(body)


def _encode(packer: msgpack.Packer, value: Any) -> bytes | Container:
    if isinstance(value, list | tuple | dict) and not isinstance(value, msgpack.ExtType):
        return container_of(value, packer)
    packed: bytes = packer.pack(value)
    return packed
