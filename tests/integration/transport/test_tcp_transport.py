"""Tests that failures of the TCP transport surface promptly as a descriptive TransportError or log line."""

import io
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
import tracemalloc
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, Queue

import pytest

from pyraft.configuration import Server
from pyraft.errors import ConfigError, NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    AskResponse,
    InstallSnapshotResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestPreVoteRequest,
    StandingRequest,
)
from pyraft.runtime.threads import ThreadRuntime
from pyraft.testing import check_transport
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from pyraft.transport import tcp_transport as module
from pyraft.transport._tcp import client as tcp_client
from pyraft.transport._tcp import codec as wire
from pyraft.transport._tcp import reader as tcp_reader
from pyraft.transport._tcp import requests as tcp_requests
from pyraft.transport._tcp import server as tcp_server
from pyraft.transport._tcp import values as tcp_values
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT, STABLE_TIMEOUT, eventually
from tests.support.lossy_proxy import LossyProxy
from tests.support.rpcs import (
    GRANTED,
    HEADER,
    VOTE,
    Answering,
    QueueingHandler,
    answer_to,
    append,
    peer_of,
    snapshot,
)

READ_INDEX = ReadIndexRequest(HEADER)
ROOT = Path(__file__).parents[3]


class RejectingHandler(Answering):
    def receive_snapshot(self, request, source):
        return RaftError("boom 42")


@pytest.fixture
def kind():
    return TcpTransport


def connect(transport):
    host, _, port = transport.local_address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=10)


def read_until_closed(sock):
    """Read from ``sock`` until the peer closes the connection."""
    data = b""
    with suppress(ConnectionResetError):
        while piece := sock.recv(4096):
            data += piece
    return data


@pytest.mark.nightly
def test_transport_contract_holds():
    check_transport(lambda: (TcpTransport("127.0.0.1:0"), TcpTransport("127.0.0.1:0")))


@pytest.mark.nightly
def test_transport_contract_holds_without_a_pool():
    check_transport(lambda: tuple(TcpTransport("127.0.0.1:0", max_pool=0, timeout=5) for _ in "ab"))


# ── addresses ──


def test_port_in_use_fails_immediately_with_a_reason(make):
    taken = make().local_address
    with pytest.raises(TransportError) as raised:
        TcpTransport(taken)
    assert f"cannot listen on {taken}" in str(raised.value)
    assert "in use" in str(raised.value)


@pytest.mark.parametrize(
    "options", [{"max_pool": -1}, {"max_pool": True}, {"timeout": 0}, {"timeout": float("nan")}]
)
def test_invalid_pool_size_and_timeout_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        TcpTransport("127.0.0.1:0", **options)


def test_host_names_are_resolved(make):
    server = make(Answering())
    port = server.local_address.rpartition(":")[2]
    assert make().call(Server("b", f"localhost:{port}"), VOTE, 10) == GRANTED


@pytest.fixture
def blocked_dns(monkeypatch):
    """An event that blocks DNS lookups of slow.test until it is set. Its ``asked`` list records the lookups."""
    look_up, answers = socket.getaddrinfo, threading.Event()
    answers.asked = []

    def getaddrinfo(host, port, *, flags=0, **options):
        if host != "slow.test" or flags:
            return look_up(host, port, flags=flags, **options)
        answers.asked.append(host)
        assert answers.wait(30)
        return look_up("127.0.0.1", port, **options)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield answers
    answers.set()


def test_attempts_share_one_pending_dns_lookup(make, blocked_dns):
    server = make(Answering())
    peer = Server("b", f"slow.test:{server.local_address.rpartition(':')[2]}")
    transport = make()
    for _ in range(5):
        with pytest.raises(TransportError, match="no response within"):
            transport.call(peer, VOTE, 0.001)
    assert eventually(lambda: blocked_dns.asked) == ["slow.test"]

    blocked_dns.set()

    assert transport.call(peer, VOTE, 10) == GRANTED


