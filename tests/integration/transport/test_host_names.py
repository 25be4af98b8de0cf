"""Tests for peers that have host names."""

import errno
import socket
from contextlib import suppress

import pytest

from pyraft import Raft, Server, Store, TransportError
from pyraft.runtime import resolver
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from pyraft.transport._dual import DualTransport
from pyraft.transport._tcp.exit_probe import ExitProbe
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.rpcs import GRANTED, VOTE, Answering

pytestmark = pytest.mark.parametrize("kind", [TcpTransport, GrpcTransport, DualTransport])

NAME = "peer.test"


@pytest.fixture
def ips(monkeypatch):
    """The addresses of ``NAME``. DNS is down while the list is empty."""
    ips, look_up = ["127.0.0.1"], socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if host == NAME and not ips:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [
            info for ip in (ips if host == NAME else [host]) for info in look_up(ip, *arguments, **options)
        ]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "_PATIENCE", WAIT_TIMEOUT)
    return ips


def named(transport):
    return Server("b", transport.local_address.replace("127.0.0.1", NAME))


def vote(sender, peer):
    with suppress(TransportError):
        return sender.call(peer, VOTE, WAIT_TIMEOUT)


def test_forget_resolves_again_and_falls_back_to_the_last_addresses(make, ips):
    sender, peer = make(), named(make(Answering()))
    for ips[:], expected in (["127.0.0.1"], GRANTED), ([], GRANTED), (["::1"], None):
        assert vote(sender, peer) == expected
        sender.forget(peer)


def test_an_unreachable_peer_is_found_at_any_of_its_new_addresses(make, ips):
    sender, peer = make(), named(make(Answering()))
    for ips[:], expected in ([], None), (["::1"], None), (["::1", "127.0.0.1"], GRANTED):
        assert vote(sender, peer) == expected


@pytest.mark.parametrize(("subject", "expected"), [(f"DNS:{NAME}", GRANTED), ("IP:127.0.0.1", None)])
def test_tls_verifies_the_name_and_not_its_address(make, ips, tmp_path, subject, expected):
    ca = Authority(tmp_path, "members")
    tls = Tls.from_files(*ca.issue("b", f"subjectAltName={subject}"), ca.file)

    assert vote(make(tls=tls), named(make(Answering(), tls=tls))) == expected


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(("code", "is_gone"), [(errno.EADDRNOTAVAIL, True), (errno.ETIMEDOUT, False)])
def test_a_peer_is_gone_if_every_usable_address_refuses(make, ips, monkeypatch, order, code, is_gone):
    def connect(sock, address):
        raise OSError(errno.ECONNREFUSED if address[0] == "127.0.0.1" else code, "failed")

    sender, ips[:] = make(), ["127.0.0.1", "127.0.0.2"][::order]
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "connect", connect)
        assert ExitProbe(sender._runtime, sender._resolver, print, f"{NAME}:7").is_refused() == is_gone


@pytest.mark.slow
def test_a_follower_reaches_a_member_for_the_first_time_while_dns_is_down(make, ips, tmp_path):
    first, second, peer = make(), make(), named(make(Answering()))
    members = {"n1": first.local_address}
    with (
        Raft.open(tmp_path / "1", id="n1", fsm=Store(), transport=first, bootstrap=members) as leader,
        Raft.open(tmp_path / "2", id="n2", fsm=Store(), transport=second),
    ):
        leader.wait_for_leader(WAIT_TIMEOUT)
        leader.add_nonvoter("n2", second.local_address).result(WAIT_TIMEOUT)
        leader.add_nonvoter("n3", named(make()).address).result(WAIT_TIMEOUT)
        eventually(lambda: second._resolver.known(NAME))
        ips.clear()

        assert vote(second, peer) == GRANTED
