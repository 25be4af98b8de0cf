"""Tests that the fast paths for small AppendEntries messages match the general decoders."""

import random

import msgpack
import pytest

from pyraft import Log, LogType
from pyraft.errors import TransportError
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.transport._tcp.reader import MAX_MESSAGE_BYTES, MessageReader
from pyraft.transport._tcp.requests import decode_append_entries, encode_append_entries
from pyraft.transport._tcp.responses import decode_append_response, encode_append_response
from tests.unit.transport.fuzz import mutate

HEADER = RpcHeader("n1", "10.0.0.1:7000")
COMMANDS = [Log(index, 3, data=b"x" * 20, appended_at=1_700_000_000_123_456_789) for index in range(301, 305)]
REQUESTS = [
    AppendEntriesRequest(HEADER, 3, entries=[], lease=1),
    AppendEntriesRequest(HEADER, 3, 300, 2, [], 299),
    AppendEntriesRequest(HEADER, 3, 300, 2, COMMANDS[:1], 299, b"checksums"),
    AppendEntriesRequest(HEADER, 3, 300, 2, [*COMMANDS, Log(305, 3, LogType.BARRIER, b"", b"more")], 299),
]
ENCODED = [encode_append_entries(request) for request in REQUESTS]


def started(pieces, limit=MAX_MESSAGE_BYTES):
    remaining = iter(pieces)
    reader = MessageReader(lambda _: next(remaining, b""), limit)
    reader.start_message()
    return reader


def outcome(read, pieces, limit):
    """Return the request with its size and the unread data, or the error."""
    reader = started(pieces, limit)
    try:
        return decode_append_entries(read(reader)), reader.message_bytes, reader.raw(1 << 20)
    except TransportError as error:
        return type(error), str(error)


def assert_same_outcome(*pieces, limit=MAX_MESSAGE_BYTES):
    general = outcome(lambda reader: reader._any_append_entries(), pieces, limit)
    assert outcome(lambda reader: reader.append_entries(), pieces, limit) == general, pieces


@pytest.mark.parametrize("following", [b"", b"\x00", b"\x00" + ENCODED[2]])
@pytest.mark.parametrize("number", range(len(REQUESTS)))
def test_ordinary_request_is_unpacked_in_one_call(number, following):
    data = ENCODED[number]
    reader = started([data + following])

    fields = reader._small_append_entries(len(data + following))

    assert decode_append_entries(fields) == REQUESTS[number]
    assert (reader.message_bytes, reader.raw(1 << 20)) == (len(data), following)


def test_request_that_arrives_in_two_pieces():
    data = ENCODED[3]
    for cut in range(1, len(data)):
        assert_same_outcome(data[:cut], data[cut:])
        assert_same_outcome(data[:cut])


@pytest.mark.parametrize("limit", [MAX_MESSAGE_BYTES, 100])
@pytest.mark.parametrize(
    "value",
    [
        {"Entries": 0},
        {"Entries": {}},
        {"Entries": [None]},
        {"Entries": [[301, 3, 0, b"data"]]},
        {"Entries": [{}] * 10},
        {"Entries": [{}] * 65},
        {"Unknown": [0] * 65},
        {"Unknown": dict.fromkeys(map(str, range(65)))},
        {"Unknown": msgpack.ExtType(1, bytes(65))},
        {"Unknown": [[[]] * 60] * 10},
        {"Unknown": bytes(200)},
        {1: 2, "Term": 3},
        dict.fromkeys(map(str, range(16))),
        dict.fromkeys(map(str, range(65))),
        [[]] * 16,
        [3, "n1", "a:1", 3],
        None,
    ],
    ids=lambda value: repr(value)[:30],
)
def test_unusual_encodings_and_limits(value, limit):
    assert_same_outcome(msgpack.packb(value), limit=limit)


def test_invalid_entries_are_rejected_even_if_the_key_is_repeated():
    assert_same_outcome(b"\x82\xa7Entries\x05\xa7Entries\xc0")


@pytest.mark.parametrize(
    "empty", [b"\x80", b"\x90", b"\xdc\0\0", b"\xdd\0\0\0\0", b"\xde\0\0", b"\xdf\0\0\0\0"]
)
def test_every_kind_of_container_counts_toward_the_limit(empty):
    for groups in range(12, 30):
        assert_same_outcome(b"\x81\xa1X\xdc\0" + bytes([groups]) + (b"\x9f" + empty * 15) * groups)


def test_mutated_requests():
    rng = random.Random(0)
    for _ in range(3000):
        assert_same_outcome(mutate(rng, rng.choice(ENCODED), ENCODED))


@pytest.mark.parametrize("value", [None, True, False, 1, -1, b"text"])
def test_response_decodes_alike_with_and_without_an_unset_extension_key(value):
    def decoded(fields):
        try:
            return decode_append_response(fields)
        except TransportError as error:
            return str(error)

    plain = msgpack.unpackb(encode_append_response(AppendEntriesResponse(HEADER, 3, 301, True)), raw=True)
    for name in [*plain, b"AwaitsCommit", b"Foreign", b"HintIndex", b"HintTerm", b"PromisedMs"]:
        fields = {**plain, name: value}
        assert decoded(fields) == decoded({b"Foreign": None, b"HintTerm": None, **fields})
