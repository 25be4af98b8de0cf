"""Behavior that the gRPC and TCP transports have in common."""

import io
from contextlib import closing, suppress
from queue import Queue

import pytest

from pyraft.configuration import Server
from pyraft.errors import ConfigError, TransportError
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from tests.support.clusters import eventually
from tests.support.rpcs import GRANTED, VOTE, Answering, append, peer_of, snapshot

pytestmark = pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport], ids=["grpc", "tcp"])


def test_close_frees_the_port_whether_or_not_serving(kind, make):
    for handler in (None, Answering()):
        first = make(handler)
        address = first.local_address
        first.close()
        kind(address).close()


@pytest.mark.parametrize("bind", ["0.0.0.0:0", "[::]:0", ":0"])
def test_an_unspecified_address_is_not_advertised(kind, bind):
    with pytest.raises(ConfigError, match="advertise="):
        kind(bind)
    with pytest.raises(ConfigError, match="wildcard address that peers cannot connect to"):
        kind("127.0.0.1:0", advertise=bind)
    with closing(kind("0.0.0.0:0", advertise="127.0.0.1:0", tls=False)) as transport:
        host, _, port = transport.local_address.rpartition(":")
        assert host == "127.0.0.1"
        assert int(port) > 0
    with closing(kind("127.0.0.1:0", advertise="raft-1.example:7000")) as transport:
        assert transport.local_address == "raft-1.example:7000"


@pytest.mark.parametrize("bind", ["", "localhost", "127.0.0.1", "127.0.0.1:x", "127.0.0.1:70000", "::1:80"])
def test_invalid_bind_address_is_rejected(kind, bind):
    with pytest.raises(ConfigError, match="is not host:port"):
        kind(bind)


@pytest.mark.parametrize(
    "address", ["", "not an address", "127.0.0.1:99999", "bogus:///x", "a..b:1", "no-such.invalid:7"]
)
def test_invalid_peer_address_raises_transport_error(make, address):
    transport = make()
    with pytest.raises(TransportError):
        transport.call(Server("b", address), VOTE, 2)
    errors = Queue()
    with suppress(TransportError):
        transport.pipeline(Server("b", address), print, errors.put).send(append(1))
        assert isinstance(errors.get(timeout=10), TransportError)


def test_mutual_tls(kind, make, authority, caplog):
    ours, foreign = authority("ours"), authority("foreign")
    server = make(Answering(), tls=ours)
    peer = peer_of(server)
    assert make(tls=ours).call(peer, VOTE, 10) == GRANTED
    for remote in (None, foreign, Tls(foreign.certificate, foreign.private_key, ours.ca)):
        refused = make(tls=remote)
        with pytest.raises(TransportError):
            refused.call(peer, VOTE, 10)
        errors = Queue()
        with suppress(TransportError):
            pipeline = refused.pipeline(peer, lambda _: None, errors.put)
            pipeline.send(append(1))
        assert isinstance(errors.get(timeout=10), TransportError)
        with pytest.raises(TransportError):
            refused.install_snapshot(peer, snapshot(9), io.BytesIO(bytes(9)), 10, lambda: False)
    assert make(tls=ours).call(peer, VOTE, 10) == GRANTED
    assert "PRIVATE" not in repr(ours)
    if kind is TcpTransport:
        assert caplog.text.count("rejected a connection from=") >= 3
        eventually(lambda: len(server._inbound) <= 2)


def test_invalid_tls_material_is_rejected(kind, authority):
    ours, foreign = authority("mine"), authority("yours")
    with pytest.raises(ConfigError, match="private_key is not PEM"):
        Tls(ours.certificate, b"secret", ours.ca)
    for tls, cause in (
        (Tls(ours.certificate, foreign.private_key, ours.ca), "do not match"),
        (Tls(ours.certificate, ours.private_key, b"-----BEGIN NOTHING-----"), "ca contains no usable"),
        (Tls(ours.certificate, b"-----BEGIN \xff", ours.ca), "the private key has no"),
    ):
        with pytest.raises(ConfigError, match=cause):
            kind("127.0.0.1:0", tls=tls)
