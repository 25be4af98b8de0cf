"""Decoding of session and read responses. This module loads msgpack and the store."""

from __future__ import annotations

from typing import Any

from ...errors import ConfigError, OutcomeUnknownError, RaftError
from ...store.codec import read_answer, unpack
from .transport import Endpoint, HttpResponse


def decode_result(result: bytes) -> tuple[Any, RaftError | None]:
    """Decode an encoded result into ``(value, None)`` or ``(None, error)``."""
    try:
        return read_answer(result), None
    except RaftError as error:
        # The traceback would keep the future alive, and its frames are of no use to the caller.
        return None, error.with_traceback(None)


def decode_fields(endpoint: Endpoint, response: HttpResponse, count: int) -> list[Any]:
    """Decode a response body of the form ``[version, ...]`` with at least ``count`` fields.

    Raises:
        OutcomeUnknownError: The body has another form.
    """
    try:
        fields = unpack(response.body)
    except ConfigError:
        fields = None
    if not isinstance(fields, list) or len(fields) < count or fields[0] != 1:
        raise OutcomeUnknownError(f"{endpoint} sent a response that is not in pyraft's format")
    return fields
