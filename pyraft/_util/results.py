"""The form in which members compare the results of a ``VersionedFSM``.

A result may be any object, and equal results must give equal bytes on every member. Dicts are therefore sorted, long
values are hashed, and a part that is not a plain value is replaced by ``_MARKER``, and so is not compared.

Members of different releases compare these bytes, so a changed encoding needs new numbers (*schemes*) in
core/apply/record/outcomes.py. See docs/design/releases.md.
"""

from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from math import isnan
from typing import Any

lazy import msgpack

from ..log import Log
from ..runtime.logs import GuardedLogger

_log = GuardedLogger("pyraft")

_MARKER, _NAN, _LONG_STR, _LONG_BYTES, _LARGE_INT, _PAIRS = range(6)  # MessagePack extension types
_MAX_DEPTH = 64  # A RecursionError would depend on the interpreter.
_MAX_VALUES = 1_000_000  # Shared parts count each time, so a small result could otherwise take forever.
_MAX_LENGTH = 64  # Longer strings are hashed, which bounds the memory.
# For a longer input, hashlib releases the GIL, which is slow to reacquire. Each full piece counts toward _MAX_VALUES,
# so this size is part of the format and must not be tuned.
_PIECE_BYTES = 2047


class ResultEncoder:
    """The encoder of one server's results. FSM thread only.

    It calls only the methods of the built-in types, so it runs no application code and consumes no iterator.
    """

    def __init__(self, name: str) -> None:
        self._pack: Callable[[object], bytes] = msgpack.Packer(unicode_errors="surrogatepass").pack
        self._extension = msgpack.ExtType
        self._name = name
        self._has_warned = False
        self._omitted: str | None = None
        self._remaining = 0

    def __call__(self, log: Log, result: object) -> bytes:
        """Return the bytes to compare for the result of ``log``."""
        self._remaining = _MAX_VALUES
        try:
            return self._pack(self._normalize(result, ()))
        except OverflowError:
            return self._pack(self._skip(f"more than {_MAX_VALUES:,} values"))
        except Exception as error:
            return self._pack(self._skip(f"a value that cannot be read ({error!r})"))

    def find_omitted(self, log: Log, result: object) -> str | None:
        """Describe the first part of ``result`` that is not compared, if any. This turns the warning off."""
        self._has_warned, self._omitted = True, None
        self(log, result)
        return self._omitted

    def _normalize(self, value: Any, parents: tuple[int, ...]) -> Any:
        """Return a copy of ``value`` that packs to the same bytes as the copy of any equal value."""
        kind = type(value)  # isinstance() would ask a proxy for its class.
        if not issubclass(kind, (dict, list, tuple)):
            return self._scalar(value, kind)
        if len(parents) == _MAX_DEPTH or id(value) in parents:
            return self._skip(f"a value that is nested more than {_MAX_DEPTH} deep, or contains itself")
        parents += (id(value),)
        base: Any = dict if issubclass(kind, dict) else list if issubclass(kind, list) else tuple
        self._count(base.__len__(value))
        if base is not dict:
            return [self._normalize(item, parents) for item in base.__iter__(value)]
        pairs, has_other_keys = [], False
        for key, item in dict.items(value):
            if type(key) is not str or len(key) > _MAX_LENGTH:
                key = self._normalize(key, parents)
                has_other_keys |= type(key) is not str
            if type(item) is not str or len(item) > _MAX_LENGTH:
                item = self._normalize(item, parents)
            pairs.append((key, item))
        if has_other_keys:  # They may have no order, and several may have become the same marker.
            return self._extension(_PAIRS, b"".join(sorted(map(self._pack, pairs))))
        pairs.sort()
        return dict(pairs)

    def _scalar(self, value: Any, kind: type) -> Any:
        if value is None or kind is bool:
            return value
        if issubclass(kind, int):
            number = int.__int__(value)
            return number if -(2**63) <= number < 2**64 else self._hash(_LARGE_INT, b"%x" % number)
        if issubclass(kind, float):  # The sign of a computed NaN depends on the processor.
            return self._extension(_NAN, b"") if isnan(value) else float.__float__(value)
        if issubclass(kind, str):
            text = str.__str__(value)
            return (
                text
                if len(text) <= _MAX_LENGTH
                else self._hash(_LONG_STR, text.encode("utf-8", "surrogatepass"))
            )
        if issubclass(kind, bytes):
            data = bytes.__bytes__(value)
            return data if len(data) <= _MAX_LENGTH else self._hash(_LONG_BYTES, data)
        return self._skip(f"a value of type {kind.__name__}")

    def _hash(self, code: int, data: bytes) -> Any:
        self._count(len(data) // _PIECE_BYTES)
        hashed = sha256()
        for start in range(0, len(data), _PIECE_BYTES):
            hashed.update(data[start : start + _PIECE_BYTES])
        return self._extension(code, hashed.digest())

    def _count(self, values: int) -> None:
        self._remaining -= values
        if self._remaining < 0:
            raise OverflowError

    def _skip(self, part: str) -> Any:
        self._omitted = self._omitted or part
        if not self._has_warned:
            self._has_warned = True
            with suppress(Exception):  # The application's log filter must not change an outcome.
                _log.warning(
                    "a result of %s contains %s, which members and replays cannot compare. Return None, bool, int, "
                    "float, str, bytes, or small lists, tuples and dicts of those. This warning is not repeated",
                    self._name,
                    part,
                )
        return self._extension(_MARKER, b"")
