"""A ``Server`` beside a ``Frontend``: without a client port, under ``pyraft.run``, and in the status."""

import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from pyraft import (
    CommandFailedError,
    ConfigError,
    NotAppliedError,
    OutcomeUnknownError,
    Raft,
    RaftState,
    Replicated,
    Store,
    command,
    query,
    run,
)
from pyraft._program import run as steps
from pyraft.server import AccessList, App, Authorizer, Frontend, Server
from pyraft.server import server as server_module
from pyraft.store import encode_call
from pyraft.transport import InmemNetwork, InmemTransport, Tls
from tests.support.clusters import WAIT_TIMEOUT, config, elect, eventually
from tests.support.frontends import Served
from tests.support.http_clusters import running
from tests.support.offline_commands import pyraft
from tests.support.ports import free_ports
from tests.support.tokens import RIGHTS, SECRET


class Shares(Replicated):
    def __init__(self):
        self.share = 0

    @command
    def split(self, people: int) -> None:
        if people < 0:
            raise CommandFailedError("Refused")
        if people > 100:
            raise MemoryError
        self.share = 100 // people

    @query
    def per_day(self, days: int) -> int:
        return self.share // days


class Later(Shares, version=2, previous=Shares):
    def migrate(self, old):
        self.share = old.share

    @command
    def reset(self) -> None:
        self.share = 0


def routes(raft, client):
    app = FastAPI()

    @app.post("/split")
    async def split(people: int, key: str) -> None:
        await client.call_once("ann", key * 16, Shares.split, people)

    @app.post("/apply")
    async def apply(people: int) -> None:
        await raft.apply(encode_call(Shares.split, people), WAIT_TIMEOUT, forward=True)

    @app.post("/per-day")
    async def per_day(days: int, is_later: bool = False) -> int:
        return await client.call((Later if is_later else Shares).per_day, days)

    @app.post("/reset")
    async def reset() -> None:
        await client.call(Later.reset)

    return app


@pytest.fixture
def new_server(tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "exit_now", lambda code, message: pytest.fail(message))
    monkeypatch.setattr(steps, "_TRANSFER_SECONDS", 0.05)
    monkeypatch.setattr(server_module, "_CLIENT_CLOSE_SECONDS", 0.05)
    network, interval = InmemNetwork(), sys.getswitchinterval()

    def new_server(id="n1", members=("n1",), **options):
        defaults = {"clients": None, "fsm": Shares(), "config": config()}
        if "join" not in options:
            defaults["bootstrap"] = {name: name for name in members}
        return Server(tmp_path / id, id=id, transport=InmemTransport(network, id), **defaults | options)

    yield new_server
    sys.setswitchinterval(interval)


@pytest.fixture
def without_quorum(new_server):
    """A server whose cluster has lost its other member, and a client that already has a session."""
    with new_server("n1", ["n1", "n2"]) as server:
        with new_server("n2", ["n1", "n2"]) as other:
            elect([server.raft, other.raft])
            client = server.client(timeout=3600, ttl=3600)
            client.call(Shares.split, 1).result(WAIT_TIMEOUT)
            other._transfer_leadership = lambda: None
        yield server, client


# Without a client port


