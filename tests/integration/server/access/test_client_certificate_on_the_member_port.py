"""A client's certificate gives no access to the member port, with a separate client CA or with a shared one."""

import logging
import subprocess
import sys

import grpc
import pytest

import pyraft
from pyraft import Client, ConfigError, RaftError
from pyraft.messages import AppendEntriesRequest, AskRequest, RpcHeader
from pyraft.server import AccessList, Server, reload
from pyraft.server.trust import MemberPortFilter
from pyraft.store._duties.requests import VERSION
from pyraft.store._encoding.codec import pack
from pyraft.transport import GrpcTransport, Tls
from pyraft.transport import tls as certificates
from pyraft.transport._grpc.codec import INSTALL_SNAPSHOT, METHODS, PIPELINE
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, Recorder, config, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports

READER = AccessList([("dashboard", "read", "certificate")])
EXPOSED = "can connect to the member port"


@pytest.fixture(autouse=True)
def reload_often(monkeypatch):
    monkeypatch.setattr(reload, "_POLL_SECONDS", 0.05)
    monkeypatch.setattr(certificates, "_MIN_RELOAD_INTERVAL", 0.05)


@pytest.fixture
def members(tmp_path):
    return Authority(tmp_path, "members")


@pytest.fixture
def clients(tmp_path):
    return Authority(tmp_path, "clients")


def channel(address, tls):
    credentials = grpc.ssl_channel_credentials(tls.ca, tls.private_key, tls.certificate)
    return grpc.secure_channel(address, credentials, [("grpc.use_local_subchannel_pool", 1)])


def member_call(server, tls):
    """Send an identity request to the server's member port, and return the gRPC status."""
    method = METHODS[AskRequest]
    request = method.encode_request(AskRequest(RpcHeader("", ""), "", pack([VERSION, "who"])))
    with channel(server.raft.status().address, tls) as connection:
        call = connection.unary_unary(f"/{method.service}/{method.name}")
        return call.future(request, timeout=WAIT_TIMEOUT).code()


def reads(server, tls, timeout=WAIT_TIMEOUT):
    with Client(server.clients, tls=tls, timeout=timeout) as client:
        try:
            return client.get("colour").result() is None
        except RaftError:
            return False


def joining(tmp_path, target, tls):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = {"address": address, "clients": "127.0.0.1:0", "config": config()}
    return Server(tmp_path / "new", id="new", join=target, tls=tls, **options)


def is_member(server, id):
    return server.raft.status().configuration.find(id) is not None


@pytest.mark.parametrize("rights", [None, READER, AccessList([("dashboard", "admin", "certificate")])])
def test_a_certificate_of_the_client_ca_opens_only_the_client_port(
    tmp_path, members, clients, rights, caplog
):
    tls = members.tls("n1", client_ca=clients.file)
    dashboard = Tls.from_files(*clients.issue("dashboard"), members.file)
    with running(tmp_path, 1, tls=tls, rights=rights) as (server,):
        assert reads(server, dashboard)
        assert member_call(server, dashboard) is grpc.StatusCode.UNAVAILABLE
        assert member_call(server, tls) is grpc.StatusCode.OK
    assert EXPOSED not in caplog.text


def test_remote_control_rejects_a_certificate_of_the_client_ca(tmp_path, members, clients):
    tls = members.tls("n1", client_ca=clients.file)
    dashboard = Tls.from_files(*clients.issue("dashboard"), members.file)
    transport = GrpcTransport("127.0.0.1:0", tls=tls, admin=True)
    with pyraft.Raft.open(tmp_path / "n1", id="n1", fsm=Recorder(), transport=transport):
        for caller, status in [(dashboard, grpc.StatusCode.UNAVAILABLE), (tls, grpc.StatusCode.OK)]:
            with channel(transport.local_address, caller) as connection:
                assert connection.unary_unary("/RaftAdmin/State").future(b"", WAIT_TIMEOUT).code() is status


@pytest.mark.parametrize("port", ["member", "client"])
def test_a_member_joins_through_either_port_of_a_cluster_with_a_client_ca(tmp_path, members, clients, port):
    with running(tmp_path, 1, tls=members.tls("n1", client_ca=clients.file)) as (server,):
        target = server.clients if port == "client" else server.raft.status().address
        with joining(tmp_path, target, members.tls("new", client_ca=clients.file)) as new:
            eventually(lambda: is_member(new, "new"), "the server has joined")


