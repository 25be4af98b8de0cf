"""Tests that TCP messages match the Go library's encoding byte for byte, and that bad input is rejected."""

import random
import tracemalloc
from itertools import chain
from pathlib import Path

import msgpack
import msgpack.fallback
import pytest

from pyraft.configuration import Configuration, Server, Suffrage, encode_configuration
from pyraft.errors import RaftError, TransportError
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    AskResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
    StandingRequest,
    StandingResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from pyraft.transport._tcp import codec as wire
from pyraft.transport._tcp import reader as tcp_reader
from pyraft.transport._tcp import requests as msgpack_requests
from pyraft.transport._tcp import requests as tcp_requests
from pyraft.transport._tcp import values as tcp_values
from tests.support.tcp_messages import decode_log, reader

GOLDEN = {
    name: bytes.fromhex(digits)
    for name, digits in (
        line.split()
        for line in (Path(__file__).parents[1] / "golden_tcp.txt").read_text().splitlines()
        if not line.startswith("#")
    )
}

LEADER, FOLLOWER = RpcHeader("n1", "127.0.0.1:9001"), RpcHeader("n2", "127.0.0.1:9002")
EMPTY_HEADER = RpcHeader("", "", 0)
LARGEST = 2**64 - 1
APPENDED_AT = 1_714_979_289_123_456_789  # 2024-05-06 07:08:09.123456789 UTC
HELLO = Log(7, 2, LogType.COMMAND, b"hello", appended_at=APPENDED_AT)
WITH_EXTENSIONS = Log(70_000, 300, LogType.CONFIGURATION, b"", b"\x01\x02")
ONE = Configuration((Server("n1", "a1"),))
SUFFRAGES = Configuration(
    (Server("n1", "a1"), Server("n2", "a2", Suffrage.NONVOTER), Server("n3", "a3", Suffrage.STAGING))
)

REQUESTS = {
    "heartbeat": AppendEntriesRequest(LEADER, 2),
    "appendentries": AppendEntriesRequest(LEADER, 2, 9, 1, [HELLO], 9),
    "appendentries_empty_slice": AppendEntriesRequest(LEADER, 2, 9, 1, [], 9),
    "requestvote": RequestVoteRequest(LEADER, 3, 10, 2, True),
    "requestprevote": RequestPreVoteRequest(LEADER, 3, 10, 2),
    "timeoutnow": TimeoutNowRequest(LEADER),
}
RESPONSES = {
    "heartbeat": (REQUESTS["heartbeat"], AppendEntriesResponse(FOLLOWER, 2, 9, True)),
    "appendentries": (REQUESTS["appendentries"], AppendEntriesResponse(FOLLOWER, 2, 10, True)),
    "appendentries_empty_slice": (
        REQUESTS["appendentries_empty_slice"],
        AppendEntriesResponse(FOLLOWER, 2, 10, True),
    ),
    "requestvote": (REQUESTS["requestvote"], RequestVoteResponse(FOLLOWER, 3, True)),
    "requestprevote": (REQUESTS["requestprevote"], RequestPreVoteResponse(FOLLOWER, 3, True)),
    "timeoutnow": (REQUESTS["timeoutnow"], TimeoutNowResponse(EMPTY_HEADER)),
}
SNAPSHOT = InstallSnapshotRequest(
    LEADER, 2, 10, 2, Configuration((Server("n1", "a1"),)), 1, len(b"hello world")
)


def read(data, step=1 << 20):
    call, fields = wire.read_request(reader(data, step))
    return call.decode_request(fields)


def read_answer(data, request, step=1 << 20):
    return wire.read_result(reader(data, step), wire.rpc_type(request))


def same(a, b):
    if isinstance(a, AppendEntriesRequest):
        assert [log.encoded for log in a.entries] == [log.encoded for log in b.entries]
        a = AppendEntriesRequest(
            a.header, a.term, a.prev_log_entry, a.prev_log_term, list(a.entries), a.leader_commit_index
        )
        b = AppendEntriesRequest(
            b.header, b.term, b.prev_log_entry, b.prev_log_term, list(b.entries), b.leader_commit_index
        )
    return a == b


