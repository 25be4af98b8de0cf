"""Tests for the errors that the caller gets when a new server's address responds in an unexpected way."""

import pytest

from pyraft import RaftError
from pyraft.testing import local_cluster
from pyraft.transport import GrpcTransport, TcpTransport
from tests.support.certificates import make_tls
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder


@pytest.fixture(params=["over_tcp", "over_grpc"])
def leader(request):
    with Cluster(["n1"], **{request.param: True}) as cluster:
        yield cluster.start().leader().raft


def reason(future):
    with pytest.raises(RaftError) as raised:
        future.result(WAIT_TIMEOUT)
    return str(raised.value)


@pytest.mark.parametrize("call", ["add_voter", "add_nonvoter"])
def test_error_names_new_server_that_was_started_with_another_id(leader, call):
    kind = TcpTransport if "Tcp" in repr(leader._transport) else GrpcTransport

    class Joining(Cluster):
        def transport(self, id):
            return kind("127.0.0.1:0")

    with Joining([]) as other:
        new = other.join("node4").raft

        text = reason(getattr(leader, call)("n4", new.status().address, timeout=STABLE_TIMEOUT))

    assert "but node4 responded" in text
    assert "expected n4 at " in text
    assert leader.get_configuration().configuration.find("n4") is None


@pytest.mark.parametrize("there", ["the other transport", "TLS"])
def test_error_suggests_transport_or_tls_mismatch(leader, there, tmp_path):
    is_tcp = "Tcp" in repr(leader._transport)
    if there == "TLS":
        transport = (TcpTransport if is_tcp else GrpcTransport)("127.0.0.1:0", tls=make_tls(tmp_path, "a"))
    else:
        transport = (GrpcTransport if is_tcp else TcpTransport)("127.0.0.1:0")

    class Joining(Cluster):
        def transport(self, id):
            return transport

    with Joining([]) as other:
        other.join("n4")
        text = reason(leader.add_voter("n4", transport.local_address, timeout=STABLE_TIMEOUT))

    assert "another transport, or only one side uses TLS" in text


def test_nonvoter_can_be_added_before_it_runs():
    with local_cluster(Recorder, 1) as [raft]:
        raft.add_nonvoter("n4", "n4.test:1").result(WAIT_TIMEOUT)
        assert raft.get_configuration().configuration.find("n4") is not None
