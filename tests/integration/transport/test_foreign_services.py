"""Tests that an unrelated service on a dead peer's port is not mistaken for a voter of an older version."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import grpc
import pytest

from pyraft import ReadTimeoutError, Server
from pyraft.messages import AppendEntriesRequest, RpcHeader
from pyraft.transport import GrpcTransport, TcpTransport
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, Cluster, Member, config, eventually


@contextmanager
def proxy():
    """Accept and close connections, like a proxy without a backend. Yield the address and a call counter."""
    calls = []
    listener = socket.create_server(("127.0.0.1", 0))

    def serve():
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                return
            calls.append(1)
            connection.close()

    thread = threading.Thread(target=serve)
    thread.start()
    yield f"127.0.0.1:{listener.getsockname()[1]}", lambda: len(calls)
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join(WAIT_TIMEOUT)


@contextmanager
def other_grpc_server():
    """Run a gRPC server without any pyraft service. Yield the address and a call counter."""
    calls = []

    class Counted(grpc.ServerInterceptor):
        def intercept_service(self, continuation, details):
            calls.append(details.method)
            return continuation(details)

    with ThreadPoolExecutor(4) as workers:
        server = grpc.server(workers, interceptors=[Counted()], options=[("grpc.so_reuseport", 0)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        yield f"127.0.0.1:{port}", lambda: len(calls)
        server.stop(None).wait(WAIT_TIMEOUT)


@pytest.mark.parametrize(("transport", "service"), [("over_tcp", proxy), ("over_grpc", other_grpc_server)])
def test_foreign_service_does_not_grant_a_pre_vote(transport, service):
    with (
        service() as (address, calls),
        Cluster(["n1"], settings=config(0.1), **{transport: True}) as cluster,
    ):
        cluster.members["n2"] = Member("n2", address)
        cluster.start("n1")
        raft = cluster.members["n1"].raft
        before = raft.term

        eventually(lambda: calls() >= 12, "the service has received several calls")

        assert raft.term == before


@pytest.mark.parametrize(("transport", "service"), [("over_tcp", proxy), ("over_grpc", other_grpc_server)])
def test_read_waits_for_a_new_leader_if_a_foreign_service_has_the_old_port(transport, service):
    with (
        service() as (address, calls),
        Cluster(["n1"], settings=config(20.0), **{transport: True}) as cluster,
    ):
        cluster.members["n2"] = Member("n2", address)
        cluster.start("n1")
        raft = cluster.members["n1"].raft
        kind = TcpTransport if service is proxy else GrpcTransport
        with closing(kind("127.0.0.1:0")) as leader:  # the leader sends one heartbeat and stops
            heartbeat = AppendEntriesRequest(RpcHeader("n2", address), raft.term + 1)
            leader.call(Server("n1", cluster.members["n1"].address), heartbeat, WAIT_TIMEOUT)

        read = raft.read_index(timeout=EXPIRING_TIMEOUT)

        with pytest.raises(ReadTimeoutError):
            read.result(WAIT_TIMEOUT)
        assert calls()