# ── Go's bytes ──


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("step", [1, 7, 1000])
def test_requests_match_go_in_both_directions(name, step):
    assert wire.encode_request(REQUESTS[name]) == GOLDEN[f"{name}_request"]
    assert same(read(GOLDEN[f"{name}_request"], step), REQUESTS[name])


@pytest.mark.parametrize("name", RESPONSES)
@pytest.mark.parametrize("step", [1, 7, 1000])
def test_responses_match_go_in_both_directions(name, step):
    request, response = RESPONSES[name]
    assert wire.encode_result(wire.rpc_type(request), response) == GOLDEN[f"{name}_response"]
    assert read_answer(GOLDEN[f"{name}_response"], request, step) == response


def test_errors_match_go_in_both_directions():
    text = "operation not supported with current protocol version"
    assert wire.encode_result(wire.APPEND_ENTRIES, RaftError(text)) == GOLDEN["error_nil_resp_response"]
    request = REQUESTS["heartbeat"]
    assert read_answer(GOLDEN["error_nil_resp_response"], request) == text
    assert read_answer(GOLDEN["error_with_resp_response"], request) == "boom"
    assert read(GOLDEN["error_nil_resp_request"]) == AppendEntriesRequest(LEADER, 99, 1, 0, [])
    assert read(GOLDEN["error_with_resp_request"]) == AppendEntriesRequest(LEADER, 98, 1, 0, [])


def test_snapshot_request_matches_go_and_leaves_data_in_stream():
    golden = GOLDEN["installsnapshot_request"]
    # The only difference: the Go recording lists other voters in the legacy Peers field than in
    # Configuration.
    peers = tcp_values.pack("Peers") + b"\xaa" + bytes.fromhex("92a26131a56164647233")
    ours = tcp_values.pack("Peers") + b"\xa4" + bytes.fromhex("91a26131")
    assert wire.encode_request(SNAPSHOT) == golden.removesuffix(b"hello world").replace(peers, ours)
    for step in (1, 1000):
        stream = reader(golden, step)
        call, fields = wire.read_request(stream)
        assert call.decode_request(fields) == SNAPSHOT
        assert msgpack_requests.snapshot_size(fields) == 11
        assert not msgpack_requests.accepts_early_response(fields)
        assert stream.raw(100) == (b"hello world" if step == 1000 else b"")
    response = InstallSnapshotResponse(EMPTY_HEADER, 2, True)
    assert wire.encode_result(wire.INSTALL_SNAPSHOT, response) == GOLDEN["installsnapshot_response"]
    assert read_answer(GOLDEN["installsnapshot_response"], SNAPSHOT) == response


def test_early_response_flag_uses_key_that_go_ignores():
    _, fields = wire.read_request(
        reader(msgpack_requests.encode_install_snapshot(SNAPSHOT, early_response=True))
    )
    assert msgpack_requests.accepts_early_response(fields)
    assert msgpack_requests.decode_install_snapshot(fields) == SNAPSHOT
    assert list(fields) == sorted(fields)


@pytest.mark.parametrize("size", [0, 127, 128, 255, 32_767, 32_768, 65_535, 2**31 - 1, 2**31, 2**40])
def test_a_signed_number_is_written_as_go_does(size):
    lines = {
        0: "00",
        127: "7f",
        128: "d10080",
        255: "d100ff",
        32_767: "d17fff",
        32_768: "d200008000",
        65_535: "d20000ffff",
        2**31 - 1: "d27fffffff",
        2**31: "d30000000080000000",
        2**40: "d30000010000000000",
    }
    assert tcp_values.pack_int(size).hex() == lines[size]
    assert msgpack.unpackb(tcp_values.pack_int(-size)) == -size


