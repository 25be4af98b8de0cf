"""``Server.client()``: a client without a socket to the server in its process."""

from __future__ import annotations

import asyncio
import gc
import math
import os

import pytest

from pyraft import (
    FSM,
    Client,
    CommandFailedError,
    ConfigError,
    NotAppliedError,
    NotStartedError,
    Replicated,
    UnsupportedProtocolError,
    command,
    query,
)
from pyraft.server import Server
from pyraft.store import encode_call
from tests.support.clusters import eventually
from tests.support.http_clusters import ask, running
from tests.support.ports import free_ports


class Accounts(Replicated):
    def __init__(self):
        self.balance = {}

    @command
    def deposit(self, account: str, amount: int) -> int:
        if amount <= 0:
            raise ValueError("nothing to deposit")
        self.balance[account] = self.balance.get(account, 0) + amount
        return self.balance[account]

    @query
    def total(self) -> int:
        return sum(self.balance.values())

    @query
    def known(self, accounts: bytes) -> int:
        return sum(account.decode() in self.balance for account in accounts.split())


def test_methods_of_a_class_are_called_over_the_cluster(tmp_path):
    with running(tmp_path, size=1, fsm=Accounts()) as (server,):
        bank = server.client(timeout=60)
        assert bank.call(Accounts.deposit, "ann", 5).result() == 5
        assert bank.call(Accounts.deposit, "ann", amount=2).result() == 7
        assert bank.call(Accounts.total).result() == 7
        with pytest.raises(CommandFailedError, match="nothing to deposit") as failed:
            bank.call(Accounts.deposit, "ann", 0).result()
        assert failed.value.kind == "ValueError"
        large = b"ann " * 150_000  # together they are more than a request may have
        assert {one.result() for one in [bank.call(Accounts.known, large) for _ in range(12)]} == {150_000}
    with pytest.raises(NotAppliedError, match="closed"):
        bank.call(Accounts.total)


class Files(Replicated):
    def __init__(self):
        self.all = {}

    @command
    def keep(self, name: str, content: bytes) -> dict[str, bytes]:
        self.all[name] = content
        return self.all


class Echo(FSM):
    """Takes any bytes, and would take the commands of a Store for its own."""

    def apply(self, log):
        return log.data

    def snapshot(self):
        return b""

    def restore(self, source):
        pass


def test_a_state_machine_of_ones_own_gets_no_commands_of_a_store(tmp_path):
    with running(tmp_path, size=1, fsm=Echo()) as (server,), Client(server.clients) as client:
        for call in (
            lambda: client.put("key", b""),
            lambda: client.lock("name").acquire(),
            lambda: client.queue("name").take(),
        ):
            with pytest.raises(UnsupportedProtocolError, match="custom state machine.*use call"):
                call().result()
        assert client.apply(b"mine").result() == b"mine"


def test_everything_works_without_a_socket(tmp_path):
    with running(tmp_path, size=3) as servers:
        eventually(lambda: all(server.raft.leader_id for server in servers), "all know a leader")
        follower = next(server for server in servers if server.raft.leader_id != server.raft.status().id)
        with follower.client() as one, servers[0].client() as two:
            assert one.add("n", 2).result() == 2
            assert two.get("n").result().value == b"2"
            assert two.get("n", max_age=math.inf).result()
            with two.watch("n") as watch:
                assert next(watch).is_whole
                one.add("n").result()
                assert next(watch).puts["n"].value == b"3"
            with one.lock("x"):
                waiting = two.lock("x").acquire()
                eventually(lambda: servers[0].fsm.fsm.waiting("x"), "it waits")
            waiting.result(10).release().result()


def use_all(client):
    client.put("key", b"").result()
    assert client.get("key").result()
    with client.watch("key") as watch:
        next(watch)
    with client.lock("x"):
        pass


@pytest.mark.parametrize("use", [use_all, lambda client: client.get("key").result(), lambda client: None])
def test_it_leaves_no_file_open(tmp_path, use):
    """A program that makes one for each request would soon have none left."""

    def count():
        return len(os.listdir("/dev/fd"))

    with running(tmp_path, size=1) as (server,):
        eventually(lambda: server.raft.leader_id, "it leads")
        gc.disable()
        try:
            before = count()
            for _ in range(30):
                with server.client() as client:
                    use(client)
            # The server itself may still be opening a few files when it leads already.
            eventually(lambda: count() < before + 15, "their files are closed")
        finally:
            gc.enable()


def test_it_takes_the_settings_of_a_client(tmp_path):
    with running(tmp_path, size=1) as (server,):
        with server.client(ttl=3.0) as client:
            client.put("key", b"").result()
            assert [round(ttl, 3) for ttl in server.fsm.open.values()] == [3.0]
        with pytest.raises(ConfigError, match="ttl must be between 0.1 and 86400 seconds, got 0"):
            server.client(ttl=0)


def test_its_calls_end_in_its_timeout_where_nobody_leads(tmp_path):
    own, absent = (f"127.0.0.1:{port}" for port in free_ports(2))
    place = {"address": own, "clients": "127.0.0.1:0", "bootstrap": {"n1": own, "n2": absent}}
    with (
        Server(tmp_path, id="n1", **place) as server,
        server.client(timeout=0.2) as client,
        pytest.raises(NotAppliedError),
    ):
        client.put("key", b"").result(5)  # less than the timeout of other clients


def test_an_answer_with_bytes_in_it_is_told_as_json(tmp_path):
    with running(tmp_path, size=1, fsm=Files()) as (server,):
        answer = ask(server, "POST", "/v1/apply", encode_call(Files.keep, "a", b"text"))
        assert (answer.status, answer.json) == (200, {"a": "text"})
        answer = ask(server, "POST", "/v1/apply", encode_call(Files.keep, "b", b"\xff"))
        assert (answer.status, answer.json) == (200, {"a": "text", "b": {"base64": "/w=="}})


def test_a_server_that_does_not_run_has_no_client(tmp_path):
    server = Server(tmp_path, id="n1", address=f"127.0.0.1:{free_ports(1)[0]}", clients="127.0.0.1:0")
    try:
        with pytest.raises(NotStartedError):
            server.client()
    finally:
        server.stop()


def test_in_a_coroutine(tmp_path):
    async def main(server):
        async with server.client() as client:
            assert await client.put("a", b"1")
            async with client.lock("b"):
                assert (await client.get("a")).value == b"1"

    with running(tmp_path, size=1) as (server,):
        asyncio.run(main(server))