@pytest.mark.parametrize("port", ["member", "client"])
@pytest.mark.parametrize("separate", [True, False], ids=["client CA", "single CA"])
def test_a_reader_cannot_join(tmp_path, members, clients, separate, port, caplog):
    tls = members.tls("n1", client_ca=clients.file if separate else None)
    dashboard = Tls.from_files(*(clients if separate else members).issue("dashboard"), members.file)
    with (
        running(tmp_path, 1, tls=tls, rights=READER) as (server,),
        joining(tmp_path, server.clients if port == "client" else server.raft.status().address, dashboard),
    ):
        eventually(lambda: "new failed to join" in caplog.text, "the request is rejected")
        assert not is_member(server, "new")


def test_the_client_ca_is_reloaded_and_never_reaches_the_member_port(tmp_path, members, clients):
    successor = Authority(tmp_path, "successor")
    old, new = (Tls.from_files(*ca.issue("dashboard"), members.file) for ca in (clients, successor))
    with running(tmp_path, 1, tls=members.tls("n1", client_ca=clients.file)) as (server,):
        assert reads(server, old)
        successor.file.replace(clients.file)
        assert reads(server, new)
        assert not reads(server, old, timeout=0.5)
        assert member_call(server, new) is grpc.StatusCode.UNAVAILABLE


