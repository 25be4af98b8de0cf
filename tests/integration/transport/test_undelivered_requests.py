"""Provoke the errors of gRPC and of the operating system from which a transport draws conclusions."""

import errno
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest

from pyraft import NotDeliveredError
from pyraft.configuration import Server
from pyraft.runtime import ThreadRuntime
from pyraft.runtime.resolver import Resolver
from pyraft.transport import GrpcTransport
from pyraft.transport._tcp.exit_probe import ExitProbe
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.rpcs import VOTE, Answering


def assert_not_delivered(make, address):
    transport = make(Answering())
    for _ in range(2):  # The second call finds a channel that has already failed.
        with pytest.raises(NotDeliveredError):
            transport.call(Server("b", address), VOTE, timeout=WAIT_TIMEOUT)


@pytest.fixture
def kind():
    return GrpcTransport


def test_refused_connection(make):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert_not_delivered(make, f"127.0.0.1:{unused.getsockname()[1]}")


def test_name_that_does_not_resolve(make):
    assert_not_delivered(make, f"{'x' * 70}.invalid:7000")  # The label is too long, so no query is sent.


def test_server_at_its_limit_of_calls(make):
    class Handler(grpc.GenericRpcHandler):
        def service(self, details):
            return grpc.unary_unary_rpc_method_handler(lambda request, context: b"")

    with ThreadPoolExecutor(1) as workers:
        server = grpc.server(workers, [Handler()], maximum_concurrent_rpcs=0)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            assert_not_delivered(make, f"127.0.0.1:{port}")
        finally:
            server.stop(None).wait()


@pytest.mark.parametrize("call", ["getpeername", "setsockopt"])
def test_exit_is_detected_after_a_reset_on_macos(monkeypatch, call):
    def reset(*arguments):
        listener.close()
        raise OSError(errno.EINVAL, "Invalid argument")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(socket.socket, call, reset)
        with closing(
            ExitProbe(
                ThreadRuntime(), Resolver(ThreadRuntime()), print, f"127.0.0.1:{listener.getsockname()[1]}"
            )
        ) as probe:
            assert probe.is_refused()