def test_no_port_is_opened_but_the_socket_serves_operators(new_server, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(server_module, "listen", lambda *_: pytest.fail("a port was opened"))
    with new_server() as server:
        server.client(timeout=WAIT_TIMEOUT).call(Shares.split, 4).result()
        assert server.clients == f"unix:{tmp_path / 'n1' / 'member.sock'}"
        assert "leader" in pyraft(capsys, "status", tmp_path / "n1", "--strict").out
    assert not (tmp_path / "n1" / "member.sock").exists()


def test_a_member_without_a_port_joins(new_server):
    with new_server() as first, new_server("n2", join="n1") as second:
        eventually(lambda: first.raft.status().configuration.is_voter("n2"))
        second.client(timeout=WAIT_TIMEOUT).call(Shares.split, 4).result()


@pytest.mark.parametrize(
    "options", [{"rights": RIGHTS}, {"local_clients": "unix:other.sock"}], ids=["rights", "local"]
)
def test_the_options_of_a_client_port_are_refused_without_one(new_server, tmp_path, options):
    with pytest.raises(ConfigError, match="clients is None"):
        new_server(**options)
    assert not (tmp_path / "n1").exists()


def test_a_frontend_asks_for_the_servers_raft(new_server):
    with new_server() as server, pytest.raises(ConfigError, match=r"Pass server\.raft"):
        Frontend(server, FastAPI())


# Statuses


def test_only_a_passing_failure_asks_for_a_retry(new_server):
    with new_server() as server:
        server.client(timeout=WAIT_TIMEOUT).call(Shares.split, 4).result()
    with new_server(fsm=Later(), hold_migrations=True) as server:
        app = Frontend(server.raft, routes(server.raft, server.client(timeout=WAIT_TIMEOUT)), insecure=True)
        expected = {
            "split?people=0&key=a": 500,
            "split?people=-1&key=b": 500,
            "apply?people=0": 500,
            "apply?people=-1": 500,
            "per-day?days=0": 500,
            "split?people=2&key=a": 422,
            "reset": 503,
            "per-day?days=1&is_later=1": 503,
            "split?people=2&key=c": 200,
        }
        with TestClient(app, raise_server_exceptions=False) as web:
            assert {path: web.post(f"/{path}").status_code for path in expected} == expected


# The stop


def test_a_stop_fails_the_writes_that_its_client_cannot_finish(without_quorum):
    server, client = without_quorum
    futures = [client.call(Shares.split, people) for people in range(2, 40)]  # These need several batches.

    server.stop()

    assert all(isinstance(each.exception(0), NotAppliedError | OutcomeUnknownError) for each in futures)


@pytest.mark.parametrize("path", ["split?people=2&key=a", "per-day?days=1"], ids=["command", "query"])
def test_a_call_that_outlasts_the_stop_gets_503(without_quorum, path):
    (server, client), web = without_quorum, Served(b"")

    def send():
        eventually(web.is_open)
        return web.send(f"POST /{path}")

    async def serve(server, stopping):
        async def app(scope, receive, send):
            if scope["type"] == "http":
                stopping.set()
            await inner(scope, receive, send)

        inner = routes(server.raft, client)
        await Frontend(server.raft, app).serve(web.address, stopping)

    with ThreadPoolExecutor() as pool:
        response = pool.submit(send)
        run(lambda: server, serve, grace=0.1)

    assert response.result().status_code == 503


def test_a_serve_that_waits_for_a_call_beyond_the_grace_ends_without_an_error(without_quorum, caplog):
    server, client = without_quorum

    def serve(_, stopping):
        stopping.set()
        client.call(Shares.split, 2).result()

    run(lambda: server, serve, grace=0.01)

    assert "still runs after grace" in caplog.text and "serve() failed" not in caplog.text


def test_an_error_of_a_call_before_the_stop_is_raised(without_quorum):
    server, client = without_quorum

    with pytest.raises((NotAppliedError, OutcomeUnknownError)):
        run(lambda: server, lambda *_: client.with_timeout(0.01).call(Shares.split, 2).result())


def test_a_failed_member_exits_with_1(new_server, caplog):
    async def serve(server, stopping):
        server.raft.apply(encode_call(Shares.split, 101), WAIT_TIMEOUT, forward=True).add_done_callback(
            lambda done: done.exception()
        )
        await stopping.wait()

    with pytest.raises(SystemExit) as raised:
        run(new_server, serve)
    assert raised.value.code == 1 and "the member failed: FSMFailedError" in caplog.text


def test_a_server_that_cannot_start_exits_with_its_code_and_is_closed(new_server, monkeypatch):
    def refuse(*_):
        raise ConfigError("invalid")

    server = new_server()
    monkeypatch.setattr(server_module, "MemberSocket", refuse)
    with pytest.raises(SystemExit) as raised:
        run(lambda: server, lambda *_: None)
    assert raised.value.code == 2 and server.raft.state is RaftState.SHUTDOWN


# The status


def access_list(name):
    return AccessList([(name, "admin", name.encode().hex().zfill(64))])


@pytest.mark.parametrize("has_port", [True, False], ids=["with a port", "without a port"])
@pytest.mark.parametrize(
    ("operators", "differ"),
    [(["ann"], False), (["ann", "ann"], False), (["ann", "bob"], True)],
    ids=["one app", "equal tokens", "other tokens"],
)
def test_members_with_several_gateways_compare_all_their_tokens(
    tmp_path, capsys, has_port, operators, differ
):
    options = {"rights": RIGHTS} if has_port else {"clients": None}
    with running(tmp_path, 2, **options) as servers, ExitStack() as stack:
        for server, name in zip(servers, operators, strict=False):
            guard = Authorizer(rights=access_list(name))  # As that of a ``Frontend`` with ``operators``.
            stack.enter_context(closing(App(server.raft, server.fsm, guard=guard, insecure=True)))
        for id in "n1", "n2":
            text = eventually(lambda id=id: whole_status(capsys, tmp_path / id))
            assert ("differ from those" in text) == differ
            assert all((server.clients in text) == has_port for server in servers)


def whole_status(capsys, directory):
    text = pyraft(capsys, "status", directory).out
    return "leader" in text and "follower" in text and text


def test_a_port_without_tokens_differs_from_one_with_tokens(tmp_path, capsys):
    with running(tmp_path, 2, each=lambda id: {"rights": RIGHTS} if id == "n1" else {}):
        assert "differ from those" in eventually(lambda: whole_status(capsys, tmp_path / "n1"))


# A wildcard address


@pytest.mark.parametrize("host", [Raft.open, Server])
def test_a_wildcard_address_advertises_the_entry_in_bootstrap(tmp_path, host):
    [port], options = free_ports(1), {"clients": None} if host is Server else {}
    options |= {"id": "n1", "address": f"0.0.0.0:{port}", "fsm": Store(), "tls": False}
    with pytest.raises(ConfigError, match=r"^address='0\.0\.0\.0.*pass advertise="):
        host(tmp_path / "n1", **options)
    with host(tmp_path / "n1", bootstrap={"n1": f"127.0.0.1:{port}"}, **options) as member:
        assert getattr(member, "raft", member).status().address == f"127.0.0.1:{port}"


def test_the_certificate_of_the_client_port_names_the_advertised_host(tmp_path):
    [port], tls = free_ports(1), Tls.from_secret(SECRET)
    options = {"address": f"0.0.0.0:{port}", "bootstrap": {"n1": f"127.0.0.5:{port}"}, "rights": RIGHTS}
    context = ssl.create_default_context(cadata=tls.ca.decode())
    with Server(tmp_path, id="n1", clients="127.0.0.1:0", tls=tls, **options) as server:
        host, _, number = server.clients.rpartition(":")
        with socket.create_connection((host, int(number)), WAIT_TIMEOUT) as plain:
            context.wrap_socket(plain, server_hostname="127.0.0.5").close()
