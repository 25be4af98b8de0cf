"""Tests for an empty server whose ``bootstrap`` lists only itself."""

from __future__ import annotations

import asyncio
import hashlib
import socket
from contextlib import ExitStack

import pytest

from pyraft import Raft, Store
from pyraft._advice import to_cli_advice
from pyraft.server import AccessList, Server
from pyraft.server.join import JoinTargets
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.ports import free_ports


@pytest.fixture(autouse=True)
def patient_search(monkeypatch):
    monkeypatch.setattr("pyraft.server.join._RETRY_SECONDS", 0.1)
    monkeypatch.setattr("pyraft.server.join._SEARCH_SECONDS", WAIT_TIMEOUT)
    monkeypatch.setattr("pyraft.server.server._DECISION_SECONDS", WAIT_TIMEOUT)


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


def test_cluster_without_a_leader_counts_and_is_remembered_after_a_restart(tmp_path):
    with running(tmp_path, 2) as (first, second):
        where = first.raft.status().address
        second.stop()
        first.stop()
    with server(tmp_path, "n1", where), founder(tmp_path, where) as empty:
        assert not voters(empty)
    with founder(tmp_path, where) as empty:
        assert not voters(empty)


def test_founder_keeps_asking_a_member_that_starts_later(tmp_path, monkeypatch):
    with running(tmp_path, 1) as (first,):
        where = first.raft.status().address
    rounds, targets_at = [], JoinTargets._targets_at
    monkeypatch.setattr(JoinTargets, "_targets_at", lambda *args: rounds.append(args) or targets_at(*args))
    monkeypatch.setattr("pyraft.server.server._DECISION_SECONDS", 0)
    with founder(tmp_path, where) as empty:
        eventually(lambda: len(rounds) > 1 or voters(empty), "a connection has been refused")
        assert not voters(empty)
        with server(tmp_path, "n1", where):
            eventually(lambda: voters(empty) == {"n1", "f"}, "the server has joined")


def test_cluster_behind_a_token_counts(tmp_path):
    rights = AccessList([("ann", "admin", hashlib.sha256(b"ann").hexdigest())])
    with running(tmp_path, 1, rights=rights) as (first,), founder(tmp_path, first.clients) as empty:
        assert not voters(empty)


def test_cluster_without_a_gateway_counts(tmp_path):
    where = free_address()
    with plain(tmp_path, "n1", where, bootstrap={"n1": where}) as first:
        first.wait_for_leader(WAIT_TIMEOUT)
        with founder(tmp_path, where) as empty:
            assert not voters(empty)


@pytest.mark.parametrize("target", ["down", "silent", "itself", "empty", "with a longer list"])
def test_first_start_founds_a_cluster(tmp_path, monkeypatch, caplog, listener, silent, target):
    own, where = free_address(), free_address()
    with ExitStack() as stack:
        if target in ("down", "silent"):
            where = silent if target == "silent" else where
            monkeypatch.setattr("pyraft.server.join._SEARCH_SECONDS", 0.1)
        elif target == "itself":
            where = own.replace("127.0.0.1", "127.1")
        elif target == "empty":
            stack.enter_context(server(tmp_path, "n2", where, standby=True))
        elif target == "with a longer list":
            stack.enter_context(server(tmp_path, "n2", where, bootstrap={"f": own, "n2": where}))
        with founder(tmp_path, where, own) as first, listener:
            assert voters(first) == {"f"}
            assert first.raft.wait_for_leader(WAIT_TIMEOUT).id == "f"
    assert ("could not determine" in caplog.text) is (target in ("down", "silent"))


def test_stop_during_the_search_founds_nothing(tmp_path, monkeypatch, silent):
    async def start_and_stop():
        async with founder(tmp_path, silent) as empty:
            return empty

    assert not voters(asyncio.run(start_and_stop()))
    monkeypatch.setattr("pyraft.server.join._SEARCH_SECONDS", 0.1)
    with founder(tmp_path, free_address()) as first:
        assert voters(first) == {"f"}


def test_outgrown_list_is_reported_at_once_and_at_every_start(tmp_path, caplog):
    def warnings():
        return [text for text in caplog.messages if "would found a second cluster" in text]

    own, other = free_address(), free_address()
    with (
        plain(tmp_path, "f", own, bootstrap={"f": own}, joining=True) as first,
        plain(tmp_path, "n2", other, joining=True) as second,
    ):
        (problem,) = second.status().problems
        assert "add_voter('n2'" in problem and "bootstrap" not in problem
        first.read_index(WAIT_TIMEOUT).result()
        assert not warnings()
        first.add_voter("n2", other).result(WAIT_TIMEOUT)
        (warning,) = warnings()
        assert "even with joining=True" in warning
        assert "--join" in to_cli_advice(warning) and "joining=" not in to_cli_advice(warning)
    for members, count in ({"f": own}, 1), ({"f": own, "n2": other}, 0), (None, 0):
        caplog.clear()
        with plain(tmp_path, "f", own, bootstrap=members):
            assert len(warnings()) == count
