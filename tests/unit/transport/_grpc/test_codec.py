"""Tests that gRPC messages match the Go library's encoding byte for byte."""

import random
from pathlib import Path

import pytest

from pyraft.configuration import Configuration
from pyraft.errors import TransportError
from pyraft.log import Log, LogType, decode_log
from pyraft.messages import (
    AppendEntriesRequest,
    AskRequest,
    AskResponse,
    InstallSnapshotRequest,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestPreVoteRequest,
    RequestVoteResponse,
    RpcHeader,
    StandingRequest,
    StandingResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._grpc import codec as wire_snapshots
from pyraft.transport._grpc import entries as grpc_entries
from pyraft.transport._grpc.codec import METHODS, PIPELINE
from tests.support.grpc_messages import (
    ALL_LOGS,
    APPEND,
    EMPTY,
    GO_ZERO_TIME,
    HEADER,
    LARGEST,
    LOGS,
    MEMBERS,
    PRE_VOTE,
    REQUESTS,
    RESPONSES,
    SNAPSHOT_REQUESTS,
    SNAPSHOT_RESPONSES,
    TIMEOUT_NOW,
    VOTE,
)

GOLDEN = {
    name: b"" if text == "-" else bytes.fromhex(text)
    for name, text in (
        line.split()
        for line in (Path(__file__).parents[1] / "golden_grpc.txt").read_text().splitlines()
        if not line.startswith("#")
    )
}


# Messages that Go may send but pyraft never does.
ONLY_FROM_GO = {
    "request_vote_response_peers",
    "timeout_now_response_no_header",
    "install_snapshot_request",  # its configuration is truncated
    "install_snapshot_request_version_0",
}


def as_read(log):
    """Return ``log`` as it is decoded: Go's zero time becomes an unknown time."""
    if log.appended_at != GO_ZERO_TIME:
        return log
    return Log(log.index, log.term, log.type, log.data, log.extensions)


def test_every_golden_line_is_checked():
    ours = LOGS | REQUESTS | RESPONSES | SNAPSHOT_REQUESTS | SNAPSHOT_RESPONSES
    assert GOLDEN.keys() == ours.keys() | ONLY_FROM_GO | {"install_snapshot_request_data"}


@pytest.mark.parametrize("name", LOGS)
def test_an_entry_is_encoded_as_go_does(name):
    assert LOGS[name].encoded == GOLDEN[name]


@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_is_encoded_as_go_does_and_decoded_back(name):
    method, request = REQUESTS[name]
    assert method.encode_request(request) == GOLDEN[name]
    decoded = method.decode_request(GOLDEN[name])
    assert type(decoded) is type(request)
    if isinstance(request, AppendEntriesRequest):
        assert list(decoded.entries) == [as_read(log) for log in request.entries]
        assert [log.encoded for log in decoded.entries] == [log.encoded for log in request.entries]
        decoded = AppendEntriesRequest(
            decoded.header,
            decoded.term,
            decoded.prev_log_entry,
            decoded.prev_log_term,
            request.entries,
            decoded.leader_commit_index,
        )
    assert decoded == request


@pytest.mark.parametrize("name", RESPONSES)
def test_a_response_is_encoded_as_go_does_and_decoded_back(name):
    method, response = RESPONSES[name]
    assert method.encode_response(response) == GOLDEN[name]
    assert method.decode_response(GOLDEN[name]) == response


def test_go_only_messages_are_decoded():
    assert VOTE.decode_response(GOLDEN["request_vote_response_peers"]) == RequestVoteResponse(HEADER, 3, True)
    assert TIMEOUT_NOW.decode_response(b"") == TimeoutNowResponse(EMPTY)


@pytest.mark.parametrize("name", SNAPSHOT_REQUESTS)
def test_snapshot_request_matches_go(name):
    request = SNAPSHOT_REQUESTS[name]
    assert wire_snapshots.encode_install_snapshot(request) == GOLDEN[name]
    assert wire_snapshots.decode_install_snapshot(GOLDEN[name]) == (request, b"")


@pytest.mark.parametrize("name", SNAPSHOT_RESPONSES)
def test_snapshot_response_matches_go(name):
    response = SNAPSHOT_RESPONSES[name]
    assert wire_snapshots.encode_install_snapshot_response(response) == GOLDEN[name]
    assert wire_snapshots.decode_install_snapshot_response(GOLDEN[name]) == response


def test_snapshot_chunk_matches_go():
    assert wire_snapshots.encode_snapshot_chunk(b"chunk") == GOLDEN["install_snapshot_request_data"]
    assert wire_snapshots.decode_snapshot_chunk(GOLDEN["install_snapshot_request_data"]) == b"chunk"
    assert wire_snapshots.decode_snapshot_chunk(
        wire_snapshots.encode_snapshot_chunk(bytes(200_000))
    ) == bytes(200_000)


def test_the_first_message_of_a_snapshot_may_carry_bytes():
    request = SNAPSHOT_REQUESTS["install_snapshot_request_full"]
    data = GOLDEN["install_snapshot_request_full"] + wire_snapshots.encode_snapshot_chunk(b"first")
    assert wire_snapshots.decode_install_snapshot(data) == (request, b"first")


def test_version_0_snapshot_builds_configuration_from_peers():
    request, _ = wire_snapshots.decode_install_snapshot(GOLDEN["install_snapshot_request_version_0"])
    voters = Configuration.of_voters({"10.0.0.1:7000": "10.0.0.1:7000", "10.0.0.3:7000": "10.0.0.3:7000"})
    assert request == InstallSnapshotRequest(HEADER, 3, 12, 2, voters, 12, 7, snapshot_version=0)
    # Re-encoding reproduces Go's bytes.
    assert wire_snapshots.encode_install_snapshot(request) == GOLDEN["install_snapshot_request_version_0"]


def announced(**fields):
    message = grpc_codec.pb.InstallSnapshotRequest.FromString(GOLDEN["install_snapshot_request_full"])
    for name, value in fields.items():
        setattr(message, name, value)
    return message.SerializeToString()


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (announced(size=-1), "-1 bytes"),
        (announced(size=2**63 - 1), "invalid snapshot size"),
        (announced(configuration=b"\x81"), "failed to decode configuration"),
        (announced(configuration=b""), "failed to decode configuration"),
        (announced(snapshot_version=0, peers=b""), "failed to decode peers"),
        (announced(snapshot_version=0, peers=b"\xa2a1"), "failed to decode peers"),
        (announced(snapshot_version=0, peers=b"\x92\xa2a1\x07"), "failed to decode peers"),
        (announced(snapshot_version=0, peers=b"\x91\xa1\xff"), "failed to decode peers"),
        (announced(snapshot_version=2), "unknown snapshot version 2.*upgrade"),
        (announced(snapshot_version=-1), "unknown snapshot version -1"),
        (b"\xff", "InstallSnapshotRequest"),
    ],
)
def test_invalid_snapshot_request_raises_transport_error_with_reason(data, text):
    with pytest.raises(TransportError, match=text):
        wire_snapshots.decode_install_snapshot(data)