def test_close_does_not_wait_for_a_dns_lookup(make, blocked_dns):
    transport = make()
    transport.pipeline(Server("b", "slow.test:7"), print, print)
    eventually(lambda: blocked_dns.asked)

    transport.close()

    assert transport._workers.join(0), "a worker is still waiting for the lookup"


# ── connections ──


def test_calls_reuse_connections_up_to_the_pool_size(make):
    server, client = make(Answering()), make(max_pool=1)
    for _ in range(5):
        assert client.call(peer_of(server), VOTE, 10) == GRANTED
    assert len(server._inbound) == 1
    callers = [
        threading.Thread(target=client.call, args=(peer_of(server), VOTE, 10), daemon=True) for _ in range(8)
    ]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join(10)
    eventually(lambda: len(server._inbound) == 1)
    client.forget(peer_of(server))
    eventually(lambda: len(server._inbound) == 0)
    assert client.call(peer_of(server), VOTE, 10) == GRANTED


def test_restarted_peer_is_reached_despite_stale_pooled_connections(make):
    server, client = make(Answering()), make()
    peer = peer_of(server)
    assert client.call(peer, VOTE, 10) == GRANTED
    server.close()
    with pytest.raises(TransportError):
        client.call(peer, VOTE, 1)
    with closing(TcpTransport(peer.address)) as again:
        again.serve(Answering())
        assert client.call(peer, VOTE, 10) == GRANTED
        old = client._peers[peer.address]._idle[0]
        again.close()
        eventually(lambda: not old.connection.is_idle)
        with closing(TcpTransport(peer.address)) as third:
            third.serve(Answering())
            assert client.call(peer, VOTE, 10) == GRANTED


def test_unidentified_connections_are_evicted_at_the_inbound_limit(make, monkeypatch):
    monkeypatch.setattr(module, "_MAX_INBOUND", 2)
    server, client = make(Answering()), make()
    with connect(server) as first, connect(server):
        eventually(lambda: len(server._inbound) == 2)
        assert client.call(peer_of(server), VOTE, 10) == GRANTED
        assert read_until_closed(first) == b""


class Exhausted:
    """A listening socket whose first ``failures`` accepts fail for lack of file descriptors."""

    def __init__(self, listener, failures):
        self._listener, self.failures = listener, failures

    def accept(self):
        if self.failures:
            self.failures -= 1
            raise OSError(24, "Too many open files")
        return self._listener.accept()

    def __getattr__(self, name):
        return getattr(self._listener, name)


def test_listener_backs_off_and_retries_when_accept_fails(make, caplog):
    server = make()
    server._listeners = [Exhausted(*server._listeners, failures=3)]
    pauses = Queue()
    wait, server._stopped.wait = server._stopped.wait, lambda seconds: pauses.put(seconds) or wait(0.001)

    server.serve(Answering())

    assert make().call(peer_of(server), VOTE, 10) == GRANTED
    assert [pauses.get(timeout=1) for _ in range(3)] == [module._ACCEPT_RETRY_SECONDS] * 3
    assert pauses.empty()
    assert caplog.text.count("failed to accept a connection") == 3


# ── foreign and misbehaving peers ──

GARBAGE = {
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "tls": bytes.fromhex("160301020001000201fc0303"),
    "an unknown call": b"\x05\x80",
    "many fields": b"\x00\xdf\xff\xff\xff\xff",
    "no msgpack": b"\x01\xc1",
    "an impossible snapshot": b"\x02" + tcp_values.pack({"Size": 2**63}),
}


@pytest.mark.parametrize("garbage", GARBAGE.values(), ids=GARBAGE)
def test_garbage_closes_the_connection_and_is_logged(make, caplog, garbage):
    server, client = make(Answering()), make()
    with connect(server) as remote:
        remote.sendall(garbage)
        assert read_until_closed(remote) == b""
        name = ":".join(map(str, remote.getsockname()))
    assert f"closed a connection from={name}: " in caplog.text
    assert client.call(peer_of(server), VOTE, 10) == GRANTED
    eventually(lambda: len(server._inbound) == 1)


