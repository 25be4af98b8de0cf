"""A client connects over TLS with a CA certificate and a bearer token, and has no certificate of its own."""

import ssl

import pytest

from pyraft import Client, ConfigError, RaftError
from pyraft.client.http.tls import TlsContexts
from pyraft.runtime.threads import ThreadRuntime
from pyraft.server import Server
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from pyraft.transport import tls as certificates
from tests.support.authorities import Authority
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.tokens import RIGHTS


def ssl_context(file):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(file)
    return context


@pytest.mark.parametrize(
    "trust",
    [lambda file: Tls.from_files(ca=file), lambda file: Tls(ca=file.read_bytes()), ssl_context],
    ids=["file", "bytes", "SSLContext"],
)
def test_a_client_needs_only_the_ca_and_a_token(tmp_path, trust):
    ca, other = Authority(tmp_path, "members"), Authority(tmp_path, "other")
    with running(tmp_path, 1, tls=ca.tls("n1"), rights=RIGHTS) as (server,):
        with Client(server.clients, tls=trust(ca.file), token="secret", timeout=WAIT_TIMEOUT) as client:
            client.put("colour", b"red").result()
            assert client.get("colour").result().value == b"red"
            client.lock("jobs").acquire().result()
        with (
            Client(server.clients, tls=trust(other.file), token="secret", timeout=EXPIRING_TIMEOUT) as client,
            pytest.raises(RaftError, match="certificate"),
        ):
            client.get("colour").result()


def test_a_client_may_trust_only_the_intermediate_ca(tmp_path):
    root = Authority(tmp_path, "root")
    issuer = Authority(tmp_path, "issuer", root)
    with (
        running(tmp_path, 1, tls=Tls.from_files(*issuer.issue("n1"), root.file), rights=RIGHTS) as (server,),
        Client(
            server.clients, tls=Tls.from_files(ca=issuer.file), token="secret", timeout=WAIT_TIMEOUT
        ) as client,
    ):
        assert client.add("count").result() == 1


def test_a_client_reloads_its_ca_file(tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0)
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    contexts = TlsContexts(Tls.from_files(ca=old.file), ThreadRuntime())
    new.file.replace(old.file)
    assert [one["subject"] for one in contexts().get_ca_certs()] == [((("commonName", "new"),),)]


def test_a_server_side_context_is_rejected():
    with pytest.raises(ConfigError, match="server-side"):
        Client("127.0.0.1:1", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))


def test_a_member_cannot_run_with_a_ca_alone(tmp_path):
    tls = Tls.from_files(ca=Authority(tmp_path, "members").file)
    for transport in (GrpcTransport, TcpTransport):
        with pytest.raises(ConfigError, match="a server needs a certificate"):
            transport("127.0.0.1:0", tls=tls)
    with pytest.raises(ConfigError, match="a server needs a certificate"):
        Server(tmp_path / "n1", id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", tls=tls)


def test_incomplete_settings_are_rejected(tmp_path):
    ca = Authority(tmp_path, "members")
    certificate, key = ca.issue("app")
    empty = tmp_path / "empty"
    empty.touch()
    for files, text in [
        ((certificate, None, ca.file), "private_key is not PEM"),
        ((None, key, ca.file), "certificate is not PEM"),
        ((certificate, key), "ca is not PEM"),
        ((empty, empty, ca.file), "is empty"),
    ]:
        with pytest.raises(ConfigError, match=text):
            Tls.from_files(*files)
    with pytest.raises(ConfigError, match="is empty"):
        Tls.from_files(certificate, key, ca.file, client_ca=empty)
