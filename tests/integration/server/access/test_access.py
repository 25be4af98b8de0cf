"""No port is open by default, and a secret protects a cluster."""

import socket
import ssl
from contextlib import closing
from http.client import HTTPSConnection
from types import SimpleNamespace

import pytest

import pyraft
from pyraft import Client, ConfigError, Raft, Store, TransportError
from pyraft._util.addresses import check_member_port
from pyraft.cli import main
from pyraft.core.state.problems import describe_peer_error
from pyraft.integrations import Connection
from pyraft.server import AccessList, App, Authorizer, Server
from pyraft.server.client_port import checked_client_port
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from pyraft.transport._dual import DualTransport
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.mounted_apps import mounted
from tests.support.ports import free_addresses
from tests.support.rpcs import VOTE, Answering, append
from tests.support.sessions import Ledger
from tests.support.tokens import OTHER_SECRET, RIGHTS, SECRET

pytestmark = pytest.mark.quick

REMOTE = "192.0.2.1"  # Reserved for documentation. No test here binds or dials it.
TLS = Tls.from_secret(SECRET)
CERTIFICATES = AccessList([("app", "write", "certificate")])

MEMBER_PORTS = {
    "open": lambda path, at: Raft.open(path, id="n1", address=at, fsm=Store()),
    "server": lambda path, at: Server(path, id="n1", address=at, clients=f"unix:{path}/socket"),
    "insecure": lambda path, at: Server(path, id="n1", address=at, clients="127.0.0.1:0", insecure=True),
    "embed": lambda path, at: pyraft.embed(path, id="n1", members={"n1": "127.0.0.1:7000"}, address=at),
    "grpc": lambda path, at: GrpcTransport(at, "127.0.0.1:7000"),
    "tcp": lambda path, at: TcpTransport(at, "127.0.0.1:7000"),
}


@pytest.fixture
def names(monkeypatch):
    known = {"127.example": [REMOTE], "both": ["127.0.0.1", REMOTE], "laptop": ["127.0.1.1", "::1"]}

    def resolve(host, port, **options):
        if host not in known:
            raise socket.gaierror(socket.EAI_AGAIN, "try again")
        return [(0, 0, 0, "", (ip, port)) for ip in known[host]]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.parametrize("kind", MEMBER_PORTS)
def test_a_member_port_beyond_loopback_is_refused_before_the_directory_exists(tmp_path, names, kind):
    for host in REMOTE, "0.0.0.0", "[::]", "", "127.example", "both":
        with pytest.raises(ConfigError, match=r"tls=Tls\.from_secret\(secret\).*tls=False"):
            MEMBER_PORTS[kind](tmp_path / "data", f"{host}:7000")
    assert not (tmp_path / "data").exists()


def test_loopback_needs_no_setting_and_a_failed_lookup_is_temporary(names):
    for host in "127.0.0.1", "127.9.9.9", "[::1]", "[::ffff:127.0.0.1]", "laptop":
        check_member_port(f"{host}:7000", "address", None)
    check_member_port("unknown:7000", "address", False)
    with pytest.raises(TransportError, match="cannot listen on unknown:7000"):
        check_member_port("unknown:7000", "address", None)


@pytest.mark.parametrize("kind", ["server", "insecure", "socket", "embed", "transport"])
def test_tokens_need_a_decision_about_the_member_port_even_on_loopback(tmp_path, kind):
    home, options = tmp_path / "data", {"id": "n1", "clients": "127.0.0.1:0", "rights": RIGHTS}
    with closing(TcpTransport("127.0.0.1:0")) as transport:
        options |= {
            "server": {"address": "127.0.0.1:0"},
            "insecure": {"address": "127.0.0.1:0", "insecure": True},
            "socket": {"address": "127.0.0.1:0", "clients": f"unix:{home}/socket"},
            "embed": {"members": {"n1": free_addresses(1)[0]}},
            "transport": {"transport": transport},
        }[kind]
        with pytest.raises(ConfigError, match=r"every user of this machine.*from_secret.*tls=False"):
            (pyraft.embed if kind == "embed" else Server)(home, **options)
        assert not home.exists()
        if kind != "embed":
            Server(home, tls=False, **options).stop()


@pytest.mark.parametrize("tls", [TLS, False])
def test_tokens_need_no_setting_beside_a_transport_that_has_one(tmp_path, tls):
    transport = TcpTransport("127.0.0.1:0", tls=tls)
    Server(tmp_path, id="n1", clients="127.0.0.1:0", rights=RIGHTS, transport=transport).stop()