def test_incomplete_message_closes_the_connection_after_a_timeout(make, caplog):
    server = make(Answering(), timeout=0.2)
    with connect(server) as remote:
        remote.sendall(wire.encode_request(VOTE)[:-1])
        assert read_until_closed(remote) == b""
    assert "incomplete message" in caplog.text
    with connect(server) as remote:
        remote.sendall(b"\x01\x81\xa1x\xdb\x7f\xff\xff\xff")
        assert read_until_closed(remote) == b""


def test_idle_connection_stays_open(make):
    server = make(Answering(), timeout=0.01)
    with connect(server) as quiet:
        for _ in range(2):
            quiet.sendall(wire.encode_request(VOTE))
            assert quiet.recv(1000) == wire.encode_result(wire.rpc_type(VOTE), GRANTED)
            assert not select.select([quiet], [], [], 0.05)[0]


def test_invalid_field_gets_an_error_and_the_connection_stays_open(make):
    server = make(Answering())
    with connect(server) as remote:
        remote.sendall(b"\x01" + tcp_values.pack({"Term": "seven"}) + wire.encode_request(VOTE))
        stream = tcp_reader.MessageReader(lambda _: remote.recv(4096))
        stream.start_message()
        assert "invalid RequestVote request: Term must be" in wire.read_result(stream, wire.rpc_type(VOTE))
        assert wire.read_result(stream, wire.rpc_type(VOTE)) == GRANTED


def test_handler_error_is_sent_verbatim(make):
    keeping = QueueingHandler()
    server = make(keeping)
    with connect(server) as go:
        go.sendall(wire.encode_request(VOTE))
        keeping.received.get(timeout=10).respond(
            RaftError("operation not supported with current protocol version")
        )
        assert (
            go.recv(1000)
            == tcp_values.pack("operation not supported with current protocol version") + b"\xc0"
        )


def test_unexpected_handler_exception_is_returned_and_logged(make, caplog):
    class Failing:
        def receive(self, rpc):
            raise ValueError("oops 42")

        receive_snapshot = receive

    client, server = make(), make(Failing())
    with pytest.raises(TransportError, match="oops 42"):
        client.call(peer_of(server), VOTE, 10)
    assert "oops 42" in caplog.text
    with pytest.raises(TransportError, match="failed to handle InstallSnapshot"):
        client.install_snapshot(peer_of(server), snapshot(10), io.BytesIO(bytes(10)), 10, lambda: False)


@pytest.fixture
def go_server():
    """A server that, like hashicorp/raft, grants votes and closes the connection on unknown RPCs."""

    def serve():
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            with sock:
                data = sock.recv(65536)
                asked.append(data[0])
                if data[0] < 4:  # an old version without pre-vote
                    sock.sendall(wire.encode_result(wire.rpc_type(VOTE), GRANTED))

    asked = []
    listener = socket.create_server(("127.0.0.1", 0))
    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    yield Server("b", f"127.0.0.1:{listener.getsockname()[1]}"), asked
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    thread.join(10)


@pytest.mark.parametrize(
    "request_", [StandingRequest(HEADER), ReadIndexRequest(HEADER), AskRequest(HEADER, "b", b"?")]
)
def test_pyraft_rpcs_to_a_go_server_raise_unsupported_protocol_error(make, go_server, request_):
    peer, asked = go_server
    client = make()
    with pytest.raises(UnsupportedProtocolError, match="does not support this RPC"):
        client.call(peer, request_, 10)
    assert len(asked) == 3  # two attempts, and a probe to see whether the peer responds at all
    assert client.call(peer, VOTE, 10) == GRANTED


