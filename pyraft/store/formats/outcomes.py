"""The form in which members compare the results of commands.

It omits what may differ between correct members: the message of an error, and the order of a dict's keys.
Members of different releases compare these bytes, so a change needs a new scheme in core/apply/outcomes.py.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from operator import itemgetter
from struct import Struct
from struct import error as StructError
from typing import Any

import msgpack

from ..codec import pack_answer

_CONTAINERS = frozenset((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
"""The first bytes of msgpack's maps and arrays."""
_find_map = re.compile(rb"[\x80-\x8f\xde\xdf]").search
"""Finds the first byte of any map, and sometimes a byte that only looks like one."""
_SCALAR_PREFIXES = frozenset(pack_answer(0)[:2] + bytes([b]) for b in range(256) if b not in _CONTAINERS)
_prefix = itemgetter(slice(3))
_pack_int = Struct(">q").pack


def comparable_value(value: Any) -> bytes:
    """Return the bytes to compare for a command that returned ``value``."""
    if isinstance(value, int):
        try:
            return _pack_int(value)
        except StructError:
            pass
    return comparable_answer(pack_answer(value))


def comparable_values(values: Sequence[Any]) -> list[bytes] | None:
    """Return ``comparable_value`` of each value if all are integers, as in most batches. Otherwise None."""
    try:
        return list(map(_pack_int, values))
    except StructError:
        return None


def are_scalar_answers(answers: Sequence[Any]) -> bool:
    """Return whether all ``answers`` are encoded scalars, which ``comparable_answer`` leaves unchanged."""
    try:
        return _SCALAR_PREFIXES.issuperset(map(_prefix, answers))
    except (TypeError, LookupError):
        return False


def comparable_answer(answer: bytes) -> bytes:
    """Return the bytes to compare for a result that ``pack_answer`` or ``pack_refusal`` has encoded."""
    if answer[1]:  # An error. Its kind is a string with a one-byte header, unless it exceeds 31 bytes.
        return answer[: 3 + (answer[2] & 31 if answer[2] < 0xC0 else 33)]
    if answer[2] not in _CONTAINERS or not _find_map(answer):
        return answer
    try:
        return pack_answer(msgpack.unpackb(answer[2:], strict_map_key=False, object_pairs_hook=_sorted_dict))
    except (ValueError, TypeError, RecursionError):  # No client can decode this result either.
        return b""


def _sorted_dict(pairs: Any) -> dict[Any, Any]:
    return dict(sorted(pairs, key=lambda pair: ascii(pair[0])))  # Keys of different types have no order.
