"""Tests of an embedded member that has a client port beside its socket."""

import hashlib
import ssl
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection, HTTPSConnection

import pytest

from pyraft import Client, ConfigError, embed
from pyraft.server import AccessList
from pyraft.transport import Tls
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import kill_all, starts
from tests.support.ports import free_addresses
from tests.support.tokens import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    defaults = {"members": {"n1": free_addresses(1)[0]}, "linger": 0, "timeout": WAIT_TIMEOUT}
    with ExitStack() as directories, ExitStack() as clients:

        def start(id="n1", **options):
            directories.callback(kill_all, tmp_path / id)
            return clients.enter_context(embed(tmp_path / id, id=id, **defaults | options))

        yield start


def sha256(token):
    return hashlib.sha256(token.encode()).hexdigest()


def status(address, path, token="", method="GET", tls=None, **headers):
    if tls is None:
        connection = HTTPConnection(address, timeout=WAIT_TIMEOUT)
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=tls.ca.decode())
        connection = HTTPSConnection(address, timeout=WAIT_TIMEOUT, context=context)
    with closing(connection):
        connection.request(method, path, headers={"Authorization": f"Bearer {token}", **headers})
        return connection.getresponse().status


def test_port_follows_the_token_file_and_invalid_settings_leave_it_running(start, tmp_path):
    (address,), tokens = free_addresses(1), tmp_path / "tokens"
    tokens.write_text(f"prometheus read {sha256('first')}")
    client = start(clients=address, rights=AccessList.load(tokens), hosts=["web1.example"], tls=False)

    assert client.add("n").result() == 1
    assert status(address, "/metrics") == 401
    assert status(address, "/metrics", "first", Host="web1.example") == 200
    assert status(address, "/metrics", "first", Host="other.example") == 421
    assert status(address, "/v1/keys/n", "first", "DELETE") == 403
    tokens.write_text(f"prometheus read {sha256('second')}")
    eventually(lambda: status(address, "/metrics", "second") == 200, "the new token works")

    for options, message in [
        ({"clients": "0.0.0.0:0"}, "would let anyone"),
        ({"clients": "unix:other.sock"}, "clients"),
        ({"clients": address, "insecure": "false"}, "True or False"),
        ({"clients": address, "rights": "tokens"}, "AccessList"),
        ({"rights": AccessList.load(tokens)}, "pass clients="),
        ({"clients": address, "rights": AccessList.load(tokens)}, "every user of this machine"),
    ]:
        with pytest.raises(ConfigError, match=message):
            start(**options)
    assert (status(address, "/metrics", "second"), starts(tmp_path / "n1")) == (200, 1)


def test_workers_with_the_same_secret_share_one_member(start, tmp_path):
    (address,), rights = free_addresses(1), AccessList([("prometheus", "read", sha256("first"))])
    clients = [start(clients=address, rights=rights, tls=Tls.from_secret(SECRET)) for _ in range(2)]

    assert [client.add("n").result() for client in clients] == [1, 2]
    with Client(
        address, tls=Tls(ca=Tls.from_secret(SECRET).ca), token="first", timeout=WAIT_TIMEOUT
    ) as remote:
        assert remote.get("n").result() is not None
    assert starts(tmp_path / "n1") == 1


def test_ports_use_tls_while_the_sockets_need_no_credentials(start, tmp_path):
    addresses = free_addresses(4)
    members, ports = dict(zip(("n1", "n2"), addresses, strict=False)), addresses[2:]
    (home := tmp_path / "clients").mkdir()
    own, other = make_tls(tmp_path, "member"), make_tls(home, "client")
    files = (tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem"))
    from_files = Tls.from_files(*files, client_ca=home / "ca.pem")
    rights = AccessList([("prometheus", "read", sha256("token")), ("localhost", "read", "certificate")])
    for id, port, tls in zip(members, ports, (from_files, replace(from_files, files=None)), strict=True):
        start(id, members=members, clients=port, tls=tls, rights=rights)

    for id, port in zip(members, ports, strict=True):
        with Client(f"unix:{tmp_path / id}/member.sock", timeout=WAIT_TIMEOUT) as script:
            assert script.add(id).result() == 1
            endpoints = script._context.endpoints
            script._context._discover_members(endpoints.first())
            assert [endpoint.is_unix for endpoint in endpoints.all] == [True]
        assert [status(port, "/v1/overview", token, tls=own) for token in ("", "token")] == [401, 200]
        tls = Tls(other.certificate, other.private_key, own.ca)
        with Client(port, tls=tls, follow=False, timeout=WAIT_TIMEOUT) as remote:
            assert remote.get(id).result().value == b"1"