@pytest.mark.parametrize(
    "request_", [StandingRequest(HEADER), ReadIndexRequest(HEADER), AskRequest(HEADER, "b", b"?")]
)
def test_peer_that_drops_every_call_is_not_mistaken_for_a_go_server(make, request_):
    """The peer may be a proxy for a server that is down. That server may restart, or another may be elected."""

    def serve():
        with suppress(OSError):
            while True:
                listener.accept()[0].close()

    client = make()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        peer = Server("b", f"127.0.0.1:{listener.getsockname()[1]}")
        for _ in range(3):
            with pytest.raises(TransportError):
                client.call(peer, request_, 10)
        listener.shutdown(socket.SHUT_RDWR)
        thread.join(10)


def test_unsupported_rpcs_are_not_sent_repeatedly_to_a_go_server(make, go_server, monkeypatch):
    peer, asked = go_server
    client = make()

    def ask(request_=READ_INDEX):
        with pytest.raises(UnsupportedProtocolError, match="does not support this RPC"):
            client.call(peer, request_, 10)
        return len(asked)

    assert [ask(), ask(), ask(), ask(StandingRequest(HEADER))] == [3, 6, 6, 6]
    monkeypatch.setattr(ThreadRuntime, "now", lambda _: time.monotonic() + tcp_client._UNSUPPORTED_SECONDS)
    assert [ask(), ask()] == [9, 9]
    client.forget(peer)
    assert ask() == 12


def test_ask_request_is_not_resent_after_the_connection_breaks(make):
    asked = []

    def serve():
        for _ in range(2):
            with listener.accept()[0] as sock:
                pieces = iter([sock.recv(65536), b""])
                reader = tcp_reader.MessageReader(lambda _, pieces=pieces: next(pieces))
                reader.start_message()
                call, fields = wire.read_request(reader)
                asked.append(call.decode_request(fields).data)
                if len(asked) == 2:
                    sock.sendall(wire.encode_result(call, AskResponse(GRANTED.header)))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        peer = Server("b", f"127.0.0.1:{listener.getsockname()[1]}")
        with pytest.raises(TransportError, match="may or may not have been delivered") as lost:
            make().call(peer, AskRequest(HEADER, "b", b"pay"), 10)
        thread.join(10)
    assert not isinstance(lost.value, NotDeliveredError | UnsupportedProtocolError)
    assert asked == [b"pay", b""]


def test_unsupported_rpc_is_tried_again_after_the_peer_restarts(make):
    class ReadIndexHandler(Answering):
        def receive(self, rpc):
            is_ours = isinstance(rpc.request, ReadIndexRequest)
            rpc.respond(ReadIndexResponse(GRANTED.header, 7, 9) if is_ours else answer_to(rpc.request))

    server, client = make(Answering()), make()
    peer = peer_of(server)
    assert client.call(peer, VOTE, 10) == GRANTED  # pools a connection that closes with the server
    for _ in range(2):
        client._connect(peer).record_close(wire.rpc_type(READ_INDEX))
    with pytest.raises(UnsupportedProtocolError):
        client.call(peer, READ_INDEX, 10)
    server.close()

    with closing(TcpTransport(server.local_address)) as again:
        again.serve(ReadIndexHandler())
        eventually(lambda: not client._connect(peer)._idle[0].connection.is_idle)
        assert client.call(peer, VOTE, 10) == GRANTED
        assert client.call(peer, READ_INDEX, 10).index == 9


def test_pre_vote_to_an_old_go_server_raises_unsupported_protocol_error(make, go_server):
    peer, asked = go_server
    with pytest.raises(UnsupportedProtocolError, match="does not support this RPC"):
        make().call(peer, RequestPreVoteRequest(HEADER, 7, 3, 2), 10)
    assert asked == [4, 4]


def test_stopped_server_is_not_mistaken_for_a_go_server(make):
    server, client = make(QueueingHandler()), make()
    assert isinstance(server._handler, QueueingHandler)
    threading.Thread(
        target=lambda: (server._handler.received.get(timeout=10), server.close()), daemon=True
    ).start()
    with pytest.raises(TransportError):
        client.call(peer_of(server), StandingRequest(HEADER), 10)