@pytest.mark.parametrize("tls", [0, "", True, SECRET])
def test_only_false_allows_plain_text_and_a_secret_is_not_quoted(tmp_path, tls):
    for create in (
        lambda: Raft.open(tmp_path / "data", id="n1", address=f"{REMOTE}:7000", fsm=Store(), tls=tls),
        lambda: TcpTransport(f"{REMOTE}:7000", tls=tls),
        lambda: GrpcTransport(f"{REMOTE}:7000", tls=tls),
        lambda: pyraft.embed(tmp_path / "data", id="n1", members={"n1": f"{REMOTE}:7000"}, tls=tls),
    ):
        with pytest.raises(ConfigError, match=r"got \w+: use Tls\.from_secret"):
            create()


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (
            "",
            "with --secret-file FILE. If the cluster already runs without TLS, keep it running with --no-tls",
        ),
        ("--no-tls --secret-file secret", "only one of"),
        ("--secret-file secret --ca ca.pem", "only one of"),
        (
            "--secret-file secret",
            "pass --tokens with at least one. For a client port without TLS, on loopback",
        ),
        ("--secret-file secret", "pass --clients http://127.0.0.1:7100"),
    ],
)
def test_serve_names_the_options_to_add(tmp_path, monkeypatch, capsys, options, advice):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pyraft.cli.serve.configure_process", lambda *_: None)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    (tmp_path / "secret").write_text(SECRET)

    assert main(["serve", "data", "--id", "n1", "--address", f"{REMOTE}:7000", *options.split()]) == 2

    assert advice in capsys.readouterr().err
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("clients", "tls", "rights", "insecure", "outcome"),
    [
        ("127.0.0.1", None, None, False, "plain"),
        ("laptop", None, None, False, "plain"),
        ("127.example", None, None, False, "read and change all data"),
        (REMOTE, False, None, False, "read and change all data"),
        (f"http://{REMOTE}", TLS, None, False, "read and change all data"),
        (REMOTE, None, RIGHTS, False, "could read the tokens"),
        (REMOTE, False, RIGHTS, False, "plain"),
        (REMOTE, None, None, True, "plain"),
        (f"http://{REMOTE}", None, RIGHTS, False, "plain"),
        (f"http://{REMOTE}", TLS, RIGHTS, False, "plain"),
        (f"http://{REMOTE}", TLS, CERTIFICATES, False, "only certificates"),
        ("http://127.0.0.1", TLS, None, False, "plain"),
        (REMOTE, TLS, RIGHTS, False, "tls"),
        (REMOTE, TLS, None, True, "clients need tokens"),
        (REMOTE, TLS, CERTIFICATES, False, "clients need tokens"),
    ],
)
def test_a_client_port_needs_both_authentication_and_encryption(
    names, clients, tls, rights, insecure, outcome
):
    arguments = f"{clients}:7100", tls, rights, insecure
    if outcome in ("plain", "tls"):
        assert checked_client_port(*arguments).uses_tls == (outcome == "tls")
    else:
        with pytest.raises(ConfigError, match=outcome):
            checked_client_port(*arguments)


@pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport, DualTransport])
def test_only_the_secret_opens_the_member_port(kind):
    with closing(kind("127.0.0.1:0", tls=TLS)) as member:
        member.serve(Answering())
        peer = pyraft.Server("n1", member.local_address)
        with closing(kind("127.0.0.1:0", tls=Tls.from_secret(SECRET))) as caller:
            assert caller.call(peer, append(5, size=100_000), WAIT_TIMEOUT).success
        other = Tls.from_secret(OTHER_SECRET)
        for tls in None, Tls(other.certificate, other.private_key, TLS.ca), other:
            with closing(kind("127.0.0.1:0", tls=tls)) as caller, pytest.raises(TransportError) as raised:
                caller.call(peer, VOTE, WAIT_TIMEOUT if tls is other else 0.3)
        assert describe_peer_error(raised.value, "n1", peer.address).startswith(
            "the members have different secrets"
        )


@pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport, DualTransport])
@pytest.mark.parametrize("is_ahead", [False, True])
def test_both_sides_of_a_missed_step_of_a_rotation_are_told(kind, is_ahead):
    ahead = Tls.from_secret(f"{OTHER_SECRET} {SECRET}")
    own, other = (ahead, TLS) if is_ahead else (TLS, ahead)
    with closing(kind("127.0.0.1:0", tls=other)) as member, closing(kind("127.0.0.1:0", tls=own)) as caller:
        member.serve(Answering())
        peer = pyraft.Server("n1", member.local_address)

        def names_the_rotation():  # The reset of the connection can overtake the reason.
            with pytest.raises(TransportError) as raised:
                caller.call(peer, VOTE, WAIT_TIMEOUT)
            return "missed step of a rotation" in describe_peer_error(raised.value, "n1", peer.address)

        eventually(names_the_rotation, "the error names the cause")


@pytest.mark.parametrize("port", ["member", "client"])
def test_a_joining_server_with_another_secret_is_told(tmp_path, port):
    with running(tmp_path, 1, tls=TLS, rights=RIGHTS) as (first,):
        target = first.clients if port == "client" else first.raft.status().address
        options = {"address": "127.0.0.1:0", "clients": "http://127.0.0.1:0", "join": target}
        with Server(tmp_path / "new", id="new", tls=Tls.from_secret(OTHER_SECRET), **options) as new:
            eventually(lambda: "different secrets" in str(new._join_problem), "the status names the cause")