def test_entry_encoding_matches_go():
    assert tcp_requests.encode_log(HELLO) == GOLDEN["log_old_time"]
    assert tcp_requests.encode_log(Log()) == GOLDEN["log_zero"]
    # Go distinguishes an empty slice from nil. pyraft does not, and writes nil.
    nil_data = GOLDEN["log_ext"].replace(b"\xa4Data\xa0", b"\xa4Data\xc0")
    assert tcp_requests.encode_log(WITH_EXTENSIONS) == nil_data


@pytest.mark.parametrize(
    ("name", "log"),
    [
        ("log_old_time", HELLO),
        ("log_new_time", HELLO),
        ("log_zero", Log()),
        ("log_ext", WITH_EXTENSIONS),
    ],
)
def test_go_entries_are_decoded(name, log):
    got = decode_log(GOLDEN[name])
    assert got == log
    assert got.encoded == log.encoded


@pytest.mark.parametrize(
    ("name", "instant"),
    [
        ("time_timenotbuiltin_true_default_utc", APPENDED_AT),
        ("time_timenotbuiltin_false_new_fmt", APPENDED_AT),
        ("time_02_00_old", APPENDED_AT),
        ("zero_time_old", 0),
        ("zero_time_new", 0),
    ],
)
def test_times_of_either_format_are_read(name, instant):
    assert tcp_values.decode_time(msgpack.unpackb(GOLDEN[name], raw=True)) == instant


def test_configuration_encoding_matches_go():
    assert encode_configuration(SUFFRAGES) == GOLDEN["configuration_voter_nonvoter_staging"]
    standing = StandingResponse(LEADER, 3, 7, SUFFRAGES)
    data = wire.encode_result(wire.rpc_type(StandingRequest()), standing)
    assert GOLDEN["configuration_voter_nonvoter_staging"] in data
    assert read_answer(data, StandingRequest()) == standing


# ── every field, every size ──

EVERY_REQUEST = [
    AppendEntriesRequest(
        LEADER,
        LARGEST,
        LARGEST - 1,
        2**32,
        [
            HELLO,
            WITH_EXTENSIONS,
            Log(LARGEST, LARGEST, LogType.BARRIER, bytes(70_000), b"x" * 300, -1),
            *(Log(i, 2, kind, appended_at=APPENDED_AT + i) for i, kind in enumerate(LogType)),
            *(Log(i, 3, LogType.COMMAND, bytes(i % 7)) for i in range(5000)),
        ],
        LARGEST - 2,
        b"\x00\xff" * 40,
        LARGEST,
    ),
    RequestVoteRequest(RpcHeader("é" * 40, "x" * 300, 2), LARGEST, 2**32, 2**16, True),
    RequestVoteRequest(LEADER, 0, 0, 0, False),
    RequestPreVoteRequest(LEADER, LARGEST, 2**32, 2**16),
    TimeoutNowRequest(LEADER, LARGEST),
    StandingRequest(LEADER, SUFFRAGES),
    ReadIndexRequest(LEADER, 7),
    InstallSnapshotRequest(LEADER, LARGEST, 2**63, 2**40, SUFFRAGES, 2**33, 2**60),
    InstallSnapshotRequest(LEADER, 1, 12, 1, Configuration((Server("a1", "a1"),)), 12, 128, 0),
    AskRequest(LEADER, "é", b"\x00\xff" * 40_000),
]
EVERY_RESPONSE = [
    (
        EVERY_REQUEST[0],
        AppendEntriesResponse(FOLLOWER, LARGEST, 2**63, False, True, 2**62, 2**61, True, 2**60),
    ),
    (EVERY_REQUEST[1], RequestVoteResponse(FOLLOWER, LARGEST, False)),
    (EVERY_REQUEST[3], RequestPreVoteResponse(FOLLOWER, LARGEST, True)),
    (EVERY_REQUEST[4], TimeoutNowResponse(FOLLOWER)),
    (EVERY_REQUEST[5], StandingResponse(FOLLOWER, LARGEST, 2**62, SUFFRAGES, SUFFRAGES)),
    (EVERY_REQUEST[6], ReadIndexResponse(FOLLOWER, LARGEST, 2**62)),
    (EVERY_REQUEST[7], InstallSnapshotResponse(FOLLOWER, LARGEST, False)),
    (EVERY_REQUEST[9], AskResponse(FOLLOWER, b"\x00\xff" * 40_000, "é")),
]


