"""Tests for the rules and the encodings of the generations of data directories."""

import pytest

from pyraft import Configuration
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.generations import (
    decode_generations,
    encode_generations,
    is_founder,
    merged,
    worth_sending,
)
from pyraft.core.state.generations import KnownGenerations
from pyraft.errors import CorruptStoreError
from pyraft.messages import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    ReadIndexRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RpcHeader,
)
from pyraft.transport import decode_message, encode_message
from pyraft.transport._grpc import codec

GENERATIONS = {"é": LogPosition(2**62, 2**63), "n1": LogPosition(2, 3)}
ENCODED = encode_generations(GENERATIONS)
HEADER = RpcHeader("n1", "n1:7000")
MEMBERS = Configuration.of_voters({"n1": "n1:7000"})


def test_stored_format_stays_readable():
    record = bytes.fromhex("0000000000000002 0000000000000003 0002") + b"n1"

    assert decode_generations(record) == {"n1": LogPosition(2, 3)}
    assert ENCODED.startswith(record) and decode_generations(ENCODED) == GENERATIONS


@pytest.mark.parametrize("record", [ENCODED[:5], ENCODED[:19], ENCODED[:-1], ENCODED[:-1] + b"\xff"])
def test_corrupt_record_is_refused_with_the_remedy(record):
    with pytest.raises(CorruptStoreError, match=r"generations.*empty"):
        KnownGenerations(record, print)


def test_generation_never_decreases():
    reported = {"n1": LogPosition(1, 9), "n2": LogPosition(1, 5)}

    assert merged(GENERATIONS, reported) == GENERATIONS | {"n2": LogPosition(1, 5)}


def test_request_names_every_member_and_only_the_latest_of_many_former_ones():
    former = {f"old{number}": LogPosition(3, number) for number in range(1000)}

    sent = worth_sending(former | {"n1": LogPosition(2, 3)}, MEMBERS)

    assert {"n1", "old999"} <= sent.keys() and len(sent) < 10


def test_request_names_a_former_member_as_soon_as_it_is_listed_again():
    former = {f"old{number}": LogPosition(3, number) for number in range(1000)}
    known = KnownGenerations(encode_generations(former), print)
    assert "old0" not in decode_generations(known.encode(MEMBERS))

    assert "old0" in decode_generations(known.encode(Configuration.of_voters({"old0": "old0:7000"})))


@pytest.mark.parametrize(
    ("has_voted", "voters", "first_of_term", "expected"),
    [(True, 3, 2, True), (True, 3, 9, True), (True, 2, 2, True), (True, 2, 3, False), (False, 3, 2, False)],
)
def test_only_a_voter_of_a_first_leader_needs_no_admission(has_voted, voters, first_of_term, expected):
    assert is_founder(has_voted, voters, first_of_term) is expected


@pytest.mark.parametrize("cluster_id", [b"", b"cluster"])
@pytest.mark.parametrize(
    "message",
    [
        AppendEntriesRequest(HEADER, 2, lineage=b"a", lease=1, outcomes=b"b"),
        RequestVoteRequest(HEADER, 2, 3, 2),
        RequestPreVoteRequest(HEADER, 2, 3, 2),
        ReadIndexRequest(HEADER, 2),
        InstallSnapshotRequest(HEADER, 2, 3, 2, MEMBERS, 1, 0),
    ],
    ids=lambda message: type(message).__name__,
)
def test_each_codec_carries_the_generations(message, cluster_id):
    message.name_cluster(cluster_id).name_generations(ENCODED)
    decoded = [decode_message(encode_message(message))]
    if isinstance(message, InstallSnapshotRequest):
        decoded.append(codec.decode_install_snapshot(codec.encode_install_snapshot(message))[0])
    else:
        methods = [codec.METHODS[type(message)]]
        methods += [codec.PIPELINE, codec.HEARTBEATS] if isinstance(message, AppendEntriesRequest) else []
        decoded += [method.decode_request(method.encode_request(message)) for method in methods]

    assert all(each.term == 2 and each.generations == ENCODED for each in decoded)
