"""Tests that the probes of idle connections are harmless to Go servers."""

from contextlib import closing
from queue import Queue

from pyraft import Server
from pyraft.messages import AppendEntriesRequest, RpcHeader
from pyraft.transport import GrpcTransport, TcpTransport, _health
from pyraft.transport._grpc.channels import Lane
from tests.e2e.interop.clusters import TIMEOUT, Cluster
from tests.e2e.interop.markers import MARKS, TRANSPORTS
from tests.support.lossy_proxy import LossyProxy

pytestmark = MARKS


@TRANSPORTS
def test_probes_neither_change_an_empty_server_nor_make_it_disconnect(
    go_server, tmp_path, monkeypatch, transport
):
    monkeypatch.setattr(_health, "PROOF_SECONDS", 0.0)
    monkeypatch.setattr(_health, "PROBE_SECONDS", _health.MAX_PROBE_SECONDS)
    kind = GrpcTransport if transport == "grpc" else TcpTransport
    with (
        Cluster(tmp_path, ["go"], transport, go_server) as cluster,
        closing(kind("127.0.0.1:0")) as sender,
    ):
        cluster.start()
        member, events = cluster.of("go"), Queue()
        with closing(LossyProxy(member.address)) as proxy:
            peer, before = Server(member.id, proxy.address), member.status()
            connections = sender._connect(peer)
            for _ in range(100):  # A Go gRPC server disconnects after three pings that come too soon.
                if transport == "grpc":
                    connections.release(connections.acquire(Lane.BULK, TIMEOUT))
                else:
                    connections.release(connections.acquire(sender._runtime.now() + TIMEOUT), True)
            assert connections.round_trip_s > 0
            assert proxy.accepted == 1
            assert member.status() == before

            cluster.bootstrap(member)  # This fails if the server has any state.
            cluster.write(1)
            pipeline = sender.pipeline(peer, events.put, events.put)
            for _ in range(100):
                pipeline.send(AppendEntriesRequest(RpcHeader("stale", sender.local_address), 1, 1, 1))
                assert events.get(timeout=TIMEOUT).term > 1
