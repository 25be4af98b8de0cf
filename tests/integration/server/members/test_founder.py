"""Tests for an empty server whose ``bootstrap`` lists only itself."""

import socket
from contextlib import ExitStack

import pytest

from pyraft import Raft, Store
from pyraft._util.advice import to_cli_advice
from pyraft.server import Server
from pyraft.server.join import JoinTargets
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.ports import free_ports
from tests.support.serve_processes import pyraft


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr("pyraft.server.join._RETRY_SECONDS", 0.1)


@pytest.fixture
def listener(monkeypatch):
    """A port that never responds. Close it before stopping a server that is joining through it."""
    monkeypatch.setattr("pyraft.server.join._JoinTarget.request.__defaults__", (WAIT_TIMEOUT,))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener


@pytest.fixture
def silent(listener):
    return f"127.0.0.1:{listener.getsockname()[1]}"


def free_address():
    return f"127.0.0.1:{free_ports(1)[0]}"


def server(root, id, address, **options):
    return Server(root / id, id=id, address=address, clients="127.0.0.1:0", config=config(), **options)


def founder(root, join, address=None, **options):
    address = address or free_address()
    return server(root, "f", address, bootstrap={"f": address}, join=join, **options)


def plain(root, id, address, **options):
    return Raft.open(root / id, id=id, address=address, fsm=Store(), config=config(), **options)


def voters(member):
    return {voter.id for voter in member.raft.status().configuration.voters}


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("port", ["clients", "members"])
def test_founder_joins_a_cluster_that_is_listed_after_dead_servers(tmp_path, listener, silent, port, has_tls):
    tls = make_tls(tmp_path, "cluster") if has_tls else None
    with running(tmp_path, 1, tls=tls) as (first,):
        where = first.clients if port == "clients" else first.raft.status().address
        with founder(tmp_path, [silent, free_address(), where], tls=tls) as empty:
            listener.close()
            eventually(lambda: voters(empty) == {"n1", "f"}, "the server has joined")


@pytest.mark.parametrize("is_told", [True, False], ids=["by a target", "by the leader's requests"])
def test_founder_returns_to_its_cluster_after_losing_its_disk(tmp_path, listener, silent, is_told):
    own, others = free_address(), [free_address(), free_address()]
    with ExitStack() as stack:
        with founder(tmp_path, None, own) as first:
            for id, address in zip(("n2", "n3"), others, strict=True):
                last = stack.enter_context(server(tmp_path, id, address, join=own))
                assert last._joining.join(WAIT_TIMEOUT)
            assert send_http(first, "PUT", "/v1/keys/a", b"1").status == 204
        with founder(tmp_path / "new disk", others if is_told else silent, own) as empty, listener:
            eventually(lambda: len(voters(empty)) == 3, "the server has caught up")
            eventually(lambda: send_http(empty, "GET", "/v1/keys/a").body == b"1", "the key is back")


def test_founder_keeps_asking_a_member_that_starts_later(tmp_path, monkeypatch):
    with running(tmp_path, 1) as (first,):
        where = first.raft.status().address
    rounds, targets_at = [], JoinTargets._targets_at
    monkeypatch.setattr(JoinTargets, "_targets_at", lambda *args: rounds.append(args) or targets_at(*args))
    with founder(tmp_path, where) as empty:
        eventually(lambda: len(rounds) > 1 or voters(empty), "a connection has been refused")
        assert not voters(empty)
        with server(tmp_path, "n1", where):
            eventually(lambda: voters(empty) == {"n1", "f"}, "the server has joined")


def test_founder_that_finds_no_cluster_founds_one_only_on_command(tmp_path):
    with founder(tmp_path, free_address()) as first:
        eventually(lambda: "very first start" in str(first.raft.status().problems), "the server waits")
        assert not voters(first)
        pyraft("init", tmp_path / "f")
        assert first.raft.wait_for_leader(WAIT_TIMEOUT).id == "f"


def test_outgrown_list_is_reported_at_once_and_at_every_start(tmp_path, caplog):
    def warnings():
        return [text for text in caplog.messages if "would found a second cluster" in text]

    own, other = free_address(), free_address()
    with (
        plain(tmp_path, "f", own, bootstrap={"f": own}) as first,
        plain(tmp_path, "n2", other, joining=True) as second,
    ):
        (problem,) = second.status().problems
        assert "add_voter('n2'" in problem and "bootstrap" not in problem
        first.read_index(WAIT_TIMEOUT).result()
        assert not warnings()
        first.add_voter("n2", other).result(WAIT_TIMEOUT)
        (warning,) = warnings()
        advice = to_cli_advice(warning, is_serve=True)
        assert "--join" in advice and "joining=" not in advice
    for members, count in ({"f": own}, 1), ({"f": own, "n2": other}, 0), (None, 0):
        caplog.clear()
        with plain(tmp_path, "f", own, bootstrap=members):
            assert len(warnings()) == count
