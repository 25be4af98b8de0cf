"""Tests that a server handles no request from itself or from another cluster, even one with the same member IDs."""

import io
import pickle
from contextlib import ExitStack
from dataclasses import asdict, replace
from typing import get_args

import pytest

from pyraft import Raft
from pyraft.configuration import Server
from pyraft.errors import ConfigError, ForeignLogError, NotDeliveredError
from pyraft.messages import (
    AnyRequest,
    AppendEntriesRequest,
    InstallSnapshotRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RpcHeader,
)
from pyraft.raft import RaftInternals
from pyraft.testing.conformance.fields import samples
from pyraft.transport import BytesTransport, GrpcTransport, InmemNetwork, InmemTransport, TcpTransport
from pyraft.transport.base import OtherClusterError, WrongServerError, check_sender
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Recorder, config, eventually, settle


class NamedTransport(BytesTransport):
    """A transport that resolves an address through ``dns`` once, and again only after ``forget``."""

    def __init__(self, handlers, address):
        self.handlers, self.local_address = handlers, address
        self.dns, self.connections = {}, {}

    def listen(self, handler):
        self.handlers[self.local_address] = handler

    def request(self, address, data, timeout):
        return self.handlers[self.connections.setdefault(address, self.dns.get(address, address))](data)

    def forget(self, peer):
        self.connections.pop(peer.address, None)

    def close(self):
        self.handlers.pop(self.local_address, None)


@pytest.fixture
def start(tmp_path):
    handlers, network = {}, InmemNetwork()
    transports = {
        "bytes": lambda name: NamedTransport(handlers, name),
        "inmem": lambda name: InmemTransport(network, name),
        "tcp": lambda name: TcpTransport("127.0.0.1:0"),
        "grpc": lambda name: GrpcTransport("127.0.0.1:0"),
    }

    def start(name, kind="bytes"):
        """Start the server "cluster.id". An n1 founds its cluster, and the others wait to be added."""
        id, transport = name.partition(".")[2], transports[kind](name)
        options = {"bootstrap": {id: transport.local_address}} if id == "n1" else {}
        settings = config(STABLE_TIMEOUT if id == "n1" else 5.0, trailing_logs=0, allow_new_cluster=True)
        raft = Raft.open(
            tmp_path / name, id=id, fsm=Recorder(), transport=transport, config=settings, **options
        )
        stack.enter_context(raft)
        if id == "n1":
            settle([raft])
            raft.apply(b"first").result(WAIT_TIMEOUT)
        return raft

    with ExitStack() as stack:
        yield start


def add_follower(start, leader, name):
    follower = start(name)
    leader.add_nonvoter("n2", name).result(WAIT_TIMEOUT)
    follower.read_index(timeout=WAIT_TIMEOUT).result()
    return follower


def misdirect(raft, address, target):
    raft._transport.dns[address] = raft._transport.connections[address] = target


def reports_other_cluster(raft):
    return "another cluster answers at this address" in " ".join(raft.status().problems)


@pytest.mark.parametrize("transport", ["bytes", "inmem", "tcp", "grpc"])
def test_every_kind_of_request_is_rejected(start, transport):
    ours, theirs = start("ours.n1", transport), start("theirs.n1", transport)
    node, peer = ours._node.context, Server("n1", theirs._transport.local_address)
    before = theirs._state.hard_state, theirs._state.log.last

    for kind in get_args(AnyRequest):
        request = samples(kind, header=node.header)[0]
        if kind is InstallSnapshotRequest:
            request = replace(request, size=1, snapshot_version=1).name_cluster(node.state.cluster_id)
            response = node.transport.install_snapshot(peer, request, io.BytesIO(b"x"), WAIT_TIMEOUT, bool)
        else:
            try:
                response = node.call(peer, request, WAIT_TIMEOUT)
            except OtherClusterError:
                continue
        assert response == type(response)(response.header, request.term, foreign=True)

    assert (theirs._state.hard_state, theirs._state.log.last) == before
    theirs.answer_with(bytes.upper)
    assert isinstance(ours.ask("n1", b"a", address=peer.address).exception(), NotDeliveredError)
    assert ours.ask("", b"a", address=peer.address).result() == b"A"