@pytest.mark.parametrize("size", [-1, 2**61, 2**64])
def test_a_snapshot_of_an_impossible_size_is_not_sent(size):
    with pytest.raises(TransportError, match="invalid snapshot size"):
        wire_snapshots.encode_install_snapshot(InstallSnapshotRequest(HEADER, 3, 12, 2, MEMBERS, 4, size))


@pytest.mark.parametrize(
    ("path", "request_", "answer"),
    [
        ("/PyRaft/Standing", StandingRequest(HEADER), StandingResponse(HEADER, 7, 42)),
        (
            "/PyRaft/Standing",
            StandingRequest(HEADER, MEMBERS),
            StandingResponse(HEADER, 7, 42, MEMBERS, MEMBERS),
        ),
        ("/PyRaft/ReadIndex", ReadIndexRequest(HEADER, 7), ReadIndexResponse(HEADER, 7, LARGEST)),
        ("/PyRaft/Ask", AskRequest(HEADER, "n2", b"\x00\xff"), AskResponse(HEADER, b"\xff", "é")),
    ],
)
def test_pyraft_specific_rpcs_round_trip(path, request_, answer):
    method = METHODS[type(request_)]
    assert method.path == path
    assert method.decode_request(method.encode_request(request_)) == request_
    assert method.decode_response(method.encode_response(answer)) == answer


def test_timeout_now_term_uses_field_unknown_to_go():
    request = TimeoutNowRequest(HEADER, LARGEST)
    data = TIMEOUT_NOW.encode_request(request)
    assert TIMEOUT_NOW.decode_request(data) == request
    # The fields that Go knows come first, unchanged, followed by field 1001 as a varint.
    assert data.removeprefix(GOLDEN["timeout_now_request"]).startswith(b"\xc8\x3e")


