"""The form in which members compare the results of *typed* calls, which may contain dataclasses or models.

Such a value is encoded as ``{"$Name": fields}``. The form omits the fields that are at their defaults, so that a
release can add a field without seeming to diverge. It is a wire format, like ``_encoding/outcomes.py`` for the rest.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ...errors import ConfigError
from ...log import Log
from .._encoding.codec import pack_answer
from .._encoding.outcomes import comparable_answer, comparable_value
from .calls import is_typed
from .schema import Schema
from .values import TypeTable, UnknownTypeError, is_simple_scalar


def comparable_call(schema: Callable[[], Schema], log: Log, result: Any) -> bytes:
    """Return the bytes to compare for a ``@command`` whose ``result`` is an object, because no session encodes it."""
    if not is_simple_scalar(result) and is_typed(log.data):
        types = schema().extended_types
        with suppress(UnknownTypeError, ValueError):  # A subclass has replaced the result.
            if type(result := types.encode(result)) in (list, dict):
                return comparable_typed(types, pack_answer(result))
    return comparable_value(result)


def comparable_typed(types: TypeTable, answer: bytes) -> bytes:
    """Return the bytes to compare for a typed result that ``pack_answer`` or ``pack_refusal`` has encoded."""
    if not answer[1] and answer.find(b"$") >= 0:  # It is no error, and may contain a "$Name".
        # The value may be too deep, or a subclass may have replaced it with one that only looks typed.
        with suppress(ValueError, TypeError, AttributeError, RecursionError, ConfigError):
            return types.comparable(answer)
    return comparable_answer(answer)
