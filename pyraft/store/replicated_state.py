"""Which attributes of a ``Replicated`` are its state, wherever Python keeps them.

Most are in its ``__dict__``.  ``__slots__`` puts them elsewhere; and a list that is written into the class itself
belongs to the class, but commands change it through ``self`` like any other.

Plain Python values as bytes, and back as exactly what they were.

msgpack makes lists of tuples and knows no sets; a server that was restored would differ from the others.
So these are marked, and what cannot be kept exactly (a ``defaultdict``, an object) is refused.

It also writes a list that is in two places as two lists.  The next command that changes it would change both on the
servers that applied everything, and one on those that were restored.  So there is a list of such places at the end.
Versions that do not know it read the rest as before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial, reduce
from hashlib import blake2b
from itertools import accumulate, chain
from math import isnan
from types import MemberDescriptorType, NoneType
from typing import Any

import msgpack

from ..errors import ConfigError
from .codec import UNSTORABLE_ATTRIBUTE, UNSUPPORTED_TYPE
from .nesting import Container, container_of, pack_nested, unpack_nested

_CHANGEABLE = (list, dict, set)

_GONE = "(gone)"
"""No attribute has that name: those that were deleted.  A state that merely does not name one is older than it."""

PLAIN = frozenset({NoneType, bool, int, float, str, bytes, list, dict, tuple, set, frozenset})

_TUPLE, _SET, _FROZENSET, _INTEGER = 1, 2, 3, 4

_ESCAPED, _ESCAPE_PREFIX = 127, b"pyraft-ext"
"""Wraps an ``ExtType`` in the state whose code is one of ours. Older versions admitted those as arguments."""

_NESTING = frozenset({list, dict, set, tuple})
_COLLECTIONS = _NESTING | {frozenset}

_MAX_NESTED_DECODERS = 8
"""Each nested tuple or set starts another decoder, which takes 40 KiB of the C stack. Too many crash the process."""

_PLACES = "(places)"
"""No attribute has that name: a checksum of all others, and the paths to each thing that is in several places.

An older version keeps it beside a state that goes on, and then the checksum is wrong.
"""

Path = list[Any]
"""Keys and numbers, from the outermost dict on. A NaN key cannot be looked up, so it is given as ``[position]``."""


class Attributes:
    """The state of one object, and what it was when a server began to use it."""

    def __init__(self, owner: object) -> None:
        """Look at ``owner``, whose ``__init__`` is over.

        Raises:
            ConfigError: an attribute has something that no snapshot keeps.
        """
        self._class = type(owner)
        self._of_class = {name: packed for name, _, packed in _of_class(self._class)}
        first = dict(_own(owner))
        self._names = list(first)
        self._first = pack_state(first)

    def pack(self, owner: object) -> bytes:
        """The state, for ``replace``.

        Raises:
            ConfigError: an attribute has something that no snapshot keeps.
        """
        found = {**self._changed_of_class(), **dict(_own(owner))}
        # In the order of __init__, although one may have been deleted and set again.
        state = {**{name: found[name] for name in self._names if name in found}, **found}
        gone = [name for name in self._names if name not in found]
        return pack_state({**state, _GONE: gone} if gone else state)

    def replace(self, owner: object, state: dict[str, Any]) -> None:
        """Give ``owner`` a state that was read; what that does not name is as it was at first."""
        for name, _ in list(_own(owner)):
            object.__delattr__(owner, name)
        at_first: dict[str, Any] = {}
        for name in self._changed_of_class():
            at_first |= unpack_state(self._of_class[name])
        at_first |= unpack_state(self._first)
        for name in state.pop(_GONE, ()):
            at_first.pop(name, None)
        for name, value in {**at_first, **state}.items():
            object.__setattr__(owner, name, value)

    def _changed_of_class(self) -> dict[str, Any]:
        """What is as the program has it is no state: a new version may have other prices there."""
        before = self._of_class
        return {
            name: value
            for name, value, packed in _of_class(self._class)
            if packed != before.get(name, packed)
        }


def is_method(owner: object, name: str) -> bool:
    """A simulator puts its own functions in front of ``apply`` and ``restore``; they are no state."""
    return callable(getattr(type(owner), name, None))


def _own(owner: object) -> Iterator[tuple[str, Any]]:
    for kind in type(owner).__mro__:
        for name, slot in vars(kind).items():
            if isinstance(slot, MemberDescriptorType) and name != "_replicated" and hasattr(owner, name):
                yield name, getattr(owner, name)
    for name, value in vars(owner).items():
        if type(value) in PLAIN or not is_method(owner, name):
            yield name, value


def _of_class(kind: type) -> Iterator[tuple[str, Any, bytes]]:
    """The class's own lists, dicts and sets.  One with anything else in it is a cache, or a table of functions."""
    found: dict[str, Any] = {}
    for one in reversed(kind.__mro__):
        found |= vars(one)
    for name, value in found.items():
        if type(value) in _CHANGEABLE and not name.startswith("__"):
            try:
                yield name, value, pack_state({name: value})
            except ConfigError:
                continue


