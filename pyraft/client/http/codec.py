"""Decode the msgpack bodies of the responses to commands and reads. This module loads msgpack and the store."""

from io import BytesIO
from typing import Any

import msgpack

from ...errors import ConfigError, OutcomeUnknownError, RaftError, TransportError
from ...store._encoding.codec import read_answer, unpack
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


def decode_listing(endpoint: Endpoint, response: HttpResponse) -> tuple[int, tuple[Any, RaftError | None]]:
    """Decode a body that has one response for each page of a list. Return the log index, and one result with all rows.

    A response is ``[version, index, [result]]``, and has a fourth field if another response follows. Its result is a
    page, ``[rows, has_more]``. The rows are decoded lazily, because one long call into C would stop the other threads.

    Raises:
        TransportError: The body lacks its last response.
    """
    frames = [frame for frame in msgpack.Unpacker(BytesIO(response.body), max_buffer_size=0)]
    match frames:
        case [*_, [1, int(index), [bytes(result)]]]:
            last_page, error = decode_result(result)
            rows = (row for frame in frames for row in read_answer(frame[2][0])[0])
            return index, ([rows, last_page[1]], None) if error is None else (None, error)
    raise TransportError(f"the list from {endpoint} was cut off")
