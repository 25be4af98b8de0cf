"""Generated comparisons of the AppendEntries codecs with protobuf, msgpack and the general decoders."""

import dataclasses
import itertools
import random
from collections.abc import Sequence

import msgpack
import pytest

from pyraft import Log, LogType
from pyraft.errors import RaftError, TransportError
from pyraft.log import uvarint
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.transport import raft_transport_pb2 as pb
from pyraft.transport._grpc import entries as grpc_entries
from pyraft.transport._tcp import requests, values
from pyraft.transport._tcp.reader import bytes_reader
from tests.unit.transport.fuzz import mutate

TIME = 1_700_000_000_123_456_789


def number(rng):
    return rng.getrandbits(rng.choice([0, 1, 2, 8, 15, 17, 33, 64]))


def blob(rng):
    return rng.randbytes(rng.choice([0, 0, 0, 1, 31, 32, 128, 256, 5000]))


def header(rng):
    address = rng.choice(["", "a:1", "ü" * 70 + ":1"])
    return RpcHeader(rng.choice(["n1", "n2"]), address, rng.choice([2, 3]))


def entry(rng):
    time = rng.choice([0, 1, -1, 10**9, TIME])
    return Log(
        number(rng), number(rng), rng.choice([LogType.COMMAND, LogType.NOOP]), blob(rng), blob(rng), time
    )


def messages(kind):
    rng = random.Random(0)
    by_type = {
        RpcHeader: header,
        int: number,
        bytes: blob,
        bool: lambda rng: rng.random() < 0.5,
        Sequence[Log]: lambda rng: [entry(rng) for _ in range(rng.randrange(3))],
    }
    for _ in range(500):
        fields = {field.name: by_type[field.type](rng) for field in dataclasses.fields(kind)}
        if kind is AppendEntriesResponse:  # The two parts of a hint are sent together.
            fields["hint_term"] = fields["hint_index"] and (fields["hint_term"] or 1)
        yield kind(**fields), fields


def outcome(function, *arguments):
    try:
        return function(*arguments)
    except RaftError as error:
        return type(error), str(error)


def test_grpc_requests_have_the_bytes_of_protobuf():
    for request, fields in messages(AppendEntriesRequest):
        fields["rpc_header"] = grpc_entries.header_message(fields.pop("header"))
        fields["entries"] = [pb.Log.FromString(log.encoded) for log in request.entries]
        expected = pb.AppendEntriesRequest(leader=request.header.addr.encode(), **fields).SerializeToString()

        assert grpc_entries.encode_append_entries(request) == expected
        decoded = grpc_entries.decode_append_entries(expected)
        assert decoded == dataclasses.replace(request, entries=request.entries or ())


def test_grpc_responses_have_the_bytes_of_protobuf():
    for response, fields in messages(AppendEntriesResponse):
        fields["rpc_header"] = grpc_entries.header_message(fields.pop("header"))
        expected = pb.AppendEntriesResponse(**fields).SerializeToString()

        assert grpc_entries.encode_append_entries_response(response) == expected
        assert grpc_entries.decode_append_entries_response(expected) == response


def test_tcp_requests_have_the_bytes_of_msgpack():
    for request, _ in messages(AppendEntriesRequest):
        extensions = {"Lease": request.lease, "Lineage": request.lineage, "Outcomes": request.outcomes}
        entries = [msgpack.unpackb(requests.encode_log(log), raw=True) for log in request.entries]
        fields = {
            **values.header_map(request.header),
            **{name: value for name, value in extensions.items() if value},
            "Entries": None if request.is_heartbeat else entries,
            "Leader": request.header.addr or None,
            "LeaderCommitIndex": request.leader_commit_index,
            "PrevLogEntry": request.prev_log_entry,
            "PrevLogTerm": request.prev_log_term,
            "Term": request.term,
        }
        expected = msgpack.packb(dict(sorted(fields.items())), use_bin_type=False)

        assert requests.encode_append_entries(request) == expected
        assert requests.decode_append_entries(bytes_reader(expected).append_entries()) == request


def received(encoded):
    return grpc_entries.decode_append_entries(b"\x32" + uvarint(len(encoded)) + encoded).entries[0]


def test_time_of_the_last_entry_is_not_parsed_again():
    assert received(Log(7, 3, data=b"x", appended_at=TIME).encoded)._appended_at == TIME


def test_received_entry_has_the_same_time_as_the_stored_entry():
    rng = random.Random(0)
    edges = [0, 1, 2**31, 2**32 + 1, 2**63, 2**64 - 62_135_596_800, 2**64 - 1, 2**64 + 1]
    parts = [[b"", *(tag + uvarint(edge) for edge in edges)] for tag in (b"\x08", b"\x10")]
    stamps = [seconds + nanos for seconds, nanos in itertools.product(*parts)]
    unusual_ends = [b"", b"\x32\x02\x10\x05", b"\x35\x08\x05\x10\x05", b"\x3b\x3c"]
    samples = [
        b"\x08\x07\x32" + uvarint(len(stamp)) + stamp + end for stamp in stamps for end in unusual_ends
    ]
    compared = 0
    for encoded in samples + [mutate(rng, rng.choice(samples), samples) for _ in range(3000)]:
        try:
            log = received(encoded)
        except TransportError:
            continue
        stored = Log(appended_at=None, encoded=encoded)
        assert outcome(getattr, log, "appended_at") == outcome(getattr, stored, "appended_at"), encoded
        compared += 1
    assert compared > len(samples)


def test_cached_tcp_header_equals_the_validated_header():
    missing = object()
    choices = [missing, None, b"", b"a", b"\xff", 0, 1, True, 1.0, 2**63, [], [1], msgpack.Timestamp(1)]
    for *chosen, leader in itertools.product(choices, choices, choices, [missing, b"b", 1]):
        pairs = zip((b"ID", b"Addr", b"ProtocolVersion", b"Leader"), (*chosen, leader), strict=True)
        fields = {name: value for name, value in pairs if value is not missing}
        assert outcome(values.get_header, fields, b"Leader") == outcome(
            values._decode_header, fields, b"Leader"
        )


def test_cache_of_tcp_headers_is_bounded():
    valid = {b"ID": b"n1", b"Addr": b"a:1", b"ProtocolVersion": 3}
    for name in valid:
        with pytest.raises(TransportError):
            values.get_header({**valid, name: bytes(5000)})
    for version in range(1000):
        values.get_header({**valid, b"ProtocolVersion": version})
    assert values._cached_header.cache_info().currsize <= 256
