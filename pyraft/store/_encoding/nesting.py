"""Encode and decode deeply nested msgpack without recursion.

The nesting that the msgpack library supports depends on its version (511 or 1024 levels), on its build and,
in pure Python, on the caller's stack. Members must not disagree about an entry for such reasons, so they fall
back to these slower functions when the library reaches its limit. The format is the same.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from math import inf
from typing import Any, NamedTuple

import msgpack

SCALAR, ARRAY, MAP, EXTENSION = range(4)

SCALAR_SIZES = (
    *[1] * 0x80,  # positive fixint
    *[0] * 0x20,  # fixmap, fixarray
    *range(1, 33),  # fixstr
    *(1, 1, 1, 1),  # nil, (invalid), false, true
    *[0] * 6,  # bin, ext
    *(5, 9, 2, 3, 5, 9, 2, 3, 5, 9),  # float, uint, int
    *[0] * 12,  # fixext, str, array, map
    *[1] * 0x20,  # negative fixint
)
"""The encoded size of a scalar, indexed by its first byte. It is 0 for other values, and if a length follows."""

_LENGTH_FIELDS = {
    **{first: (SCALAR, 1 << (first - 0xC4)) for first in (0xC4, 0xC5, 0xC6)},
    **{first: (EXTENSION, 1 << (first - 0xC7)) for first in (0xC7, 0xC8, 0xC9)},
    **{first: (SCALAR, 1 << (first - 0xD9)) for first in (0xD9, 0xDA, 0xDB)},
    **{first: (ARRAY, 2 << (first - 0xDC)) for first in (0xDC, 0xDD)},
    **{first: (MAP, 2 << (first - 0xDE)) for first in (0xDE, 0xDF)},
}
"""The kind of value and the width of its length field, keyed by the value's first byte."""


def read_header(data: bytes, at: int) -> tuple[int, int, int]:
    """Return the kind of the value at offset ``at``, its length, and the offset of its content.

    The length of an array or map is its number of values, keys included. Any other length is in bytes. The type
    code of an extension is the last byte before its content.
    """
    first = data[at]
    if 0x80 <= first < 0x90:  # fixmap
        return MAP, 2 * (first - 0x80), at + 1
    if 0x90 <= first < 0xA0:  # fixarray
        return ARRAY, first - 0x90, at + 1
    if 0xD4 <= first <= 0xD8:  # fixext
        return EXTENSION, 1 << (first - 0xD4), at + 2
    if size := SCALAR_SIZES[first]:
        return SCALAR, size - 1, at + 1
    kind, width = _LENGTH_FIELDS[first]
    content = at + 1 + width
    length = int.from_bytes(data[at + 1 : content])
    return kind, 2 * length if kind == MAP else length, content + (kind == EXTENSION)


class Container(NamedTuple):
    """A description of how to encode a value that contains other values."""

    header: bytes
    items: Iterable[Any]
    wrap: Callable[[list[bytes]], bytes] | None = None
    """A function that turns the encoded pieces into the final encoding. By default, they are concatenated."""


def describe_container(value: Any, packer: msgpack.Packer) -> Container:
    """Describe a dict as a msgpack map, and any other collection as an array."""
    if isinstance(value, dict):
        return Container(packer.pack_map_header(len(value)), chain.from_iterable(value.items()))
    return Container(packer.pack_array_header(len(value)), value)


def pack_nested(value: Any, encode: Callable[[Any], bytes | Container], max_depth: float = inf) -> bytes:
    """Encode ``value``, calling ``encode`` for it and for each value inside it.

    Raises:
        ValueError: The value contains itself, or is nested more than ``max_depth`` levels deep.
    """
    pieces: list[bytes] = []
    # The containers being encoded, keyed by id(), outermost first. Each value holds the container, its
    # description, the position of its header in ``pieces``, and its parent's remaining items.
    parents: dict[int, tuple[Any, Container, int, Iterator[Any]]] = {}
    items: Iterator[Any] = iter([value])
    while True:
        for item in items:
            if len(parents) > max_depth:
                raise ValueError(f"the value is nested more than {max_depth} levels deep")
            encoded = encode(item)
            if isinstance(encoded, bytes):
                pieces.append(encoded)
                continue
            if id(item) in parents:
                raise ValueError(f"a {type(item).__name__} contains itself: refer to it by a key instead")
            parents[id(item)] = item, encoded, len(pieces), items
            pieces.append(encoded.header)
            items = iter(encoded.items)
            break  # Go on with the items of this container.
        else:  # The innermost container is complete.
            if not parents:
                return b"".join(pieces)
            _, (_, container, start, items) = parents.popitem()
            if container.wrap is not None:
                pieces[start:] = [container.wrap(pieces[start:])]


class _PartialContainer(NamedTuple):
    """A container that is being decoded. It is complete at ``length`` items, or at the offset ``end``."""

    items: list[Any]
    build: Callable[[list[Any]], Any]
    length: int = -1
    end: int = -1


def _build_dict(items: list[Any]) -> dict[Any, Any]:
    return dict(zip(items[::2], items[1::2], strict=True))


def unpack_nested(
    data: bytes,
    max_depth: float = inf,
    containers: Mapping[int, Callable[[list[Any]], Any]] | None = None,
    build_map: Callable[[list[Any]], Any] = _build_dict,
    **options: Any,
) -> Any:
    """Decode the single value in ``data``.

    Args:
        containers: By type code, the extensions whose content is a series of msgpack values, each with the
            function that builds the result from those values.
        build_map: The function that builds the result from the alternating keys and values of a map.
        options: Passed to ``msgpack.unpackb`` for the values that contain no others.

    Raises:
        ValueError, TypeError: The data is malformed, or nested more than ``max_depth`` levels deep.
    """
    stack, offset = [_PartialContainer([], list, length=1)], 0
    while True:
        top = stack[-1]
        if len(top.items) == top.length or offset == top.end:
            stack.pop()
            if not stack:
                break
            stack[-1].items.append(top.build(top.items))
            continue
        if offset >= len(data):
            raise ValueError("the input is incomplete")
        kind, length, content = read_header(data, offset)
        if content > len(data):
            raise ValueError("the input is incomplete")
        if kind in (ARRAY, MAP):
            if len(stack) > max_depth:
                raise ValueError(f"the value is nested more than {max_depth} levels deep")
            stack.append(_PartialContainer([], list if kind == ARRAY else build_map, length=length))
            offset = content
        elif kind == EXTENSION and containers and data[content - 1] in containers:
            stack.append(_PartialContainer([], containers[data[content - 1]], end=content + length))
            offset = content
        else:
            top.items.append(msgpack.unpackb(data[offset : content + length], **options))
            offset = content + length
    if offset != len(data):
        raise ValueError("there is extra data after the value")
    return top.items[0]
