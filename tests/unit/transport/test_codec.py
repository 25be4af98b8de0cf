"""Tests for ``encode_message`` and ``decode_message``."""

import random
from contextlib import suppress
from typing import get_args

import msgpack
import pytest

from pyraft import NotDeliveredError, TransportError, UnsupportedProtocolError
from pyraft.messages import AnyRequest, AnyResponse
from pyraft.transport import codec, decode_message, encode_message
from tests.support.rpcs import VOTE
from tests.support.tcp_messages import REQUESTS, RESPONSES
from tests.unit.transport import fuzz

MESSAGES = [
    *REQUESTS.values(),
    *fuzz.PYRAFT_REQUESTS,
    *(response for _, response in RESPONSES.values()),
    *fuzz.PYRAFT_RESPONSES,
]


def test_every_message_type_round_trips_and_tolerates_a_new_field():
    assert {type(message) for message in MESSAGES} == set(get_args(AnyRequest | AnyResponse))
    for message in MESSAGES:
        data = encode_message(message)
        newer = data[:1] + msgpack.packb({**msgpack.unpackb(data[1:], raw=True), "Later": [1, {"a": 2}]})
        assert decode_message(newer) == decode_message(memoryview(data))
        assert type(decode_message(data)) is type(message)
        assert encode_message(decode_message(data)) == data


@pytest.mark.parametrize("error", [NotDeliveredError("boom \ud800"), UnsupportedProtocolError("boom")])
def test_error_of_a_handler_is_raised_as_a_plain_transport_error(error):
    with pytest.raises(TransportError, match="boom") as raised:
        decode_message(encode_message(error))
    assert raised.type is TransportError


def test_sender_of_an_unknown_request_type_learns_that_it_is_unsupported():
    with pytest.raises(TransportError, match="unknown message type 115") as raised:
        decode_message(b"\x73\x80")
    with pytest.raises(UnsupportedProtocolError):
        decode_message(encode_message(raised.value))


@pytest.mark.parametrize("data", [None, "text", b"", b"\x01", b"\x01\x05", encode_message(VOTE) + b"\x00"])
def test_malformed_message_is_rejected(data):
    with pytest.raises(TransportError):
        decode_message(data)


def test_size_limit_is_inclusive(monkeypatch):
    data = encode_message(VOTE)
    monkeypatch.setattr(codec, "MAX_MESSAGE_BYTES", len(data))
    assert decode_message(data) == VOTE
    with pytest.raises(TransportError, match=f"got {len(data) + 1}"):
        decode_message(data + b"\x00")


def test_only_messages_are_encoded():
    with pytest.raises(TransportError, match="got 'text'"):
        encode_message("text")


def test_fuzzed_messages_raise_only_transport_errors():
    rng, seeds = random.Random(1), [encode_message(message) for message in MESSAGES]
    for _ in range(5000):
        with suppress(TransportError):
            decode_message(fuzz.mutate(rng, rng.choice(seeds), seeds))
