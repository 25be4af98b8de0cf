"""Tests that both wire formats carry a follower's request for prompt commit notification."""

import msgpack
import pytest

from pyraft.messages import AppendEntriesResponse, RpcHeader
from pyraft.transport._grpc.entries import decode_append_entries_response, encode_append_entries_response
from pyraft.transport._tcp.responses import decode_append_response, encode_append_response


@pytest.mark.parametrize("awaits_commit", [False, True])
def test_flag_survives_both_encodings(awaits_commit):
    response = AppendEntriesResponse(RpcHeader("n2", "host:7000"), 7, 9, True, awaits_commit=awaits_commit)

    assert decode_append_entries_response(encode_append_entries_response(response)) == response
    assert decode_append_response(msgpack.unpackb(encode_append_response(response), raw=True)) == response