@pytest.mark.parametrize("transport", ["bytes", "inmem", "tcp", "grpc"])
def test_server_grants_nothing_to_itself(start, transport):
    raft = start("ours.n1", transport)
    node, term, last = raft._node.context, raft.term, raft.last_index
    header, peer = node.header, Server("n2", node.header.addr)
    snapshot = InstallSnapshotRequest(header, term, last, term, node.state.configuration, 1, 1)

    responses = [node.transport.install_snapshot(peer, snapshot, io.BytesIO(b"x"), WAIT_TIMEOUT, bool)]
    for request in (
        AppendEntriesRequest(header, term),
        AppendEntriesRequest(header, term, last, term),
        RequestPreVoteRequest(header, term + 1, last, term),
        RequestVoteRequest(header, term, last, term),
    ):
        responses.append(node.transport.call(peer, request, WAIT_TIMEOUT))

    for response in responses:
        assert response == type(response)(header, 0)
        with pytest.raises(WrongServerError, match="but n1 responded"):
            check_sender(peer, response)
    raft.barrier().result(WAIT_TIMEOUT)
    assert raft.term == term


def test_leader_with_the_same_id_at_another_address_is_reported(start, caplog):
    raft = start("ours.n1")
    heartbeat = AppendEntriesRequest(RpcHeader("n1", "copy.n1"), raft.term)

    raft._transport.call(Server("n2", "ours.n1"), heartbeat, WAIT_TIMEOUT)

    assert "found another leader in the same term: id=n1" in caplog.text


@pytest.mark.quick
def test_reading_follower_drops_a_connection_to_the_wrong_member(start):
    follower = add_follower(start, start("ours.n1"), "ours.n2")
    follower._transport.connections["ours.n1"] = "ours.n2"

    follower.read_index(timeout=WAIT_TIMEOUT).result()

    assert "expected n1 at ours.n1, but n2 responded" in " ".join(follower.status().problems)


def test_rejected_command_is_forwarded_again_to_the_right_cluster(start):
    ours, theirs = start("ours.n1"), start("theirs.n1")
    follower = add_follower(start, ours, "ours.n2")
    follower.apply(b"passes the probe", forward=True).result(WAIT_TIMEOUT)
    our_index, their_index = ours.commit_index, theirs.commit_index
    misdirect(follower, "ours.n1", "theirs.n1")

    future = follower.apply(b"paid", forward=True)
    eventually(lambda: reports_other_cluster(follower), "the follower reports the other cluster")
    follower._transport.dns.clear()

    future.result(WAIT_TIMEOUT)
    assert (ours.commit_index, theirs.commit_index) == (our_index + 1, their_index)


def test_read_timeout_names_the_other_cluster(start):
    ours, _ = start("ours.n1"), start("theirs.n1")
    follower = add_follower(start, ours, "ours.n2")
    misdirect(follower, "ours.n1", "theirs.n1")

    eventually(lambda: "another cluster answers" in str(follower.read_index(timeout=0.1).exception()))


def test_leader_at_a_wrong_address_disturbs_nobody_and_returns(start):
    ours, theirs = start("ours.n1"), start("theirs.n1")
    add_follower(start, ours, "ours.n2")
    stranger = add_follower(start, theirs, "theirs.n2")

    misdirect(ours, "ours.n2", "theirs.n2")
    eventually(lambda: reports_other_cluster(ours), "the leader reports the other cluster")

    assert "directory" not in " ".join(ours.status().problems)
    stranger.apply(b"its leader has the same ID and term", forward=True).result(WAIT_TIMEOUT)
    assert stranger.status().problems == ()
    ours._transport.dns.clear()
    eventually(lambda: not ours.status().problems, "the leader reaches its follower again")


def test_membership_changes_reject_an_address_in_another_cluster(start):
    ours, theirs = start("ours.n1"), start("theirs.n1")
    add_follower(start, ours, "ours.n2")
    add_follower(start, theirs, "theirs.n2")

    with pytest.raises(ConfigError, match="another cluster answers"):
        ours.add_nonvoter("n2", "theirs.n2").result(WAIT_TIMEOUT)
    with pytest.raises(ForeignLogError, match="another cluster answers"):
        ours.add_voter("n3", "theirs.n2").result(WAIT_TIMEOUT)


@pytest.mark.parametrize("compacts", [False, True])
def test_restarted_server_knows_its_cluster_without_a_leader(start, compacts):
    leader = start("ours.n1")
    cluster_id = RaftInternals(leader).cluster_id
    if compacts:
        leader.snapshot().result(WAIT_TIMEOUT)
    follower = add_follower(start, leader, "ours.n2")
    for raft in (leader, follower):
        raft.shutdown().result(WAIT_TIMEOUT)

    assert RaftInternals(start("ours.n2")).cluster_id == cluster_id != b""
    assert RaftInternals(start("ours.n3")).cluster_id == b""


@pytest.mark.parametrize("kind", get_args(AnyRequest))
@pytest.mark.parametrize("encode", [asdict, pickle.dumps])
def test_generic_codecs_send_nothing_that_an_earlier_release_would_reject(kind, encode):
    request = samples(kind, header=RpcHeader("n1"))[1]
    assert "cluster" not in repr(encode(request.name_cluster(b"cluster")))