def test_clients_of_a_secret_need_a_token_and_the_ca(tmp_path, caplog):
    ca = Tls.from_secret(SECRET).ca
    with running(tmp_path, 2, tls=TLS, rights=RIGHTS) as (server, _):
        with Client(server.clients, tls=Tls(ca=ca), token="secret", timeout=WAIT_TIMEOUT) as client:
            assert client.add("visits").result() == 1
        strict = ssl.create_default_context(cadata=ca.decode())
        for token, status in ("secret", 200), (SECRET, 401):
            with closing(HTTPSConnection(server.clients, context=strict, timeout=WAIT_TIMEOUT)) as connection:
                connection.request("GET", "/v1/keys", headers={"Authorization": f"Bearer {token}"})
                assert connection.getresponse().status == status
        with pytest.raises(ConfigError, match="pyraft ca"):
            Client(server.clients, tls=TLS, token="secret")
    assert "share one CA" not in caplog.text


def test_a_client_with_the_ca_of_another_secret_is_told_the_remedy(tmp_path, capsys):
    (ca := tmp_path / "ca.pem").write_bytes(Tls.from_secret(OTHER_SECRET).ca)
    with running(tmp_path, 1, tls=TLS, rights=RIGHTS) as (server,):
        assert main(["get", "key", "--servers", server.clients, "--ca", str(ca), "--timeout", "2"]) == 3
    assert "`pyraft ca`" in capsys.readouterr().err


def test_a_plain_client_port_beside_a_secret_checks_tokens_and_the_host(tmp_path):
    with Server(
        tmp_path, id="n1", address="127.0.0.1:0", clients="http://127.0.0.1:0", tls=TLS, rights=RIGHTS
    ) as server:
        token = {"Authorization": "Bearer secret"}
        headers = [token, {}, token | {"Host": "other.example"}]
        statuses = [send_http(server, "GET", "/v1/status?alone", **each).status for each in headers]
        assert statuses[0] in (200, 503) and statuses[1:] == [401, 421]


@pytest.mark.parametrize(
    "servers",
    [f"{REMOTE}:7100", "127.example:7100", f"127.0.0.1:7100,{REMOTE}:7100", f"http://a:1,{REMOTE}:7100"],
)
def test_a_token_does_not_cross_the_network_in_plain_text(servers, capsys, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: pytest.fail("the client went on"))
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("the client went on"))
    with pytest.raises(ConfigError, match="pass tls=.*write its address as http://"):
        Client(servers, token="secret")
    with pytest.raises(ConfigError, match="set the option ca"):
        Connection.from_options(servers, {"token": "secret"})
    for command in ["status"], ["lock", "a", "--", "true"]:
        assert main([command[0], "--servers", servers, "--token", "secret", *command[1:]]) == 2
        assert "pass --ca FILE" in capsys.readouterr().err


def test_a_token_may_use_loopback_tls_or_an_explicit_scheme():
    local = "127.0.0.2:7100,localhost:7100,[::1]:7100,0.0.0.0:7100,unix:/run/socket"
    for servers in local, f"http://{REMOTE}:7100,127.0.0.1:7100", f"https://{REMOTE}:7100":
        assert Connection.from_options(servers, {"token": "secret"}).token == "secret"
    assert Connection.from_options(f"{REMOTE}:7100", {"token": "secret"}, Tls(ca=TLS.ca)).tls


def test_an_app_needs_a_guard_that_authenticates(tmp_path):
    class Own(Authorizer):
        def check(self, request, right):
            """The application's own sign-on."""

    class Idle(Authorizer):
        pass

    with running(tmp_path, 1) as (server,):

        def create(**options):
            return App(server.raft, server.fsm, gateway=server._app.gateway, **options)

        for guard in None, Authorizer(), Authorizer(["db1.example"]), Idle(), RIGHTS:
            with pytest.raises(ConfigError, match=r"guard=Authorizer\(rights="):
                create(guard=guard)
        with pytest.raises(ConfigError, match="True or False"):
            create(insecure="false")
        assert create(guard=Own()) and create(guard=Idle(rights=RIGHTS)) and create(insecure=True)


@pytest.mark.parametrize(("wrap", "status"), [(lambda fsm: fsm, 501), (pyraft.Sessions, 200)])
def test_a_mounted_plain_state_machine_gets_no_raw_commands(tmp_path, wrap, status):
    (address,), ledger = free_addresses(1), Ledger()
    fsm = wrap(ledger)
    with (
        Raft.open(tmp_path, id="n1", address=address, fsm=fsm, bootstrap={"n1": address}) as raft,
        closing(App(raft, fsm, insecure=True)) as app,
        mounted(app, "") as port,
    ):
        member = SimpleNamespace(clients=f"127.0.0.1:{port}")
        assert send_http(member, "POST", "/v1/apply", b"command").status == status
    assert len(ledger.entries) == (status == 200)
