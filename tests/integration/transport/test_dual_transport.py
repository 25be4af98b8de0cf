"""The transport of a ``Server``, which uses TCP where the peer supports it and gRPC elsewhere."""

import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from queue import Queue
from types import SimpleNamespace

import grpc
import pytest

from pyraft import Client, TransportError
from pyraft.configuration import Server
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.testing import check_transport
from pyraft.transport import GrpcTransport, Tls, _dual
from pyraft.transport._dual import DualTransport
from pyraft.transport._grpc.codec import METHODS
from tests.support.authorities import Authority
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.project import environment
from tests.support.rpcs import peer_of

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

        def serve(kind, tls=None, bind="127.0.0.1:0", advertise=None):
            transport = stack.enter_context(closing(kind(bind, advertise, tls)))
            transport.serve(Accepting())
            return transport

        yield serve


def call(sender, receiver):
    return sender.call(peer_of(receiver), HEARTBEAT, WAIT_TIMEOUT)


def succeeds(sender, receiver):
    with suppress(TransportError):
        return call(sender, receiver) == ACCEPTED
    return False


def open_pipeline(sender, receiver):
    """Send one request on a new pipeline, and return the pipeline and the queue of its responses and errors."""
    events = Queue()
    pipeline = sender.pipeline(peer_of(receiver), events.put, events.put)
    with suppress(TransportError):
        pipeline.send(HEARTBEAT)
    return pipeline, events


@pytest.mark.nightly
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
    declined_at = sender._pool(peer_of(receiver))._declined_at
    call(sender, receiver)
    assert sender._pool(peer_of(receiver))._declined_at == declined_at > 0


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
        sender.call(Server("b", f"127.0.0.1:{paused.getsockname()[1]}"), HEARTBEAT, EXPIRING_TIMEOUT)
    assert not sender._grpc._peers


def assert_both_protocols_reach(serving, receiver, hosts):
    port = receiver.local_address.rpartition(":")[2]
    for kind in (DualTransport, GrpcTransport):
        sender = serving(kind)
        for host in hosts:
            assert sender.call(Server("b", f"{host}:{port}"), HEARTBEAT, WAIT_TIMEOUT) == ACCEPTED


def loopback_hosts():
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return ["127.0.0.1", "[::1]"]
    return ["127.0.0.1"]


@pytest.mark.parametrize("bind", [":0", "0.0.0.0:0", "[::]:0"])
def test_a_wildcard_accepts_both_protocols_on_both_ip_versions(serving, bind):
    assert_both_protocols_reach(serving, serving(DualTransport, False, bind, "127.0.0.1:0"), loopback_hosts())


def test_a_name_is_bound_on_all_of_its_addresses_until_the_transport_closes(serving, monkeypatch):
    resolve, addresses = socket.getaddrinfo, ["127.0.0.1", "127.0.0.2"]
    try:
        socket.create_server((addresses[1], 0)).close()
    except OSError:
        pytest.skip("needs a second loopback address")

    def getaddrinfo(host, *arguments, **options):
        hosts = addresses if host == "member.test" else [host]
        return [info for one in hosts for info in resolve(one, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    receiver = serving(DualTransport, None, "member.test:0")
    assert_both_protocols_reach(serving, receiver, addresses)
    receiver.close()
    for address in addresses:
        socket.create_server((address, int(receiver.local_address.rpartition(":")[2]))).close()


def test_the_relay_uses_a_loopback_port_without_abstract_sockets(serving, tls, monkeypatch):
    monkeypatch.setattr(_dual, "sys", SimpleNamespace(platform="darwin"))
    sender, receiver = serving(GrpcTransport, tls), serving(DualTransport, tls)
    assert receiver._grpc._target[0] == "127.0.0.1"
    assert call(sender, receiver) == ACCEPTED
    assert open_pipeline(sender, receiver)[1].get(timeout=WAIT_TIMEOUT) == ACCEPTED


def test_the_socket_behind_the_relay_enforces_tls_and_the_caller_filter(serving, ca, tmp_path):
    receiver = serving(DualTransport, ca.tls("member"))
    receiver.caller_filter = lambda names, pem: "it is a client" if names[0] == "client" else None
    target = receiver._grpc._target
    address = f"unix-abstract:{target[1:]}" if isinstance(target, str) else f"127.0.0.1:{target[1]}"
    method = METHODS[AppendEntriesRequest]

    def status(channel):
        with channel:
            send = channel.unary_unary(f"/{method.service}/{method.name}")
            return send.future(method.encode_request(HEARTBEAT), timeout=WAIT_TIMEOUT).code().name

    def secure(tls=None):
        keys = () if tls is None else (tls.private_key, tls.certificate)
        credentials = grpc.ssl_channel_credentials(ca.file.read_bytes(), *keys)
        return grpc.secure_channel(address, credentials, [("grpc.ssl_target_name_override", "127.0.0.1")])

    assert status(grpc.insecure_channel(address)) == "UNAVAILABLE"
    assert status(secure()) == "UNAVAILABLE"
    assert status(secure(Authority(tmp_path, "other").tls("member"))) == "UNAVAILABLE"
    assert status(secure(ca.tls("client"))) == "PERMISSION_DENIED"
    assert receiver._handler.requests == 0
    assert status(secure(ca.tls("peer"))) == "OK"


@pytest.mark.parametrize("kind", [GrpcTransport, DualTransport])
def test_a_grpc_health_check_gets_the_same_response_through_the_relay(serving, kind):
    with grpc.insecure_channel(serving(kind).local_address, [("grpc.enable_http_proxy", 0)]) as channel:
        checked = channel.unary_unary("/grpc.health.v1.Health/Check").future(b"", timeout=WAIT_TIMEOUT)
        assert checked.code() is grpc.StatusCode.UNIMPLEMENTED


CRASH_AFTER_FORK = """
import os, sys
from pyraft.transport._dual import DualTransport

transport = DualTransport("127.0.0.1:0")
transport.serve(None)
print(transport.local_address, flush=True)
input()
if os.fork() == 0:
    print("forked", flush=True)
    sys.stdin.read()
os._exit(0)
"""


def test_a_forked_child_holds_neither_the_port_nor_the_connections_of_a_dead_parent():
    command, pipe = [sys.executable, "-c", CRASH_AFTER_FORK], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, bufsize=0, env=environment()) as parent:
        address = "127.0.0.1", int(parent.stdout.readline().rpartition(b":")[2])
        with socket.create_connection(address, 5) as connection:
            connection.sendall(_dual._PLAIN_PREFACE)
            assert connection.recv(100) == _dual._GREETING
            parent.stdin.write(b"\n")
            assert parent.stdout.readline() == b"forked\n"
            parent.wait(WAIT_TIMEOUT)
            socket.create_server(address).close()
            assert connection.recv(1) == b""


def test_a_peer_that_lost_its_connections_silently_fails_only_one_request(serving):
    sender, receiver = serving(DualTransport), serving(DualTransport)
    pool = sender._pool(peer_of(receiver))
    for pooled in [pool.acquire(sender._runtime.now() + WAIT_TIMEOUT) for _ in range(3)]:
        pool.release(pooled, True)
    for inbound in receiver._inbound:  # As after a power failure, only new connections get a response.
        inbound._dispatch = lambda *request: None
    with pytest.raises(TransportError, match="no response"):
        sender.call(peer_of(receiver), HEARTBEAT, 0.05)
    assert sender.call(peer_of(receiver), HEARTBEAT, 5) == ACCEPTED
