"""The transport of a ``Server``, which uses TCP where the peer supports it and gRPC elsewhere."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing, suppress
from queue import SimpleQueue

import pytest

from pyraft import Client, TransportError
from pyraft.configuration import Server
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.testing import check_transport
from pyraft.transport import GrpcTransport, Tls, _dual
from pyraft.transport._dual import DualTransport
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running

HEARTBEAT = AppendEntriesRequest(RpcHeader("a", "127.0.0.1:1"), 7, 0, 0, (), 0)
ACCEPTED = AppendEntriesResponse(RpcHeader("b", "127.0.0.1:2"), 7, 0, True)


class Accepting:
    def __init__(self):
        self.requests = 0

    def receive(self, rpc):
        self.requests += 1
        rpc.respond(ACCEPTED)


@pytest.fixture
def ca(tmp_path):
    return Authority(tmp_path, "members")


@pytest.fixture(params=["plain", "tls"])
def tls(request):
    return request.getfixturevalue("ca").tls("member") if request.param == "tls" else None


@pytest.fixture
def serving():
    with ExitStack() as stack:

        def serve(kind, tls=None, bind="127.0.0.1:0"):
            transport = stack.enter_context(closing(kind(bind, tls=tls)))
            transport.serve(Accepting())
            return transport

        yield serve


def peer(transport):
    return Server("b", transport.local_address)


def call(sender, receiver):
    return sender.call(peer(receiver), HEARTBEAT, WAIT_TIMEOUT)


def succeeds(sender, receiver):
    with suppress(TransportError):
        return call(sender, receiver) == ACCEPTED
    return False


def open_pipeline(sender, receiver):
    """Send one request on a new pipeline, and return the pipeline and the queue of its responses and errors."""
    events = SimpleQueue()
    pipeline = sender.pipeline(peer(receiver), events.put, events.put)
    with suppress(TransportError):
        pipeline.send(HEARTBEAT)
    return pipeline, events


@pytest.mark.slow
@pytest.mark.parametrize("sender", [DualTransport, GrpcTransport])
def test_the_transport_contracts_hold_over_tcp_and_over_the_relay(sender):
    check_transport(lambda: (sender("127.0.0.1:0"), DualTransport("127.0.0.1:0")))


def test_members_of_a_cluster_use_only_tcp(tmp_path, tls, monkeypatch):
    relayed = []
    monkeypatch.setattr(_dual._RelayedGrpc, "relay", lambda *arguments: relayed.append(arguments))
    with running(tmp_path, tls=tls) as servers:
        for server in servers:
            with Client(server.clients, tls=tls, timeout=WAIT_TIMEOUT) as client:
                client.put("colour", b"red").result()
                assert client.get("colour").result().value == b"red"
        assert not relayed


def test_the_protocol_follows_a_peer_through_an_upgrade_and_a_rollback(serving, tls, monkeypatch):
    monkeypatch.setattr(_dual, "_RENEGOTIATE_AFTER_FAILURE_SECONDS", 0.0)
    sender, receiver = serving(DualTransport, tls), serving(GrpcTransport, tls)
    assert call(sender, receiver) == ACCEPTED
    assert receiver._handler.requests == 1
    for kind in (DualTransport, GrpcTransport):
        _, events = open_pipeline(sender, receiver)
        assert events.get(timeout=WAIT_TIMEOUT) == ACCEPTED
        receiver.close()
        assert isinstance(events.get(timeout=WAIT_TIMEOUT), TransportError)
        receiver = serving(kind, tls, receiver.local_address)
        eventually(lambda receiver=receiver: succeeds(sender, receiver), "the peer responds")
        assert bool(sender._grpc._peers) == (kind is GrpcTransport)


def test_a_pipeline_that_an_old_peer_declines_is_reopened_over_grpc(serving):
    sender, receiver = serving(DualTransport), serving(GrpcTransport)
    assert isinstance(open_pipeline(sender, receiver)[1].get(timeout=WAIT_TIMEOUT), TransportError)
    assert open_pipeline(sender, receiver)[1].get(timeout=WAIT_TIMEOUT) == ACCEPTED


def test_an_old_peer_is_not_offered_tcp_for_every_request(serving):
    sender, receiver = serving(DualTransport), serving(GrpcTransport)
    call(sender, receiver)
    declined_at = sender._pool(peer(receiver))._declined_at
    call(sender, receiver)
    assert sender._pool(peer(receiver))._declined_at == declined_at > 0


def test_the_caller_filter_sees_the_same_certificate_on_both_protocols(serving, ca):
    names = "subjectAltName=DNS:host.example,IP:127.0.0.1,IP:::1,URI:spiffe://cluster/a,email:a@host.example"
    caller = Tls.from_files(*ca.issue("caller", names), ca.file)
    receiver, seen = serving(DualTransport, ca.tls("member")), []
    receiver.caller_filter = lambda names, pem: seen.append((tuple(names), pem))
    for kind in (DualTransport, GrpcTransport):
        call(serving(kind, caller), receiver)
    assert len(seen) > 1 and len(set(seen)) == 1


def test_a_new_caller_filter_applies_to_open_tcp_connections(serving, ca):
    sender, receiver = serving(DualTransport, ca.tls("a")), serving(DualTransport, ca.tls("b"))
    call(sender, receiver)
    receiver.caller_filter = lambda names, pem: f"{names[0]} is a client"
    assert not succeeds(sender, receiver)
    with pytest.raises(TransportError, match="PERMISSION_DENIED: a is a client"):
        call(sender, receiver)
    assert receiver._handler.requests == 1


@pytest.mark.parametrize("caller", ["without tls", "of the client ca"])
def test_a_caller_without_a_member_certificate_is_rejected(serving, ca, tmp_path, caller):
    clients = Authority(tmp_path, "clients")
    tls = None if caller == "without tls" else Tls.from_files(*clients.issue("client"), ca.file)
    receiver = serving(DualTransport, ca.tls("member", client_ca=clients.file))
    with pytest.raises(TransportError, match="unreachable"):
        call(serving(DualTransport, tls), receiver)
    assert receiver._handler.requests == 0


def test_a_paused_peer_is_reported_and_not_mistaken_for_an_old_one(serving):
    sender = serving(DualTransport)
    with socket.create_server(("127.0.0.1", 0)) as paused, pytest.raises(TransportError, match="is paused"):
        sender.call(Server("b", f"127.0.0.1:{paused.getsockname()[1]}"), HEARTBEAT, 0.2)
    assert not sender._grpc._peers
