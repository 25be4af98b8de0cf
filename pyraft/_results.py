"""The form in which members compare the results of a ``VersionedFSM``.

Members of different releases compare these bytes, so a change needs new schemes in core/apply/outcomes.py.
See docs/design/releases.md.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from hashlib import sha256
from typing import Any

from .log import Log

_log = logging.getLogger("pyraft")

_MARKER = b"?"
_MAX_DEPTH = 64  # A RecursionError would depend on the interpreter.
_MAX_VALUES = 1_000_000  # Shared parts count each time, so a small result could otherwise take forever.
_MAX_INLINE_BYTES = 64
_PIECE_BYTES = 2047  # For more, hashlib releases the GIL, which is slow to reacquire.


class ResultEncoder:
    """The encoder of one server's results. FSM thread only.

    It calls only the methods of the built-in types, so it runs no code of the application, and consumes nothing.
    """

    def __init__(self, name: str) -> None:
        """Create an encoder whose warning refers to the state machine as ``name``."""
        self._name = name
        self._has_warned = False
        self._remaining = 0

    def __call__(self, log: Log, result: object) -> bytes:
        """Return the bytes to compare for the result of ``log``."""
        self._remaining = _MAX_VALUES
        try:
            return self._encode(result, ())
        except OverflowError:
            return self._skip(f"more than {_MAX_VALUES:,} values")
        except Exception as error:
            return self._skip(f"a value that cannot be read ({error!r})")

    def _encode(self, value: Any, parents: tuple[int, ...]) -> bytes:
        kind = type(value)  # isinstance() would ask a proxy for its class.
        if issubclass(kind, str):
            tag, data = b"s", str.encode(value, "utf-8", "surrogatepass")
        elif issubclass(kind, int):
            tag, data = b"t" if kind is bool else b"i", b"%x" % value
        elif issubclass(kind, (dict, list, tuple)):
            return self._container(value, kind, parents)
        elif issubclass(kind, float):
            tag, data = (
                b"f",
                float.hex(value).encode(),
            )  # It omits a NaN's sign, which depends on the processor.
        elif issubclass(kind, bytes):
            tag, data = b"b", bytes.__bytes__(value)
        else:
            return b"n" if value is None else self._skip(f"a value of type {kind.__name__}")
        size = len(data)
        return b"%b%d:%b" % (tag, size, data if size <= _MAX_INLINE_BYTES else self._hash(data))

    def _container(self, value: Any, kind: type, parents: tuple[int, ...]) -> bytes:
        if len(parents) == _MAX_DEPTH or id(value) in parents:
            return self._skip(f"a value that is nested more than {_MAX_DEPTH} deep, or contains itself")
        parents, encode = (*parents, id(value)), self._encode
        if issubclass(kind, dict):
            self._count(dict.__len__(value))
            pairs = [encode(key, parents) + encode(item, parents) for key, item in dict.items(value)]
            pairs.sort()
            return b"{%b}" % b"".join(pairs)
        base: Any = list if issubclass(kind, list) else tuple
        self._count(base.__len__(value))
        return b"[%b]" % b"".join([encode(item, parents) for item in base.__iter__(value)])

    def _hash(self, data: bytes) -> bytes:
        self._count(len(data) // _PIECE_BYTES)
        hashed = sha256()
        for start in range(0, len(data), _PIECE_BYTES):
            hashed.update(data[start : start + _PIECE_BYTES])
        return hashed.digest()

    def _count(self, values: int) -> None:
        self._remaining -= values
        if self._remaining < 0:
            raise OverflowError

    def _skip(self, part: str) -> bytes:
        if not self._has_warned:
            self._has_warned = True
            with suppress(Exception):  # The application's log filter must not change an outcome.
                _log.warning(
                    "a result of %s contains %s, which members and replays cannot compare. Return None, bool, int, "
                    "float, str, bytes, or small lists, tuples and dicts of those. This warning is not repeated",
                    self._name,
                    part,
                )
        return _MARKER
