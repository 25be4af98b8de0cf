"""Tests for ``Server.client()``, which reaches a server in the same process without a socket."""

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
from tests.support.http_clusters import running, send_http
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


def test_client_calls_methods_of_a_replicated_class(tmp_path):
    with running(tmp_path, size=1, fsm=Accounts()) as (server,):
        bank = server.client(timeout=60)
        assert bank.call(Accounts.deposit, "ann", 5).result() == 5
        assert bank.call(Accounts.deposit, "ann", amount=2).result() == 7
        assert bank.call(Accounts.total).result() == 7
        with pytest.raises(CommandFailedError, match="nothing to deposit") as failed:
            bank.call(Accounts.deposit, "ann", 0).result()
        assert failed.value.kind == "ValueError"
        large = b"ann " * 150_000  # 12 of these exceed the request size limit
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
    """A state machine that accepts any bytes, and so would misinterpret key-value store commands."""

    def apply(self, log):
        return log.data

    def snapshot(self):
        return b""

    def restore(self, source):
        pass


def test_custom_state_machine_does_not_receive_store_commands(tmp_path):
    with running(tmp_path, size=1, fsm=Echo()) as (server,), Client(server.clients) as client:
        for call in (
            lambda: client.put("key", b""),
            lambda: client.lock("name").acquire(),
            lambda: client.queue("name").take(),
        ):
            with pytest.raises(UnsupportedProtocolError, match="custom state machine.*use call"):
                call().result()
        assert client.apply(b"mine").result() == b"mine"


def test_reads_writes_watches_and_locks_work_without_a_socket(tmp_path):
    with running(tmp_path, size=3) as servers:
        follower = next(server for server in servers if server.raft.leader_id != server.raft.status().id)
        with follower.client() as one, servers[0].client() as two:
            assert one.add("n", 2).result() == 2
            assert two.get("n").result().value == b"2"
            assert two.get("n", max_age=math.inf).result()
            with two.watch("n") as watch:
                assert next(watch).is_full
                one.add("n").result()
                assert next(watch).puts["n"].value == b"3"
            with one.lock("x"):
                waiting = two.lock("x").acquire()
                eventually(lambda: servers[0].fsm.fsm.waiting("x"), "the request is in the wait queue")
            waiting.result(10).release().result()


def use_all(client):
    client.put("key", b"").result()
    assert client.get("key").result()
    with client.watch("key") as watch:
        next(watch)
    with client.lock("x"):
        pass


@pytest.mark.parametrize("use", [use_all, lambda client: client.get("key").result(), lambda client: None])
def test_in_process_client_leaks_no_file_descriptors(tmp_path, use):
    """An application that creates a client per request would otherwise run out of file descriptors."""

    def count():
        return len(os.listdir("/dev/fd"))

    with running(tmp_path, size=1) as (server,):
        gc.disable()
        try:
            before = count()
            for _ in range(30):
                with server.client() as client:
                    use(client)
            # The server itself may still open a few files after it has become the leader.
            eventually(lambda: count() < before + 15, "the clients' files are closed")
        finally:
            gc.enable()


def test_in_process_client_accepts_client_settings(tmp_path):
    with running(tmp_path, size=1) as (server,):
        with server.client(ttl=3.0) as client:
            client.put("key", b"").result()
            assert [round(ttl, 3) for ttl in server.fsm.open.values()] == [3.0]
        with pytest.raises(ConfigError, match="ttl must be between 0.1 and 86400 seconds, got 0"):
            server.client(ttl=0)


def test_in_process_call_times_out_without_a_leader(tmp_path):
    own, absent = (f"127.0.0.1:{port}" for port in free_ports(2))
    options = {"address": own, "clients": "127.0.0.1:0", "bootstrap": {"n1": own, "n2": absent}}
    with (
        Server(tmp_path, id="n1", **options) as server,
        server.client(timeout=0.2) as client,
        pytest.raises(NotAppliedError),
    ):
        client.put("key", b"").result(5)  # shorter than the default client timeout


def test_result_containing_bytes_is_encoded_as_json(tmp_path):
    with running(tmp_path, size=1, fsm=Files()) as (server,):
        answer = send_http(server, "POST", "/v1/apply", encode_call(Files.keep, "a", b"text"))
        assert (answer.status, answer.json) == (200, {"a": "text"})
        answer = send_http(server, "POST", "/v1/apply", encode_call(Files.keep, "b", b"\xff"))
        assert (answer.status, answer.json) == (200, {"a": "text", "b": {"base64": "/w=="}})


def test_server_client_raises_before_the_server_is_started(tmp_path):
    server = Server(tmp_path, id="n1", address=f"127.0.0.1:{free_ports(1)[0]}", clients="127.0.0.1:0")
    try:
        with pytest.raises(NotStartedError):
            server.client()
    finally:
        server.stop()


def test_in_process_client_works_in_a_coroutine(tmp_path):
    async def main(server):
        async with server.client() as client:
            assert await client.put("a", b"1")
            async with client.lock("b"):
                assert (await client.get("a")).value == b"1"

    with running(tmp_path, size=1) as (server,):
        asyncio.run(main(server))
