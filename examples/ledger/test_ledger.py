"""The ledger's tests. Run them in this directory with ``python -m pytest``."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import books
import httpx2
import pytest
import release1
import release2
from fastapi import FastAPI
from fastapi.testclient import TestClient
from release1 import BANK, Transfer
from routes import create_app, deliver

from pyraft.server import Frontend, Server
from pyraft.store import encode_call
from pyraft.testing import check_release
from pyraft.transport import InmemNetwork, InmemTransport


@contextmanager
def member(directory: Path, ledger: release1.Ledger) -> Iterator[tuple[Server, TestClient]]:
    """Run a cluster of one member, which opens no port."""
    transport = InmemTransport(InmemNetwork(), "n1")
    with Server(
        directory / "data",
        id="n1",
        fsm=ledger,
        bootstrap={"n1": "n1"},
        clients=None,
        transport=transport,
        hold_migrations=True,
    ) as server:
        app = create_app(server.client(timeout=60))
        with TestClient(Frontend(server.raft, app, insecure=True)) as web:
            yield server, web


def post(web: TestClient, path: str, key: str = "") -> httpx2.Response:
    """Send a request as a caller should: after a 503, repeat it with the same key."""
    headers = {"Idempotency-Key": key or str(uuid4())}
    for _ in range(10):
        if (response := web.post(path, headers=headers)).status_code != 503:
            break
    return response


def pay(web: TestClient, source: str, target: str, cents: int, key: str = "") -> httpx2.Response:
    return post(web, f"/transfers?source={source}&target={target}&cents={cents}", key)


def empty_outbox(server: Server, receiver: FastAPI, token: int = 0) -> list[int]:
    """Run the leader's task once, and return the amounts of all events that the receiver has."""

    async def run() -> list[int]:
        async with httpx2.AsyncClient(
            transport=httpx2.ASGITransport(receiver), base_url="http://books"
        ) as web:
            await deliver(web, server.raft, token or (await anext(server.raft.leaderships())).token)
            return [event["cents"] for event in (await web.get("/events")).json()]

    return asyncio.run(run())


def test_old_commands_keep_their_effect() -> None:
    transfers = [Transfer(BANK, "ann", 100), Transfer("ann", "bob", 1), Transfer(BANK, "ann", 0)]
    transfers += [Transfer("ann", BANK, cents) for cents in (101, 91, 90, 10)]
    calls = [encode_call(release1.Ledger.open_account, "ann")] * 2
    for each in (release1, release2):
        calls += [encode_call(each.Ledger.transfer, "request", transfer) for transfer in transfers]
        calls.append(encode_call(each.Ledger.delivered, ["unknown"]))
    check_release(release2.Ledger, calls, Path(__file__).parent / "recordings")


def test_a_repeated_request_is_booked_once_even_after_a_restart(tmp_path: Path) -> None:
    key = str(uuid4())
    with member(tmp_path, release1.Ledger()) as (_, web):
        post(web, "/accounts/ann")
        first = pay(web, BANK, "ann", 100, key)
    with member(tmp_path, release1.Ledger()) as (_, web):
        assert pay(web, BANK, "ann", 100, key).json() == first.json()
        assert pay(web, BANK, "ann", 200, key).status_code == 422
        assert web.get("/accounts/ann").json() == {"cents": 100}


def test_a_refused_transfer_moves_no_money_and_has_no_event(tmp_path: Path) -> None:
    with member(tmp_path, release1.Ledger()) as (server, web):
        post(web, "/accounts/ann")
        pay(web, BANK, "ann", 100)

        assert pay(web, "ann", BANK, 101).json() == {"error": "the account ann has too little money"}
        assert pay(web, "ann", "bob", 1).status_code == 409

        assert web.get("/accounts/ann").json() == {"cents": 100}
        assert web.get("/accounts/bob").status_code == 404
        assert empty_outbox(server, books.create_app(tmp_path / "books.db")) == [100]


def test_the_books_get_each_event_once_across_restores(tmp_path: Path) -> None:
    receiver = books.create_app(tmp_path / "books.db")
    with member(tmp_path, release1.Ledger()) as (server, web):
        post(web, "/accounts/ann")
        pay(web, BANK, "ann", 1)
        server.raft.backup(tmp_path / "older").result()
        assert empty_outbox(server, receiver) == [1]
        pay(web, BANK, "ann", 2)
        server.raft.backup(tmp_path / "newer").result()
        stale = next(server.raft.leaderships()).token

        server.raft.restore(tmp_path / "older").result()
        pay(web, BANK, "ann", 3)
        assert empty_outbox(server, receiver) == [1, 3]

        server.raft.restore(tmp_path / "newer").result()
        with pytest.raises(httpx2.HTTPStatusError, match="409"):
            empty_outbox(server, receiver, stale)
        assert empty_outbox(server, receiver) == [1, 3, 2]


def test_the_second_release_can_be_rolled_back_until_its_migration(tmp_path: Path) -> None:
    with member(tmp_path, release1.Ledger()) as (_, web):
        post(web, "/accounts/ann")
        pay(web, BANK, "ann", 100)
    for release in (release2, release1):
        with member(tmp_path, release.Ledger()) as (_, web):
            pay(web, "ann", BANK, 20)
    with member(tmp_path, release2.Ledger()) as (server, web):
        server.client(timeout=60).migrate().result()

        assert pay(web, "ann", BANK, 51).status_code == 409  # The fee would overdraw the account.
        assert pay(web, "ann", BANK, 50).status_code == 200

        assert web.get("/accounts/ann").json() == {"cents": 0}
        assert empty_outbox(server, books.create_app(tmp_path / "books.db")) == [100, 20, 20, 50, 10]