@pytest.mark.parametrize("request_", EVERY_REQUEST, ids=lambda one: type(one).__name__)
@pytest.mark.parametrize("step", [997, 1 << 20])
def test_every_request_field_round_trips(request_, step):
    data = wire.encode_request(request_)
    stream = reader(data, step)
    call, fields = wire.read_request(stream)
    assert same(call.decode_request(fields), request_)
    assert list(fields) == sorted(fields)
    assert stream.message_bytes == len(data)


@pytest.mark.parametrize(("request_", "answer"), EVERY_RESPONSE, ids=lambda one: type(one).__name__)
def test_every_response_field_round_trips(request_, answer):
    data = wire.encode_result(wire.rpc_type(request_), answer)
    assert read_answer(data, request_, 13) == answer


def test_consecutive_messages_are_read_from_one_stream():
    requests = [r for r in EVERY_REQUEST if not isinstance(r, InstallSnapshotRequest)]
    data = b"".join(wire.encode_request(request) for request in requests)
    pieces = (data[at : at + 4096] for at in range(0, len(data), 4096))
    stream = tcp_reader.MessageReader(lambda _: next(pieces, b""))
    for request in requests:
        assert stream.start_message()
        call, fields = wire.read_request(stream)
        assert same(call.decode_request(fields), request)
    assert not stream.start_message()


# ── input that Go accepts ──


@pytest.mark.nightly
def test_largest_go_batches_are_accepted():
    """A Go leader sends 64 entries per request regardless of their size."""
    command = bytes(3 << 20)
    entries = [Log(i, 1, data=command) for i in range(1, 65)]
    got = read(wire.encode_request(AppendEntriesRequest(LEADER, 1, 0, 0, entries, 0)), step=64 << 20)
    assert [len(log.data) for log in got.entries] == 64 * [3 << 20]


def test_other_msgpack_encodings_are_accepted():
    fields = {
        b"Zone": [1, 2, {b"x": None}],
        b"Term": 3,
        b"ID": b"n1",
        b"Addr": b"127.0.0.1:9001",
        b"ProtocolVersion": 3,
        b"LastLogTerm": 2,
        b"LastLogIndex": 10,
    }
    expected = RequestPreVoteRequest(LEADER, 3, 10, 2)
    assert read(b"\x04" + msgpack.packb(fields, use_bin_type=True)) == expected
    texts = {k.decode(): v.decode() if isinstance(v, bytes) else v for k, v in fields.items() if k != b"Zone"}
    assert read(b"\x04" + msgpack.packb(texts, use_bin_type=True)) == expected
    in_order = [3, b"n1", b"127.0.0.1:9001", 3, 10, 2]
    assert read(b"\x04" + msgpack.packb(in_order)) == expected
    assert read(b"\x04\x80") == RequestPreVoteRequest(EMPTY_HEADER, 0, 0, 0)


def test_structs_as_arrays_are_understood():
    entry = [7, 2, 0, b"hello", None, tcp_values.encode_time(APPENDED_AT)]
    append = [3, b"n1", b"127.0.0.1:9001", 2, b"127.0.0.1:9001", 9, 1, [entry], 9]
    assert same(read(b"\x00" + msgpack.packb(append, use_bin_type=False)), REQUESTS["appendentries"])
    answer = b"\xa0" + msgpack.packb([3, b"n2", b"127.0.0.1:9002", 2, 10, True, False])
    assert read_answer(answer, REQUESTS["heartbeat"]) == AppendEntriesResponse(FOLLOWER, 2, 10, True)


def test_sender_without_id_is_identified_by_address():
    for key, number in ((b"Leader", 0), (b"Candidate", 1), (b"Addr", 4)):
        request = read(bytes((number,)) + msgpack.packb({key: b"a1:1", b"ProtocolVersion": 2}))
        assert request.header == RpcHeader("a1:1", "a1:1", 2)


# ── invalid input ──

