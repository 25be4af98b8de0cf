"""What a server's answer means for the client that asked."""

from __future__ import annotations

from typing import Any

from ..errors import (
    ConfigError,
    OutcomeUnknownError,
    RaftError,
)
from ..store.answers import read_answer
from ..store.packing import unpack
from .wire import Place, Reply


def outcome_of(answer: bytes) -> tuple[Any, RaftError | None]:
    """The value of a stored answer, or the error that it stands for."""
    try:
        return read_answer(answer), None
    except RaftError as error:
        return None, error.with_traceback(None)  # our frames would keep the future alive, and say nothing


def fields_of(place: Place, reply: Reply, count: int) -> list[Any]:
    """``[version, ...]`` with so many fields at least.

    Raises:
        OutcomeUnknownError: it is something else.
    """
    try:
        fields = unpack(reply.body)
    except ConfigError:
        fields = None
    if not isinstance(fields, list) or len(fields) < count or fields[0] != 1:
        raise OutcomeUnknownError(f"{place} answered something that is not of pyraft's")
    return fields
