"""Servers come and go, under new addresses: what was open to the old ones does not pile up."""

from contextlib import closing
from queue import SimpleQueue

import pytest

from pyraft.configuration import Server
from pyraft.transport import GrpcTransport, TcpTransport, network
from tests.integration.transport.test_grpc_transport import GRANTED, VOTE, Answering, append


@pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport])
def test_connections_that_nobody_uses_go_once_there_is_another_peer(kind, monkeypatch):
    monkeypatch.setattr(network, "UNUSED_SECONDS", 0.0)
    answers = SimpleQueue()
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
        assert client.call(gone, VOTE, 20) == GRANTED  # it is back
