"""Tests for clients, the CLI and joining servers whose names have several addresses, or whose DNS fails."""

import socket
import threading
from itertools import cycle

import pytest

from pyraft import Client, ReadTimeoutError
from pyraft.cli.main import main
from pyraft.server import Server
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow
MEMBER, OTHER = "127.0.0.1", "127.0.0.2"


@pytest.fixture
def dns(monkeypatch):
    """A dict from each name to a function that returns its IP addresses."""
    names, real = {}, socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        is_name = host in names and not options.get("flags", 0) & socket.AI_NUMERICHOST
        ips = names[host]() if is_name else [host]
        return [answer for ip in ips for answer in real(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return names


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, 1, hosts=["db.localhost"]) as (server,):
        yield server


def port_of(address):
    return int(address.rpartition(":")[2])


def no_answer():
    raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


def test_a_paused_address_is_skipped_although_dns_shuffles_its_answers(dns, server):
    port = port_of(server.clients)
    address = f"db.localhost:{port}"
    dns["db.localhost"] = cycle([[OTHER, MEMBER], [MEMBER, OTHER]]).__next__
    with socket.create_server((OTHER, port)):
        with Client(address, follow=False, timeout=WAIT_TIMEOUT) as client, client.watch() as watch:
            calls = client.put("a", b"1"), client.get("b")
            assert [call.exception() for call in calls] == [None, None]
            assert next(watch).is_full
        dns["db.localhost"] = lambda: [OTHER, MEMBER]
        assert main(["members", "promote", "n1", "--servers", address]) == 0


@pytest.mark.parametrize("outage", ["fails", "hangs"])
def test_a_new_connection_needs_no_dns(dns, server, outage, request):
    is_over = threading.Event()
    request.addfinalizer(is_over.set)
    dns["db.localhost"] = lambda: [MEMBER]
    with Client(f"db.localhost:{port_of(server.clients)}", follow=False) as client:
        client.put("a", b"1").result()
        dns["db.localhost"] = no_answer if outage == "fails" else lambda: is_over.wait() and []
        assert client.get("a").result().value == b"1"


def test_the_error_blames_dns(dns):
    dns["db.localhost"] = no_answer
    with (
        Client("db.localhost:1", timeout=EXPIRING_TIMEOUT) as client,
        pytest.raises(ReadTimeoutError, match="DNS lookup"),
    ):
        client.get("a").result()


def test_tls_verifies_the_name_and_not_the_ip_address(dns, tmp_path):
    tls = make_tls(tmp_path, "ca")  # It is valid for the IP address, but not for the name.
    dns["db.localhost"] = lambda: [MEMBER]
    with (
        running(tmp_path, 1, tls=tls) as (server,),
        Client(f"db.localhost:{port_of(server.clients)}", tls=tls, timeout=2) as client,
    ):
        assert "not valid for 'db.localhost'" in str(client.get("a").exception())


@pytest.mark.parametrize("form", ["name", "text", "list"])
@pytest.mark.parametrize("kind", ["clients", "address"])
def test_a_joining_server_skips_itself_and_unreachable_servers(dns, server, tmp_path, kind, form):
    ports = {"clients": port_of(server.clients), "address": port_of(server.raft.status().address)}
    own = {name: f"{OTHER}:{port}" for name, port in ports.items()}
    dns["db.localhost"] = lambda: [OTHER, MEMBER]
    addresses = [own[kind], f"{MEMBER}:{free_ports(1)[0]}", f"{MEMBER}:{ports[kind]}"]
    join = {"name": f"db.localhost:{ports[kind]}", "text": ",".join(addresses), "list": addresses}[form]
    with Server(tmp_path / "n2", id="n2", join=join, hosts=["db.localhost"], config=config(), **own):
        eventually(lambda: server.raft.status().configuration.is_voter("n2"), "the server is a voter")


def test_a_server_with_tls_joins_through_a_name_that_leads_to_itself_first(dns, tmp_path):
    tls = make_tls(tmp_path, "ca")
    dns["localhost"] = lambda: [OTHER, MEMBER]
    with running(tmp_path, 1, tls=tls) as (server,):
        name = f"localhost:{port_of(server.raft.status().address)}"
        own = {"address": name.replace("localhost", OTHER), "clients": f"{MEMBER}:0"}
        with Server(tmp_path / "n2", id="n2", join=name, tls=tls, config=config(), **own):
            # The certificate is not valid for OTHER, so the leader gets no further than this.
            eventually(lambda: "n2" in server.raft._node.context.leadership.peers, "the request arrives")
