"""The CLI and the client reach an ``App`` that another web application has mounted under a path."""

import hashlib
import json
import socket
import sys
from contextlib import ExitStack, closing, contextmanager

import pytest

from pyraft import FSM, Client, ConfigError, Raft, ReloadableConfig, Sessions, Store
from pyraft.cli.main import main
from pyraft.client.http.endpoints import EndpointPool, parse_endpoints
from pyraft.runtime import ThreadRuntime
from pyraft.server import AccessList, App, Authorizer
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.mounted_apps import mounted
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft_process as pyraft

TOKEN = "operator-token"
MOUNTS = {"/store": "/store/", "/api/v1/raft": "/api/v1/raft", "/my störe": "/my%20störe"}


class Total(FSM):
    value = 0

    def apply(self, log):
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())

    def digest(self):
        return self.snapshot()


@contextmanager
def members(home, new_fsm, size):
    """Yield the Raft server behind each URL."""
    addresses = {f"n{number}": address for number, address in enumerate(free_addresses(size), 1)}
    guard = Authorizer([], AccessList([("operator", "admin", hashlib.sha256(TOKEN.encode()).hexdigest())]))
    with ExitStack() as stack:
        rafts = {}
        for id, (mount, path) in zip(addresses, MOUNTS.items(), strict=False):
            fsm = new_fsm()
            raft = Raft.open(home / id, id=id, address=addresses[id], fsm=fsm, bootstrap=addresses, tls=False)
            stack.enter_context(raft)
            app = stack.enter_context(closing(App(raft, fsm, guard=guard)))
            rafts[f"http://127.0.0.1:{stack.enter_context(mounted(app, mount))}{path}"] = raft
        for raft in rafts.values():
            raft.read_index(WAIT_TIMEOUT).result()
            raft.reload_config(ReloadableConfig(heartbeat_timeout=10, election_timeout=10))
        yield rafts


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with members(tmp_path_factory.mktemp("plain"), Total, 3) as rafts:
        yield rafts


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with members(tmp_path_factory.mktemp("store"), lambda: Sessions(Store()), 1) as (url,):
        yield url


@pytest.fixture
def cli(monkeypatch, capsys):
    def run(servers, *arguments, code=0, token=TOKEN):
        monkeypatch.setenv("PYRAFT_SERVERS", servers)
        monkeypatch.setenv("PYRAFT_TOKEN", token)
        result = main([*map(str, arguments)])
        output = capsys.readouterr()
        assert result == code, output
        return output.err if code else output.out

    return run


@pytest.mark.parametrize("chosen", [[0], [1], [2], [0, 1, 2]], ids=str)
def test_an_operator_reaches_a_plain_state_machine_at_any_member(plain, cli, tmp_path, chosen):
    servers, (raft, *_) = ",".join([*plain][number] for number in chosen), plain.values()
    saved = raft.apply(b"5", timeout=WAIT_TIMEOUT, forward=True).result()
    assert len(json.loads(cli(servers, "status", "--json"))["members"]) == 3
    cli(servers, "verify")
    assert "token is required" in cli(servers, "backup", tmp_path / "backup", code=2, token="")
    cli(servers, "backup", tmp_path / "backup")
    raft.apply(b"1", timeout=WAIT_TIMEOUT, forward=True).result()
    cli(servers, "restore", tmp_path / "backup", "--yes")
    for member in plain.values():
        assert member.read(lambda fsm: fsm.value, timeout=WAIT_TIMEOUT).result() == saved


def test_keys_watches_and_locks_work_under_a_path(store, cli):
    with Client([f"{store}wrong", store], token=TOKEN, timeout=WAIT_TIMEOUT) as client:
        mapping = client.mapping("a/")
        assert not [*mapping]
        cli(f"{store}wrong,{store}", "put", "a/../b", "1")
        eventually(lambda: [*mapping] == ["../b"])
        assert client.add("a/../b", 1).result() == 2
    assert cli(store, "get", "a/../b").strip() == "2"
    assert "path" not in cli(store, "get", "missing", code=1)
    pyraft("lock", "--servers", store, "--token", TOKEN, "job", "--", sys.executable, "-c", "")


@pytest.mark.parametrize("path", ["/wrong", "/store/v1", ""])
def test_a_wrong_path_is_named_as_the_cause(store, cli, tmp_path, path):
    url = store.removesuffix("/store/") + path
    for command in (["status"], ["get", "a"], ["watch", "a"], ["backup", tmp_path / "backup"]):
        assert "URL's path" in cli(url, *command, code=2 if path else 1)
    assert "URL's path" in cli(url, "put", "a", "1", code=2 if path else 4)
    with Client(url, token=TOKEN, timeout=WAIT_TIMEOUT) as client:
        for future in (client.get("a"), client.put("a", b"1")):
            with pytest.raises(ConfigError, match="URL's path"):
                future.result()


def test_each_server_has_its_own_path():
    endpoints = parse_endpoints("https://[::1]/a/b//,HTTP://h/A%2Cé;h:80/b http://h//,http://unix:1/a")
    expected = ["[::1]:443/a/b", "h:80/A%2C%C3%A9", "h:80/b", "h:80", "unix:1/a"]
    assert [*map(str, EndpointPool(endpoints, True, ThreadRuntime()).all)] == expected


def test_an_advertised_address_takes_only_the_path_that_is_configured_for_it():
    pool = EndpointPool("a:1/store,proxy:1/n2,proxy:1/n3", True, ThreadRuntime())
    pool.update_members([{"clients": address} for address in ("a:1", "proxy:1", "d:1")])
    assert [*map(str, pool.all)] == ["a:1/store", "proxy:1/n2", "proxy:1/n3", "d:1"]
    for hint, leader in {"proxy:1": "None", "a:1": "a:1/store", "d:1": "d:1"}.items():
        pool.record_leader_hint(hint)
        assert str(pool.leader) == leader


@pytest.fixture
def alone(tmp_path):
    fsm, (address,) = Total(), free_addresses(1)
    with Raft.open(tmp_path / "n1", id="n1", address=address, fsm=fsm, bootstrap={"n1": address}) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
        yield raft, fsm


def test_a_path_works_with_https(alone, cli, tmp_path):
    make_tls(tmp_path, "ca")
    files = {"ssl_certfile": tmp_path / "cert.pem", "ssl_keyfile": tmp_path / "key.pem"}
    with closing(App(*alone, insecure=True)) as app, mounted(app, "/store", **files) as port:
        assert "n1" in cli(f"https://127.0.0.1:{port}/store", "status", "--ca", tmp_path / "ca.pem")


def test_a_path_works_with_ipv6(alone, cli):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("needs IPv6")
    with (
        closing(App(*alone, guard=Authorizer([]), insecure=True)) as app,
        mounted(app, "/store", "::1") as port,
    ):
        assert "n1" in cli(f"http://[::1]:{port}/store", "status")


def test_an_app_leaves_the_handler_of_the_application_alone(alone):
    raft, fsm = alone
    raft.answer_with(bytes.upper)
    with closing(App(raft, fsm, insecure=True)):
        assert raft.ask("n1", b"open").result(WAIT_TIMEOUT) == b"OPEN"
    assert raft.ask("n1", b"closed").result(WAIT_TIMEOUT) == b"CLOSED"
