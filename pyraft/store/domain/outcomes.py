"""The form in which members compare the results of typed calls. It is a wire format, like ``_encoding/outcomes.py``."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ...errors import ConfigError
from ...log import Log
from .._encoding.codec import pack_answer
from .._encoding.outcomes import (
    comparable_answer,
    comparable_value,
)
from .calls import is_typed
from .schema import Schema
from .values import TypeTable, UnknownTypeError, is_own_copy


def comparable_call(schema: Callable[[], Schema], log: Log, result: Any) -> bytes:
    """Return the bytes to compare for a ``@command`` that returned ``result`` to a local caller."""
    if not is_own_copy(result) and is_typed(log.data):
        types = schema().extended_types
        with suppress(UnknownTypeError, ValueError):  # A subclass has replaced the result.
            if type(result := types.encode(result)) in (list, dict):
                return comparable_typed(types, pack_answer(result))
    return comparable_value(result)


def comparable_typed(types: TypeTable, answer: bytes) -> bytes:
    """Return ``comparable_answer`` for the result of a typed call."""
    if not answer[1] and answer.find(b"$") >= 0:
        # The value may be too deep, or a subclass may have replaced it with one that only looks typed.
        with suppress(ValueError, TypeError, AttributeError, RecursionError, ConfigError):
            return types.comparable(answer)
    return comparable_answer(answer)