def pack_state(values: dict[str, Any]) -> bytes:
    """The same bytes for the same values, whatever the order in which a set was built.

    Raises:
        ConfigError: one of them has something that is no plain value; the text names it.
    """
    try:
        packed = _pack(values)
        repeated = _repeated(values)
        return _pack({**values, _PLACES: [_sum(packed), _places(values, repeated)]}) if repeated else packed
    except (TypeError, ValueError, OverflowError, RecursionError):
        for name, value in values.items():
            try:
                _pack(value)
            except (TypeError, ValueError, OverflowError, RecursionError) as error:
                raise ConfigError(UNSTORABLE_ATTRIBUTE.format(name, error)) from error
        raise


def unpack_state(data: bytes) -> Any:
    """What ``pack_state`` was given.

    Raises:
        ValueError: ``data`` is something else.
    """
    values = _unpack(data)
    if type(values) is dict and _PLACES in values:
        checksum, places = values.pop(_PLACES)
        if checksum == _sum(_pack(values)):
            _join(values, places)
    return values


def _pack(value: Any) -> bytes:
    with suppress(ValueError, RecursionError):  # Too deep for this build of msgpack, or circular.
        packed = _pack_shallow(value)
        if not _has_extension(value):
            return packed
    packer = msgpack.Packer(default=_mark, strict_types=True, unicode_errors="surrogatepass")
    return pack_nested(value, partial(_encode, packer))


def _has_extension(value: Any) -> bool:
    """Return whether ``value`` contains an ``ExtType``, which msgpack writes without calling ``_mark``."""
    level = [value]
    while level:
        kinds = set(map(type, level))
        if msgpack.ExtType in kinds:
            return True
        inner = [] if kinds.isdisjoint(_COLLECTIONS) else [one for one in level if type(one) in _COLLECTIONS]
        level = list(chain.from_iterable([*inner, *(one.values() for one in inner if type(one) is dict)]))
    return False


def _encode(packer: msgpack.Packer, value: Any) -> bytes | Container:
    """Encode one value for ``pack_nested``, in the format of ``_mark``."""
    kind = type(value)
    if kind is list or kind is dict:
        return container_of(value, packer)
    if kind is tuple:
        header = packer.pack_array_header(len(value))
        return Container(header, value, lambda pieces: _pack_extension(_TUPLE, pieces))
    if kind is set or kind is frozenset:
        code = _SET if kind is set else _FROZENSET
        # A member is a scalar, a tuple or a frozenset, so each piece is one whole member.
        return Container(b"", value, lambda pieces: _pack_extension(code, sorted(pieces)))
    if kind is msgpack.ExtType and value.code in (_TUPLE, _SET, _FROZENSET, _INTEGER, _ESCAPED):
        return _pack_extension(_ESCAPED, [_ESCAPE_PREFIX, bytes([value.code]), value.data])
    packed: bytes = packer.pack(value)
    return packed


def _pack_extension(code: int, pieces: list[bytes]) -> bytes:
    return _pack_shallow(msgpack.ExtType(code, b"".join(pieces)))


def _pack_shallow(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value, default=_mark, strict_types=True, unicode_errors="surrogatepass")
    return packed