def test_rpc_paths_match_go():
    assert {method.path for method in METHODS.values()} | {PIPELINE.path} == {
        "/RaftTransport/AppendEntries",
        "/RaftTransport/AppendEntriesPipeline",
        "/RaftTransport/RequestVote",
        "/RaftTransport/RequestPreVote",
        "/RaftTransport/TimeoutNow",
        "/PyRaft/Standing",
        "/PyRaft/ReadIndex",
        "/PyRaft/Ask",
    }


def test_received_entries_keep_original_bytes():
    # The fields are out of order and one is unknown, but the entry and its bytes are preserved.
    odd = b"\x22\x02hi" + b"\xc2\x3e\x01x" + b"\x10\x02" + b"\x08\x05"
    data = APPEND.encode_request(AppendEntriesRequest(HEADER, 3, 4, 2, (Log(encoded=odd),), 4))

    (log,) = APPEND.decode_request(data).entries

    assert log == Log(5, 2, LogType.COMMAND, b"hi")
    assert log.encoded == odd
    assert decode_log(log.encoded) == log


def test_received_entries_are_forwarded_unchanged():
    first = APPEND.encode_request(AppendEntriesRequest(HEADER, 3, 6, 2, ALL_LOGS, 5))
    assert APPEND.encode_request(APPEND.decode_request(first)) == first


def test_entry_timestamp_is_decoded_on_access():
    data = GOLDEN["append_entries_request"]
    times = [log.appended_at for log in APPEND.decode_request(data).entries]
    assert times == [as_read(log).appended_at for log in ALL_LOGS]
    assert 0 in times


def test_a_message_without_header_has_an_empty_one():
    assert APPEND.decode_request(b"\x10\x03").header == EMPTY
    assert APPEND.decode_response(b"\x10\x03").header == EMPTY


def test_the_sender_falls_back_to_its_address():
    by_address = RpcHeader("", "10.0.0.1:7000", 2)
    assert PRE_VOTE.decode_request(
        PRE_VOTE.encode_request(RequestPreVoteRequest(by_address, 1, 0, 0))
    ).header == (RpcHeader("10.0.0.1:7000", "10.0.0.1:7000", 2))
    only_leader = b"\x10\x03\x1a\x0d10.0.0.1:7000"
    assert APPEND.decode_request(only_leader).header.addr == "10.0.0.1:7000"


def test_unknown_entry_type_raises_transport_error_with_advice():
    data = APPEND.encode_request(AppendEntriesRequest(HEADER, 3, entries=(Log(encoded=b"\x08\x01\x18\x09"),)))
    with pytest.raises(TransportError, match=r"unknown entry type 9.*upgrade"):
        APPEND.decode_request(data)


def test_non_utf8_id_raises_transport_error():
    with pytest.raises(TransportError, match="UTF-8"):
        TIMEOUT_NOW.decode_request(b"\x0a\x03\x12\x01\xff")


DECODERS = {
    **{f"{m.name}_request": m.decode_request for m in [*METHODS.values(), PIPELINE]},
    **{f"{m.name}_response": m.decode_response for m in [*METHODS.values(), PIPELINE]},
    "InstallSnapshot_request": wire_snapshots.decode_install_snapshot,
    "InstallSnapshot_data": wire_snapshots.decode_snapshot_chunk,
    "InstallSnapshot_response": wire_snapshots.decode_install_snapshot_response,
}


@pytest.mark.parametrize("name", DECODERS)
def test_garbage_is_a_transport_error_and_never_another_exception(name):
    rng = random.Random(7)
    samples = [rng.randbytes(rng.randrange(1, 60)) for _ in range(500)]
    for data in GOLDEN.values():  # truncated, or with one byte changed
        samples += [data[:cut] for cut in range(0, len(data), 7)]
        for _ in range(20):
            if data:
                at = rng.randrange(len(data))
                samples.append(data[:at] + rng.randbytes(1) + data[at + 1 :])
    refused = 0
    for data in samples:
        try:
            DECODERS[name](data)
        except TransportError:
            refused += 1
    assert refused > 100


def test_entries_are_not_encoded_again_for_each_follower(monkeypatch):
    encoded = []
    monkeypatch.setattr("pyraft.log.encode_log", lambda log: encoded.append(log.index) or b"\x08\x01")
    logs = [Log(i, 1, LogType.COMMAND, b"x") for i in range(1, 4)]
    for _follower in range(3):
        grpc_entries.encode_append_entries(AppendEntriesRequest(HEADER, 1, entries=logs))
    assert encoded == [1, 2, 3]
