"""A ``Server`` that stops as the leader transfers leadership first."""

import logging
from contextlib import ExitStack

import pytest

from pyraft import RaftFuture, RaftState
from pyraft.runtime import ThreadRuntime
from pyraft.server import Server, server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader
from tests.support.ports import free_ports


@pytest.fixture
def servers(tmp_path):
    """Three servers, the leader first. Their timeouts are so long that none campaigns on its own."""
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}
    with ExitStack() as stack:
        options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config(600.0)}
        servers = [
            stack.enter_context(Server(tmp_path / id, id=id, address=address, **options))
            for id, address in members.items()
        ]
        assert agreed_leader(servers) is servers[0]
        yield servers


def test_a_stopping_leader_is_succeeded_without_an_election_timeout(servers, monkeypatch):
    monkeypatch.setattr(server, "_TRANSFER_SECONDS", WAIT_TIMEOUT)  # The machine may be overloaded.
    servers[0].stop()
    eventually(
        lambda: any(other.raft.state is RaftState.LEADER for other in servers[1:]), "a successor leads"
    )


def test_a_transfer_that_never_ends_does_not_block_the_shutdown(servers, monkeypatch):
    monkeypatch.setattr(server, "_TRANSFER_SECONDS", 0.05)
    monkeypatch.setattr(servers[0].raft, "leadership_transfer", lambda: RaftFuture(ThreadRuntime()))
    servers[0].stop()
    assert servers[0].raft.state is RaftState.SHUTDOWN


def test_the_only_voter_stops_without_a_transfer(tmp_path, caplog):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with Server(tmp_path, id="n1", address=address, clients="127.0.0.1:0", bootstrap={"n1": address}) as only:
        only.client().put("key", b"value").result(WAIT_TIMEOUT)
        caplog.clear()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