BAD_FIELDS = {
    "a negative term": {"Term": -1},
    "a float": {"Term": 2.0},
    "true for a number": {"Term": True},
    "text for a number": {"Term": "7"},
    "a number for text": {"ID": 7},
    "a non-string id": {"ID": b"\xff"},
    "a non-numeric version": {"ProtocolVersion": "3"},
    "an entry of an unknown type": {"Entries": [{"Type": 9}]},
    "a number for data": {"Entries": [{"Data": 7}]},
    "a number for a time": {"Entries": [{"AppendedAt": 7}]},
    "an invalid 15-byte time": {"Entries": [{"AppendedAt": b"x" * 15}]},
}


@pytest.mark.parametrize("fields", BAD_FIELDS.values(), ids=BAD_FIELDS)
def test_invalid_field_fails_request_but_stream_continues(fields):
    following = wire.encode_request(REQUESTS["timeoutnow"])
    stream = reader(b"\x00" + msgpack.packb(fields, use_bin_type=False) + following)
    call, got = wire.read_request(stream)
    with pytest.raises(TransportError) as raised:
        call.decode_request(got)
    assert not isinstance(raised.value, tcp_reader.MalformedError)
    stream.start_message()
    call, got = wire.read_request(stream)
    assert call.decode_request(got) == REQUESTS["timeoutnow"]


GARBAGE = {
    "an unknown type": b"\x05\x80",
    "no number": b"\xa1x\x80",
    "true for a type": b"\xc3\x80",
    "http": b"GET / HTTP/1.1\r\n\r\n",
    "tls": bytes.fromhex("160301020001000201fc0303"),
    "no struct": b"\x01\x07",
    "nil": b"\x01\xc0",
    "nil entries": b"\x00\xc0",
    "a reserved byte": b"\x01\xc1",
    "a map of four billion items": b"\x00\xdf\xff\xff\xff\xff",
    "an array of four billion items": b"\x01\xdd\xff\xff\xff\xff",
    "an entry of four billion fields": b"\x00\x81\xa7Entries\x91\xdd\xff\xff\xff\xff",
    "a map for entries": b"\x00\x81\xa7Entries\x81\x01\x01",
    "a number for entries": b"\x00\x81\xa7Entries\x07",
    "numbers for keys": b"\x01\x81\x01\x01",
    "arrays for keys": b"\x01\x81\x90\x01",
    "deep nesting": b"\x01" + b"\x91" * 5000,
    "an invalid time": b"\x01\x81\xa1x\xc7\x0d\xff" + bytes(13),
}


@pytest.mark.parametrize("data", GARBAGE.values(), ids=GARBAGE)
@pytest.mark.parametrize("step", [1, 1000])
def test_garbage_is_rejected(data, step):
    with pytest.raises(tcp_reader.MalformedError):
        wire.read_request(reader(data + bytes(100), step))


@pytest.mark.parametrize("name", [*REQUESTS, "installsnapshot"])
def test_truncated_request_is_rejected(name):
    data = GOLDEN[f"{name}_request"].removesuffix(b"hello world")
    for end in range(1, len(data)):
        with pytest.raises(tcp_reader.MalformedError, match="message truncated after"):
            wire.read_request(reader(data[:end]))


def test_truncated_or_malformed_response_is_rejected():
    request, _ = RESPONSES["requestvote"]
    data = GOLDEN["requestvote_response"]
    for end in range(1, len(data)):
        with pytest.raises(tcp_reader.MalformedError):
            read_answer(data[:end], request)
    for bad in (b"\x07\x80", b"\xa0\xc0", b"\xa0\x07"):
        with pytest.raises(tcp_reader.MalformedError):
            read_answer(bad, request)