def test_a_client_ca_file_without_a_certificate_is_rejected_at_startup(tmp_path, members):
    _, key = members.issue("other")
    tls = members.tls("n1", client_ca=key)
    with pytest.raises(ConfigError, match="client_ca"):
        Server(tmp_path / "n1", id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", tls=tls)


@pytest.mark.parametrize("layout", ["no client CA", "same CA", "in the bundle", "intermediate"])
def test_a_server_reports_that_clients_share_the_member_ca(tmp_path, members, clients, layout, caplog):
    issuer = {"in the bundle": clients, "intermediate": Authority(tmp_path, "sub", members)}.get(
        layout, members
    )
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(members.file.read_bytes() + clients.file.read_bytes())
    tls = Tls.from_files(
        *members.issue("n1"), bundle, client_ca=None if layout == "no client CA" else issuer.file
    )
    dashboard = Tls.from_files(*issuer.issue("dashboard"), members.file)
    with running(tmp_path, 1, tls=tls, rights=READER) as (server,):
        (record,) = [one for one in caplog.records if EXPOSED in one.message]
        assert record.levelno == logging.WARNING
        assert reads(server, dashboard)
        assert member_call(server, dashboard) is grpc.StatusCode.PERMISSION_DENIED
        assert server._app.gateway.describe()["warnings"] == [record.message]
        assert server._app.gateway.describe()["problems"] == []


def test_the_warning_ends_when_the_client_ca_leaves_the_member_bundle(tmp_path, members, clients):
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(members.file.read_bytes() + clients.file.read_bytes())
    tls = Tls.from_files(*members.issue("n1"), bundle, client_ca=clients.file)
    dashboard = Tls.from_files(*clients.issue("dashboard"), members.file)
    with running(tmp_path, 1, tls=tls) as (server,):
        assert member_call(server, dashboard) is grpc.StatusCode.OK
        bundle.write_bytes(members.file.read_bytes())
        eventually(lambda: "warnings" not in server._app.gateway.describe(), "the warning is gone")
        eventually(
            lambda: member_call(server, dashboard) is grpc.StatusCode.UNAVAILABLE, "the call is rejected"
        )
        assert reads(server, dashboard)


def test_with_a_single_ca_a_listed_client_cannot_replicate(tmp_path, members):
    append = METHODS[AppendEntriesRequest]
    request = append.encode_request(AppendEntriesRequest(RpcHeader("n2", "127.0.0.1:1"), 99, 0, 0, (), 0))
    with (
        running(tmp_path, 1, tls=members.tls("n1"), rights=READER) as (server,),
        channel(server.raft.status().address, members.tls("dashboard")) as connection,
    ):
        calls = [
            connection.unary_unary(f"/{append.service}/{append.name}").future(request, WAIT_TIMEOUT),
            connection.stream_stream(f"/{PIPELINE.service}/{PIPELINE.name}")(iter([request]), WAIT_TIMEOUT),
            connection.stream_unary(f"/{PIPELINE.service}/{INSTALL_SNAPSHOT}").future(
                iter([b""]), WAIT_TIMEOUT
            ),
        ]
        assert [call.code() for call in calls] == [grpc.StatusCode.PERMISSION_DENIED] * 3
        assert server.raft.term < 99


def test_with_a_single_ca_a_client_added_to_the_token_file_is_rejected(tmp_path, members):
    file = tmp_path / "tokens"
    file.write_text(f"me admin {'0' * 64}\n")
    app = Tls.from_files(*members.issue("host7", "subjectAltName=DNS:app.example"), members.file)
    with running(tmp_path, 1, tls=members.tls("n1"), rights=AccessList.load(file)) as (server,):
        assert member_call(server, app) is grpc.StatusCode.OK
        file.write_text("app.example write certificate\n")
        eventually(
            lambda: member_call(server, app) is grpc.StatusCode.PERMISSION_DENIED, "the call is rejected"
        )


@pytest.mark.nightly
def test_with_a_single_ca_a_revoked_client_stays_rejected_after_a_restart(tmp_path, members):
    reader, others = members.tls("dashboard"), AccessList([("me", "admin", "0" * 64)])
    promoted = AccessList([("dashboard", "admin", "certificate")])
    for rights in READER, others, None, promoted:
        options = {"address": "127.0.0.1:0", "clients": "127.0.0.1:0", "rights": rights}
        with Server(tmp_path / "n1", id="n1", tls=members.tls("n1"), **options) as server:
            expected = grpc.StatusCode.OK if rights is promoted else grpc.StatusCode.PERMISSION_DENIED
            assert member_call(server, reader) is expected
            assert member_call(server, members.tls("new")) is grpc.StatusCode.OK


@pytest.mark.parametrize("shared", [False, True], ids=["named after members", "one for all members"])
def test_a_single_ca_cluster_runs_although_member_certificates_are_listed_as_clients(
    tmp_path, members, shared
):
    rights = AccessList([(name, "write", "certificate") for name in ("n1", "n2", "cluster")])
    own = {id: members.tls(id) for id in ("n1", "n2", "cluster")}
    with (
        running(tmp_path, 2, lambda id: {"tls": own["cluster" if shared else id]}, rights=rights) as servers,
        Client(servers[0].clients, tls=own["n1"], timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.add("count").result() == 1


@pytest.mark.parametrize(
    ("name", "is_allowed"),
    [
        ("db2.example", True),
        ("*.example", True),
        ("10.0.0.3", True),
        ("127.0.0.1", False),
        ("db9.example", False),
    ],
)
def test_listed_certificate_is_allowed_if_valid_for_a_member_host(members, name, is_allowed):
    known = {"n1": "127.0.0.1:7000", "n2": "DB2.example:7000", "n3": "10.0.0.3:7000"}
    check = MemberPortFilter(READER, members.tls("n1"), known.items, frozenset())
    assert (check(["dashboard", name], members.tls("dashboard").certificate) is None) == is_allowed


@pytest.mark.nightly
def test_serve_takes_a_client_ca(tmp_path, members, clients):
    certificate, key = members.issue("n1")
    port, client_port = free_ports(2)
    command = [sys.executable, "-m", "pyraft", "serve", tmp_path / "n1", "--id", "n1", "--until-eof"]
    command += ["--address", f"127.0.0.1:{port}", "--clients", f"127.0.0.1:{client_port}"]
    command += ["--client-ca", clients.file]
    alone = subprocess.run(
        command, capture_output=True, text=True, input="", timeout=WAIT_TIMEOUT, check=False
    )
    assert alone.returncode == 2
    assert "--client-ca needs" in alone.stderr

    command += ["--ca", members.file, "--certificate", certificate, "--key", key]
    dashboard = Tls.from_files(*clients.issue("dashboard"), members.file)
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE),
        Client(f"127.0.0.1:{client_port}", tls=dashboard, timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.add("count").result() == 1
        with channel(f"127.0.0.1:{port}", dashboard) as connection:
            assert (
                connection.unary_unary("/any/call").future(b"", WAIT_TIMEOUT).code()
                is grpc.StatusCode.UNAVAILABLE
            )