def _mark(value: Any) -> msgpack.ExtType:
    kind = type(value)
    if kind is tuple:
        return msgpack.ExtType(_TUPLE, _pack_shallow(list(value)))
    if kind is set or kind is frozenset:
        # In the order of their bytes: that of the set differs from process to process.
        items = b"".join(sorted(map(_pack_shallow, value)))
        return msgpack.ExtType(_SET if kind is set else _FROZENSET, items)
    if kind is int:
        return msgpack.ExtType(_INTEGER, value.to_bytes(value.bit_length() // 8 + 1, signed=True))
    raise TypeError(UNSUPPORTED_TYPE.format(kind.__name__))


def _unpack(data: bytes) -> Any:
    with suppress(msgpack.StackError, RecursionError):
        return _unpack_shallow(data, 0)
    containers: dict[int, Callable[[list[Any]], Any]] = {
        _TUPLE: lambda items: tuple(*items),
        _SET: set,
        _FROZENSET: frozenset,
    }
    hook = partial(_from_mark, 0)
    return unpack_nested(data, containers=containers, ext_hook=hook, unicode_errors="surrogatepass")


def _unpack_shallow(data: bytes, depth: int) -> Any:
    hook = partial(_from_mark, depth + 1)
    return msgpack.unpackb(data, strict_map_key=False, ext_hook=hook, unicode_errors="surrogatepass")


def _from_mark(depth: int, code: int, data: bytes) -> Any:
    if depth > _MAX_NESTED_DECODERS:
        raise RecursionError("too many nested tuples and sets")
    if code == _TUPLE:
        return tuple(_unpack_shallow(data, depth))
    if code == _INTEGER:
        return int.from_bytes(data, signed=True)
    if code == _ESCAPED and data.startswith(_ESCAPE_PREFIX) and data != _ESCAPE_PREFIX:
        return msgpack.ExtType(data[len(_ESCAPE_PREFIX)], data[len(_ESCAPE_PREFIX) + 1 :])
    if code not in (_SET, _FROZENSET):
        return msgpack.ExtType(code, data)
    hook = partial(_from_mark, depth + 1)
    items = msgpack.Unpacker(
        strict_map_key=False, ext_hook=hook, unicode_errors="surrogatepass", max_buffer_size=len(data)
    )
    items.feed(data)
    return set(items) if code == _SET else frozenset(items)


# ── what is in several places ──


def _repeated(values: dict[str, Any]) -> set[int]:
    """The ``id()`` of every list, dict and set that is in more than one place.  Tuples cannot tell."""
    found: set[int] = set()
    repeated: set[int] = set()
    waiting: list[Any] = [values]
    while waiting:
        value = waiting.pop()
        for one in value.values() if type(value) is dict else value:
            kind = type(one)
            if kind not in _NESTING:
                continue
            if kind is not tuple:
                if id(one) in found:
                    repeated.add(id(one))
                    continue
                found.add(id(one))
            if kind is not set:  # what is in a set cannot change
                waiting.append(one)
    return repeated


def _places(values: dict[str, Any], repeated: set[int]) -> list[list[Path]]:
    """For each of them the paths that lead there.  All others lead through the first one of what they pass."""
    found: dict[int, list[Path]] = {}
    waiting: list[tuple[Any, Path]] = [(values, [])]
    while waiting:
        value, path = waiting.pop()
        if type(value) is not tuple and id(value) in repeated:
            paths = found.setdefault(id(value), [])
            paths.append(path)
            if len(paths) > 1:
                continue
        if type(value) is not set:
            inside = _steps(value) if type(value) is dict else enumerate(value)
            waiting += [(one, [*path, step]) for step, one in inside if type(one) in _NESTING]
    return list(found.values())


def _steps(value: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
    for position, (key, one) in enumerate(value.items()):
        yield [position] if type(key) is float and isnan(key) else key, one


def _key(outer: Any, step: Any) -> Any:
    return list(outer)[step[0]] if type(step) is list else step


def _child(outer: Any, step: Any) -> Any:
    return outer[_key(outer, step)]


def _join(values: dict[str, Any], places: list[list[Path]]) -> None:
    """Put what the first path leads to where the others lead."""
    for first, *others in places:
        thing = reduce(_child, first, values)
        for path in others:
            _put(values, path, thing)


def _put(values: dict[str, Any], path: Path, thing: Any) -> None:
    outers: list[Any] = list(accumulate(path[:-1], _child, initial=values))
    for outer, step in zip(reversed(outers), reversed(path), strict=True):
        if type(outer) is not tuple:
            outer[_key(outer, step)] = thing
            return
        thing = (*outer[:step], thing, *outer[step + 1 :])


def _sum(packed: bytes) -> bytes:
    return blake2b(packed, digest_size=8).digest()
