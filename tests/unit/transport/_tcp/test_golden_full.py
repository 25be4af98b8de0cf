"""Tests that every TCP message, with all fields set, encodes to and decodes from the bytes that Go writes."""

from dataclasses import fields
from pathlib import Path

import pytest

from pyraft.messages import (
    TimeoutNowRequest,
)
from pyraft.transport._tcp import codec as wire
from tests.support.tcp_messages import (
    REQUESTS,
    RESPONSES,
    reader,
    written,
)

GOLDEN = {
    name: bytes.fromhex(digits)
    for name, digits in (
        line.split()
        for line in (Path(__file__).parents[1] / "golden_tcp_full.txt").read_text().splitlines()
        if not line.startswith("#")
    )
}

ONLY_OURS = {
    "awaits_commit",
    "checksum",
    "foreign",
    "hint_index",
    "hint_term",
    "lease",
    "lineage",
    "outcomes",
    "promised_ms",
}


def test_golden_file_covers_every_message_and_field():
    assert GOLDEN.keys() == REQUESTS.keys() | RESPONSES.keys()
    first = {type(message): message for message in reversed(REQUESTS.values())}
    first |= {type(message): message for _, message in reversed(RESPONSES.values())}
    kinds = {kind for kind, call in wire._CALLS.items() if not call.is_extension}
    assert kinds <= first.keys()
    for message in first.values():
        for field in fields(message):
            is_ours = field.name in ONLY_OURS or (type(message), field.name) == (TimeoutNowRequest, "term")
            assert is_ours or getattr(message, field.name), f"{message} has no {field.name}"


@pytest.mark.parametrize("name", GOLDEN)
def test_encoding_matches_go(name):
    assert written()[name] == GOLDEN[name]


@pytest.mark.parametrize("name", REQUESTS)
def test_go_requests_are_decoded(name):
    expected = REQUESTS[name]
    number = wire.rpc_type(expected).number
    call, values = wire.read_request(reader(bytes((number,)) + GOLDEN[name], 7))

    assert call.decode_request(values) == expected


@pytest.mark.parametrize("name", RESPONSES)
def test_go_responses_are_decoded(name):
    kind, expected = RESPONSES[name]

    assert wire.read_result(reader(b"\xa0" + GOLDEN[name], 7), wire._CALLS[kind]) == expected
