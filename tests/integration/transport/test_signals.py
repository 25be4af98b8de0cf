"""Members and clients keep their deadlines while every thread receives a steady stream of handled signals."""

import io
import socket
from contextlib import ExitStack, closing
from queue import Queue

import pytest

from pyraft import Client, LockTimeoutError, RaftError, RaftState
from pyraft.configuration import Server as Peer
from pyraft.errors import TransportError
from pyraft.server import Server
from pyraft.transport import GrpcTransport, TcpTransport
from pyraft.transport._dual import DualTransport
from pyraft.transport._tcp.codec import encode_request
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader
from tests.support.lossy_proxy import LossyProxy
from tests.support.rpcs import GRANTED, VOTE, Answering, append, snapshot
from tests.support.signals import signal_stream
from tests.support.threads import in_thread

TIMEOUT = 0.2  # seconds; many times the interval between signals
TTL = 4.0
each_transport = pytest.mark.parametrize("kind", [TcpTransport, GrpcTransport, DualTransport])
only_tcp = pytest.mark.parametrize("kind", [TcpTransport])


@pytest.fixture(autouse=True)
def signals():
    with signal_stream():
        yield


@pytest.fixture
def mute():
    """A peer that accepts connections, but neither reads nor responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Peer("b", f"127.0.0.1:{listener.getsockname()[1]}")


@each_transport
@pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "tls"])
def test_calls_on_a_silent_link_time_out(make, authority, mute, is_secure):
    tls = authority("ours") if is_secure else None
    transport = make(tls=tls)
    with closing(LossyProxy(make(Answering(), tls=tls).local_address)) as proxy:
        peer = Peer("b", proxy.address)
        assert transport.call(peer, VOTE, WAIT_TIMEOUT) == GRANTED
        proxy.delay = WAIT_TIMEOUT * 2
        assert isinstance(in_thread(lambda: transport.call(peer, VOTE, TIMEOUT))(), TransportError)
    with pytest.raises(TransportError):
        transport.call(mute, VOTE, TIMEOUT)  # on the main thread, which also runs the handler


@only_tcp
def test_sending_to_a_peer_that_does_not_read_times_out(make, mute):
    transport, size = make(timeout=TIMEOUT), 30 << 20
    call = in_thread(lambda: transport.call(mute, append(1, size), 10 * WAIT_TIMEOUT))
    assert isinstance(call(), TransportError)
    with pytest.raises(TransportError):
        transport.install_snapshot(mute, snapshot(size), io.BytesIO(bytes(size)), TIMEOUT, lambda: False)


@only_tcp
def test_pipeline_without_responses_times_out(make, mute):
    events = Queue()
    make(timeout=TIMEOUT).pipeline(mute, events.put, events.put).send(append(1))
    assert isinstance(events.get(timeout=WAIT_TIMEOUT), TransportError)


@only_tcp
def test_incomplete_request_times_out(make):
    address = make(Answering(), timeout=TIMEOUT).local_address
    with socket.create_connection(address.split(":"), WAIT_TIMEOUT) as sock:
        sock.sendall(encode_request(VOTE)[:-1])
        assert sock.recv(1) == b""


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_client_of_a_silent_server_times_out(mute, scheme):
    with Client(f"{scheme}://{mute.address}", timeout=TIMEOUT) as client:
        for future in client.get("a"), client.put("a", b""):
            assert isinstance(future.exception(WAIT_TIMEOUT), RaftError)


@pytest.mark.nightly
@each_transport
def test_locks_ttls_and_leadership(make, tmp_path):
    transports = {id: make() for id in ("n1", "n2", "n3")}
    members = {id: transport.local_address for id, transport in transports.items()}
    options = {"bootstrap": members, "config": config(), "clients": "127.0.0.1:0"}
    with ExitStack() as stack:
        servers = [
            stack.enter_context(Server(tmp_path / id, id=id, transport=transport, **options))
            for id, transport in transports.items()
        ]
        leader = agreed_leader(servers)
        term = leader.raft.term
        with Client(leader.clients, ttl=TTL) as holder, Client(leader.clients) as rival, holder.lock("job"):
            rival.put("brief", b"", ttl=1).result(WAIT_TIMEOUT)
            with pytest.raises(LockTimeoutError):
                rival.lock("job").acquire(TTL + 1).result(WAIT_TIMEOUT)
            eventually(lambda: rival.get("brief").result(WAIT_TIMEOUT) is None, "the key expires")
        assert leader.raft.term == term

        transports[leader.raft.config.local_id].close()
        eventually(lambda: leader.raft.state is not RaftState.LEADER, "the isolated leader steps down")
        agreed_leader([server for server in servers if server is not leader])