def test_malformed_response_raises_transport_error(make):
    for garbage in (b"\xa0\xc0", b"\xc1", b"HTTP/1.1 400 Bad Request\r\n", b"\xa0\x82"):
        with socket.create_server(("127.0.0.1", 0)) as remote:
            peer = Server("b", f"127.0.0.1:{remote.getsockname()[1]}")

            def answer(remote=remote, garbage=garbage):
                with remote.accept()[0] as sock:
                    sock.recv(4096)
                    sock.sendall(garbage)

            thread = threading.Thread(target=answer, daemon=True)
            thread.start()
            with pytest.raises(TransportError, match="invalid response"):
                make().call(peer, VOTE, 10)
            thread.join(10)


# ── unresponsive and crashed peers ──


@pytest.fixture
def silent():
    """A peer that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield Server("b", f"127.0.0.1:{sock.getsockname()[1]}")


def test_pipeline_to_an_unresponsive_peer_times_out(make, silent):
    events = Queue()
    pipeline = make(timeout=EXPIRING_TIMEOUT).pipeline(silent, events.put, events.put)
    pipeline.send(append(1))
    assert re.search(
        f"no response within {EXPIRING_TIMEOUT:g} s|connection timed out", str(events.get(timeout=30))
    )
    with pytest.raises(TransportError):
        pipeline.send(append(2))


@pytest.mark.slow
def test_pipeline_on_a_narrow_link_outlasts_the_timeout_while_heartbeats_succeed(make):
    client, events = make(timeout=STABLE_TIMEOUT), Queue()
    with closing(LossyProxy(make(Answering()).local_address)) as proxy:
        peer, proxy.rate = Server("b", proxy.address), 50_000
        client.pipeline(peer, events.put, events.put).send(append(1, 150_000))
        eventually(lambda: client.call(peer, AppendEntriesRequest(HEADER, 7), 10) and not events.empty())
        assert isinstance(events.get(), AppendEntriesResponse)


def test_pipeline_and_call_fail_when_the_peer_stops_reading(make, silent):
    events = Queue()
    client = make(timeout=EXPIRING_TIMEOUT)
    pipeline = client.pipeline(silent, events.put, events.put)
    with suppress(TransportError):
        for number in range(20):
            pipeline.send(append(number, 3 << 20))
    assert isinstance(events.get(timeout=10), TransportError)
    with pytest.raises(TransportError):
        client.call(silent, append(1, 30 << 20), 0.3)


def test_call_meets_its_deadline_when_the_peer_stops_reading(make, silent):
    client, outcomes = make(timeout=60), Queue()

    def ask():
        try:
            outcomes.put(client.call(silent, AskRequest(HEADER, "b", bytes(30 << 20)), 0.2))
        except TransportError as error:
            outcomes.put(error)

    threading.Thread(target=ask, daemon=True).start()

    assert "no response within 0.2 s" in str(outcomes.get(timeout=15))


@pytest.mark.slow
def test_idle_pipeline_stays_open(make):
    events = Queue()
    pipeline = make(timeout=STABLE_TIMEOUT).pipeline(peer_of(make(Answering())), events.put, events.put)
    pipeline.send(append(1))
    assert events.get(timeout=10).last_log == 1
    with pytest.raises(Empty):
        events.get(timeout=1.5 * STABLE_TIMEOUT)
    pipeline.send(append(2))
    assert events.get(timeout=10).last_log == 2
    pipeline.close()


CHILD = """
import sys
sys.path.insert(0, {root!r})
from pyraft.transport import TcpTransport, Tls
from tests.integration.transport.test_tcp_transport import *
transport = TcpTransport("127.0.0.1:0")
handler = Answering()
transport.serve(handler)
print(transport.local_address, flush=True)
{rest}
"""


def child(rest):
    return subprocess.Popen(
        [sys.executable, "-c", CHILD.format(root=str(ROOT), rest=rest)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )


def test_killed_peer_is_detected_immediately(make):
    server = child("sys.stdin.read()")
    try:
        peer = Server("b", server.stdout.readline().strip())
        client, events = make(), Queue()
        assert client.call(peer, VOTE, 30) == GRANTED
        pipeline = client.pipeline(peer, events.put, events.put)
        pipeline.send(append(1))
        assert isinstance(events.get(timeout=10), AppendEntriesResponse)
        server.send_signal(signal.SIGKILL)
        assert isinstance(events.get(timeout=10), TransportError)
        with pytest.raises(TransportError):
            client.call(peer, VOTE, 600)
    finally:
        server.kill()
        server.communicate()


@pytest.mark.nightly
def test_process_exits_without_closing_its_transport():
    program = child(
        "import threading; transport.pipeline(Server('b', transport.local_address), print, print)"
    )
    _, _ = program.communicate(timeout=60)
    assert program.returncode == 0


# ── snapshots ──


def test_go_sender_receives_an_early_response_after_sending_everything(make):
    server = make(RejectingHandler())
    with connect(server) as go:
        go.sendall(tcp_requests.encode_install_snapshot(snapshot(3 << 20)) + bytes(3 << 20))
        assert go.recv(1000) == tcp_values.pack("boom 42") + b"\xc0"
        go.sendall(wire.encode_request(VOTE))  # the stream is still in sync
        assert go.recv(1000) == wire.encode_result(wire.rpc_type(VOTE), GRANTED)


def test_snapshot_includes_buffered_bytes_and_gets_a_go_format_response(make):
    handler = Answering()
    server = make(handler)
    with connect(server) as go:
        go.sendall(tcp_requests.encode_install_snapshot(snapshot(11)) + b"hello world")
        answer = InstallSnapshotResponse(GRANTED.header, 7, True)
        assert go.recv(1000) == wire.encode_result(wire.INSTALL_SNAPSHOT, answer)
    assert handler.read == 11


def test_large_snapshot_uses_bounded_memory(make):
    class Zeros:
        def read(self, size):
            return bytes(size)

    handler = Answering()
    client, server = make(), make(handler)
    size = 256 << 20
    # Measure Python allocations. The resident set size also depends on earlier tests and on when the
    # allocator returns memory to the operating system.
    tracemalloc.start()
    try:
        answer = client.install_snapshot(peer_of(server), snapshot(size), Zeros(), 60, lambda: False)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert answer == InstallSnapshotResponse(GRANTED.header, 7, True)
    assert handler.read == size
    assert peak < 64 << 20


def test_snapshot_receiver_may_stall_longer_than_the_call_timeout(make):
    """A slow disk stalls the receiver, and each timeout would restart the transfer from the first byte."""

    class Stalling(Answering):
        def receive_snapshot(self, request, source):
            time.sleep(2.5 * EXPIRING_TIMEOUT)
            return super().receive_snapshot(request, source)

    client, server, size = (
        make(timeout=EXPIRING_TIMEOUT),
        make(Stalling()),
        24 << 20,
    )  # more than the socket buffers hold
    answer = client.install_snapshot(
        peer_of(server), snapshot(size), io.BytesIO(bytes(size)), 5, lambda: False
    )
    assert answer == InstallSnapshotResponse(GRANTED.header, 7, True)


def test_newer_snapshot_from_the_same_sender_replaces_the_older(make):
    outcomes = Queue()

    class RecordingHandler(Answering):
        def receive_snapshot(self, request, source):
            try:
                return super().receive_snapshot(request, source)
            except TransportError as error:
                outcomes.put(error)
                raise

    server = make(RecordingHandler())
    with connect(server) as first, connect(server) as second:
        first.sendall(tcp_requests.encode_install_snapshot(snapshot(100)) + b"x")
        eventually(lambda: len(server._snapshots) == 1)
        second.sendall(tcp_requests.encode_install_snapshot(snapshot(1)) + b"x")
        assert second.recv(1000)
        assert "replaced by a newer stream" in str(outcomes.get(timeout=10))


def test_stalled_snapshot_sender_times_out(make, monkeypatch):
    monkeypatch.setattr(tcp_server, "RECEIVE_TIMEOUT_SECONDS", 0.2)
    server = make(Answering())
    with connect(server) as go:
        go.sendall(tcp_requests.encode_install_snapshot(snapshot(100)) + b"x")
        assert read_until_closed(go) == b""
    eventually(lambda: not len(server._snapshots))


# ── TLS ──


@pytest.mark.nightly
def test_transport_contract_holds_over_tls(authority):
    tls = authority("promises")
    check_transport(lambda: (TcpTransport("127.0.0.1:0", tls=tls), TcpTransport("127.0.0.1:0", tls=tls)))


def test_certificate_must_match_the_peers_host(make, authority):
    ours = authority("ours")
    server, client = make(Answering(), tls=ours), make(tls=ours)
    port = server.local_address.rpartition(":")[2]

    assert client.call(Server("b", f"localhost:{port}"), VOTE, 10) == GRANTED
    with pytest.raises(TransportError, match="127.0.0.2"):
        client.call(Server("b", f"127.0.0.2:{port}"), VOTE, 10)
    for address in ("nonsense", ":7", f"{'x' * 70}.test:{port}"):
        with pytest.raises(TransportError):
            client.call(Server("b", address), VOTE, 10)


def test_tls_traffic_is_encrypted(make, authority):
    ours = authority("ours")
    relayed = Queue()
    server, client = make(Answering(), tls=ours), make(tls=ours)
    secret = b"the secret of the house"

    def relay():
        from_client, _ = listener.accept()
        with from_client, connect(server) as to_server:
            answering = threading.Thread(target=copy, args=(to_server, from_client), daemon=True)
            answering.start()
            copy(from_client, to_server)
            answering.join(10)

    def copy(source, sink):
        with suppress(OSError):
            while data := source.recv(65536):
                relayed.put(data)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=relay, daemon=True)
        thread.start()
        peer = Server("b", f"127.0.0.1:{listener.getsockname()[1]}")
        entries = (Log(2, 7, LogType.COMMAND, secret),)
        assert client.call(peer, AppendEntriesRequest(HEADER, 7, 1, 7, entries, 0), 10).success
        client.forget(peer)
        thread.join(10)
    seen = b"".join(relayed.get() for _ in range(relayed.qsize()))
    assert len(seen) > 1000 and secret not in seen and b"LastLog" not in seen


@pytest.mark.parametrize(
    "garbage", [b"\x00" * 50, b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff" + bytes(70_000)]
)
def test_non_tls_connection_is_rejected_and_logged(make, authority, caplog, garbage):
    ours = authority("ours")
    server = make(Answering(), tls=ours, timeout=1.0)
    with connect(server) as remote:
        with suppress(OSError):
            remote.sendall(garbage)
        read_until_closed(remote)
    eventually(lambda: not len(server._inbound))
    assert "rejected a connection from=" in caplog.text


@pytest.mark.parametrize("make", [TcpTransport, GrpcTransport])
def test_certificate_files_may_contain_other_text(tmp_path, make):
    """CA bundles often name each authority in a comment, in its own language."""
    tls = make_tls(tmp_path, "Zürich")
    note = "# Zürich — Autorität Nº 1\r\n".encode()
    tls = Tls(note + tls.certificate + note, note + tls.private_key, note + tls.ca + note + tls.ca + note)
    with closing(make("127.0.0.1:0", tls=tls)) as server, closing(make("127.0.0.1:0", tls=tls)) as client:
        server.serve(Answering())
        assert client.call(peer_of(server), VOTE, 10) == GRANTED
