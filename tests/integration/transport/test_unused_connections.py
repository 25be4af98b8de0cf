"""Tests that connections to former peers do not accumulate as servers are replaced."""

from contextlib import closing
from queue import Queue

import pytest

from pyraft.configuration import Server
from pyraft.transport import GrpcTransport, TcpTransport, network
from tests.support.rpcs import GRANTED, VOTE, Answering, append


@pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport])
def test_unused_connections_are_closed_when_a_new_peer_is_contacted(kind, monkeypatch):
    monkeypatch.setattr(network, "IDLE_SECONDS", 0.0)
    answers = Queue()
    with (
        closing(kind("127.0.0.1:0")) as client,
        closing(kind("127.0.0.1:0")) as server,
        closing(kind("127.0.0.1:0")) as another,
    ):
        server.serve(Answering())
        another.serve(Answering())
        gone, new = (Server("b", each.local_address) for each in (server, another))
        streaming = Server("b", gone.address.replace("127.0.0.1", "localhost"))
        pipeline = client.pipeline(streaming, answers.put, answers.put)
        assert client.call(gone, VOTE, 20) == GRANTED
        assert client.call(new, VOTE, 20) == GRANTED
        assert set(client._peers) == {streaming.address, new.address}
        pipeline.send(append(1))
        assert answers.get(timeout=20).success
        assert client.call(gone, VOTE, 20) == GRANTED  # reconnects on demand
