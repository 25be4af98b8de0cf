"""Tests that a server survives invalid requests, and responds as hashicorp/raft does or disconnects."""

import socket
import tracemalloc
from io import BytesIO

import grpc
import pytest

from pyraft import RaftState
from pyraft.configuration import Configuration, Server
from pyraft.errors import ConfigError, TransportError
from pyraft.messages import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RpcHeader,
    TimeoutNowRequest,
)
from pyraft.transport import GrpcTransport, TcpTransport
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._tcp import codec as tcp_codec
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, Cluster, config, eventually

GO_ERROR_TEXT = "operation not supported with current protocol version"


@pytest.fixture(params=["tcp", "grpc"])
def cluster(request):
    """A single-server cluster that has elected its leader."""
    over = {f"over_{request.param}": True}
    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), **over) as cluster:
        cluster.start()
        cluster.leader()
        cluster.over_tcp = request.param == "tcp"
        yield cluster
        cluster.leader().raft.apply(b"still here").result(30)


@pytest.fixture
def non_member(cluster):
    transport = (TcpTransport if cluster.over_tcp else GrpcTransport)("127.0.0.1:0")
    yield transport
    transport.close()


def requests(header, term):
    return [
        AppendEntriesRequest(header, term, 1000, term - 1, (), 5),
        RequestVoteRequest(header, term, 1000, term),
        RequestPreVoteRequest(header, term, 1000, term),
        TimeoutNowRequest(header, term),
    ]


@pytest.fixture
def keeps_leading(cluster):
    """Assert after the test that the rejected requests did not make the leader step down or change its term."""
    raft = cluster.leader().raft
    roles = raft.leadership_changes()
    term = raft.term
    yield
    raft.apply(b"after it").result(30)
    assert (raft.state, raft.term) == (RaftState.LEADER, term)
    with pytest.raises(TimeoutError):
        roles.get(0)


@pytest.mark.parametrize("version", [-1, 1, 4])
def test_unsupported_protocol_version_gets_the_same_error_as_in_go(
    cluster, non_member, keeps_leading, version
):
    peer = Server("n1", cluster.members["n1"].address)
    header = RpcHeader("n9", "10.0.0.9:7000", version)

    for request in requests(header, 99):
        with pytest.raises(TransportError, match=f"the peer returned an error: {GO_ERROR_TEXT}$"):
            non_member.call(peer, request, 30)
    offer = InstallSnapshotRequest(header, 99, 10, 9, Configuration((Server("n9", "a:1"),)), 1, 5)
    with pytest.raises(TransportError, match=f"the peer returned an error: {GO_ERROR_TEXT}$"):
        non_member.install_snapshot(peer, offer, BytesIO(b"12345"), 30, lambda: False)


def test_out_of_range_term_is_rejected(cluster, non_member, keeps_leading):
    peer = Server("n1", cluster.members["n1"].address)
    header = RpcHeader("n9", "10.0.0.9:7000")

    for request in requests(header, 2**63)[:3]:
        with pytest.raises(TransportError, match="the term is out of range"):
            non_member.call(peer, request, 30)
    for offer in (
        InstallSnapshotRequest(header, 2**63, 10, 9, Configuration((Server("n9", "a:1"),)), 1, 5),
        InstallSnapshotRequest(header, 99, 10, 100, Configuration((Server("n9", "a:1"),)), 1, 5),
    ):
        with pytest.raises(TransportError, match="corrupt request"):
            non_member.install_snapshot(peer, offer, BytesIO(b"12345"), 30, lambda: False)


def test_error_has_the_same_wire_format_as_in_go(cluster):
    request = requests(RpcHeader("n9", "10.0.0.9:7000", 9), 99)[1]
    address = cluster.members["n1"].address
    if cluster.over_tcp:
        host, _, port = address.rpartition(":")
        with socket.create_connection((host, int(port)), timeout=30) as connection:
            connection.sendall(tcp_codec.encode_request(request))
            assert connection.recv(1000) == b"\xda\x00\x35" + GO_ERROR_TEXT.encode() + b"\xc0"
        return
    with grpc.insecure_channel(address) as channel, pytest.raises(grpc.RpcError) as raised:
        method = grpc_codec.METHODS[RequestVoteRequest]
        channel.unary_unary(method.path)(method.encode_request(request), timeout=30)
    assert (raised.value.code(), raised.value.details()) == (grpc.StatusCode.UNKNOWN, GO_ERROR_TEXT)


def test_a_candidate_of_another_cluster_gets_no_vote_and_changes_no_term(cluster, non_member):
    server = cluster.members["n1"]
    peer = Server("n1", server.address)
    term = server.raft.term

    for request in requests(RpcHeader("of-another-cluster", "10.0.0.9:7000"), 99)[1:3]:
        assert not non_member.call(peer, request, 30).granted
    assert server.raft.term == term


def test_leader_of_another_cluster_is_rejected_with_a_reason(cluster, non_member, keeps_leading):
    server = cluster.members["n1"]
    peer = Server("n1", server.address)
    header = RpcHeader("of-another-cluster", "10.0.0.9:7000")
    server.raft.barrier().result(30)  # A new leader appends its no-op after it has published its role.
    last = server.raft.last_index

    for _ in range(2):
        with pytest.raises(TransportError, match="two clusters use the address of n1"):
            non_member.call(peer, requests(header, 99)[0], 30)
    assert server.raft.last_index == last


@pytest.mark.parametrize("address", ["nonsense", "host:port", "10.0.0.1:99999", "[::1", ":", "a b:1"])
def test_adding_a_member_with_an_invalid_address_is_rejected(cluster, address):
    leader = cluster.leader()
    with pytest.raises(ConfigError, match="'n2' cannot be a member"):
        leader.raft.add_nonvoter("n2", address).result(30)
    leader.raft.apply(b"x").result(30)
    assert [member.id for member in leader.raft.get_configuration().result(0).servers] == ["n1"]


GARBAGE = {
    "an unknown call": b"\x05\x80",
    "two gigabytes": b"\x01\x81\xa1x\xdb\x7f\xff\xff\xff" + bytes(100_000),
    "two gigabytes of entries": b"\x00\x81\xa7Entries\xdd\x7f\xff\xff\xff" + b"\x80" * 100_000,
    "another protocol": b"GET / HTTP/1.1\r\n\r\n",
    "half a message": b"\x01\x81\xa1x",
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE)
def test_garbage_closes_the_connection_and_uses_bounded_memory(garbage):
    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), over_tcp=True) as cluster:
        cluster.start()
        leader = cluster.leader()
        host, _, port = leader.address.rpartition(":")
        tracemalloc.start()
        try:
            with socket.create_connection((host, int(port)), timeout=30) as connection:
                connection.sendall(garbage)
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(1000):
                    pass
            eventually(lambda: not len(leader.raft._transport._inbound), "the connection is closed")
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        assert peak < 4 * 1024 * 1024
        leader.raft.apply(b"still here").result(30)


def test_the_largest_size_probe_gets_a_response(cluster, non_member):
    """An error would count as a lost packet."""
    server = cluster.members["n1"]
    probe = AppendEntriesRequest(RpcHeader("n1", server.address), 0, 1, 1, outcomes=b"\xff" * 9000)

    assert not non_member.call(Server("n1", server.address), probe, 30).success