@pytest.mark.parametrize(
    "announces",
    [b"\x01\x81\xa1x\xdb\x7f\xff\xff\xff", b"\x00\x81\xa7Entries\x91\x81\xa4Data\xdb\x7f\xff\xff\xff"],
)
def test_declared_2_gib_value_is_stopped_at_message_limit(announces):
    def fill(_):
        sent.append(65536)
        return announces if len(sent) == 1 else bytes(65536)

    sent = []
    tracemalloc.start()
    stream = tcp_reader.MessageReader(fill, max_message_bytes=1 << 20)
    stream.start_message()
    with pytest.raises(tcp_reader.MalformedError, match="exceeds the limit of 1048576 bytes"):
        wire.read_request(stream)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert sum(sent) < 1.5 * (1 << 20)
    assert peak < 8 * (1 << 20)


@pytest.mark.parametrize("empty", [b"\x80", b"\x90", b"\xdc\x00\x00"])
@pytest.mark.parametrize("beginning", [b"\x01\x81\xa1x", b"\x00\x81\xa7Entries\x91\x81\xa1x"])
def test_many_empty_containers_are_rejected_with_bounded_memory(beginning, empty):
    def nothing(depth):
        return b"\xdc\x00\x40" + 64 * nothing(depth - 1) if depth else empty

    data = beginning + nothing(3)
    tracemalloc.start()
    with pytest.raises(tcp_reader.MalformedError, match="lists and maps"):
        wire.read_request(reader(data, 65536))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 12 * len(data)  # decoding all of them would take 50 times the input size


def test_declared_entry_count_allocates_no_memory():
    tracemalloc.start()
    with pytest.raises(tcp_reader.MalformedError):
        wire.read_request(reader(b"\x00\x81\xa7Entries\xdd\xff\xff\xff\xff\x80"))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20


def test_endless_stream_of_small_entries_is_rejected():
    data = chain([b"\x00\x81\xa7Entries\xdd\xff\xff\xff\xff"], iter(lambda: b"\x80" * 1000, None))
    stream = tcp_reader.MessageReader(lambda _: next(data), max_message_bytes=1 << 16)
    stream.start_message()
    with pytest.raises(tcp_reader.MalformedError, match="entries|lists and maps"):
        wire.read_request(stream)


def test_invalid_snapshot_request_is_rejected():
    for size in (2**60 + 1, LARGEST):
        with pytest.raises(tcp_reader.MalformedError, match="invalid snapshot size"):
            msgpack_requests.snapshot_size({b"Size": size})
    with pytest.raises(TransportError, match="unknown snapshot version 2"):
        msgpack_requests.decode_install_snapshot({b"SnapshotVersion": 2})
    with pytest.raises(TransportError, match="failed to decode configuration"):
        msgpack_requests.decode_install_snapshot({b"SnapshotVersion": 1, b"Configuration": b"\xc1"})


def test_corrupt_messages_raise_only_transport_errors():
    rng = random.Random(7)
    goldens = [data for name, data in GOLDEN.items() if name.endswith("_request")]
    for _ in range(3000):
        data = bytearray(rng.choice(goldens))
        for _ in range(rng.randint(1, 6)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            read(bytes(data), rng.choice((3, 1000)))
        except TransportError:
            pass


class _InPython(msgpack.fallback.Unpacker):
    """The pure-Python msgpack unpacker as it behaved before 1.2.4."""

    def read_bytes(self, n):
        return bytearray(super().read_bytes(n))


@pytest.mark.parametrize("step", [1, 7, 1 << 20])
def test_entries_and_snapshots_decode_with_pure_python_msgpack(monkeypatch, step):
    monkeypatch.setattr(msgpack, "Unpacker", _InPython)
    logs = [Log(300 + n, 2, data=b"command %d" % n, appended_at=APPENDED_AT) for n in range(40)]
    batch = AppendEntriesRequest(LEADER, 2, 299, 2, logs, 299)
    assert same(read(wire.encode_request(batch), step), batch)

    state = bytes(range(256)) * 100
    stream = reader(wire.encode_request(SNAPSHOT) + state, step)
    call, fields = wire.read_request(stream)
    assert call.decode_request(fields) == SNAPSHOT
    received = b""
    while len(received) < len(state):
        piece = stream.raw(len(state) - len(received))
        assert type(piece) is bytes
        received += piece
        if not piece:
            stream.start_message()
    assert received == state
