"""Tests that failures of the gRPC transport surface promptly as a descriptive TransportError."""

import os
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, suppress
from queue import Empty, Queue

import grpc
import pytest

from pyraft.configuration import Server
from pyraft.errors import RaftError, TransportError, UnsupportedProtocolError
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RpcHeader,
)
from pyraft.runtime.executor import DaemonExecutor
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import GrpcTransport
from pyraft.transport import grpc_transport as module
from pyraft.transport._grpc import server as grpc_server
from tests.support.clusters import EXPIRING_TIMEOUT, eventually
from tests.support.rpcs import GRANTED, HEADER, VOTE, Answering, QueueingHandler, answer_to, append, peer_of


@pytest.fixture
def kind():
    return GrpcTransport


# ── addresses ──


def test_port_in_use_fails_immediately_with_advice(make):
    taken = make().local_address
    with pytest.raises(TransportError) as raised:
        GrpcTransport(taken)
    text = str(raised.value)
    assert taken in text
    assert "in use" in text
    assert f"ss -ltnp 'sport = :{taken.rpartition(':')[2]}'" in text
    assert raised.value.__cause__ is not None


def test_binding_a_non_local_address_fails():
    with pytest.raises(TransportError, match=r"cannot listen on 192\.0\.2\.1:0: .*ssign"):
        GrpcTransport("192.0.2.1:0", tls=False)


def test_call_over_ipv6():
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("IPv6 is not available")
    with closing(GrpcTransport("[::1]:0")) as server, closing(GrpcTransport("[::1]:0")) as client:
        server.serve(Answering())
        assert client.call(peer_of(server), VOTE, 10) == GRANTED


# ── unreachable and unresponsive peers ──


def test_unresolvable_peer_raises_transport_error(make):
    with pytest.raises(TransportError, match=r"RequestVote to b at no-such-host\.invalid:7000"):
        make().call(Server("b", "no-such-host.invalid:7000"), VOTE, 5)


def test_call_to_an_unresponsive_peer_times_out(make):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(TransportError, match=address):
            make().call(Server("b", address), VOTE, 0.3)


def test_http_proxy_variable_is_ignored(make, monkeypatch):
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    assert make().call(peer_of(make(Answering())), VOTE, 10) == GRANTED


FROZEN_SERVER = """
import sys
sys.path.insert(0, {root!r})
from pyraft.transport import GrpcTransport
from tests.support.rpcs import Answering
transport = GrpcTransport("127.0.0.1:0")
transport.serve(Answering())
print(transport.local_address, flush=True)
sys.stdin.read()
"""
ROOT = os.path.abspath(os.path.join(__file__, *[os.pardir] * 4))


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="needs SIGSTOP")
def test_frozen_peer_keeps_its_pipeline_and_is_reached_again_after_it_resumes(make, monkeypatch):
    monkeypatch.setattr("pyraft.transport._health.PROOF_SECONDS", 1000.0)
    server = subprocess.Popen(
        [sys.executable, "-c", FROZEN_SERVER.format(root=ROOT)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        peer = Server("b", server.stdout.readline().strip())
        transport = make()
        events = Queue()
        pipeline = transport.pipeline(peer, events.put, events.put)
        pipeline.send(append(1))
        assert isinstance(events.get(timeout=10), AppendEntriesResponse)
        assert transport.call(peer, VOTE, 10) == GRANTED

        server.send_signal(signal.SIGSTOP)
        os.waitpid(server.pid, os.WUNTRACED)  # its threads may keep running briefly after the signal
        pipeline.send(append(2))
        # After a timeout, the pipeline would first probe the frozen peer.
        eventually(lambda: pipeline._in_flight, "the request is sent")
        for request in (VOTE, append(3)) * 2:
            with pytest.raises(TransportError, match="no response"):
                transport.call(peer, request, 0.05)

        server.send_signal(signal.SIGCONT)
        assert events.get(timeout=10).last_log == 2
        pipeline.close()
        began = time.monotonic()
        while True:
            try:
                assert transport.call(peer, VOTE, 1) == GRANTED
                break
            except TransportError:
                assert time.monotonic() - began < 10
        again = transport.pipeline(peer, events.put, events.put)
        again.send(append(4))
        assert events.get(timeout=10).last_log == 4
    finally:
        server.kill()
        server.communicate()


def test_restarted_peer_is_reached_promptly(make):
    client, server = make(), make(Answering())
    peer = peer_of(server)
    assert client.call(peer, VOTE, 10) == GRANTED
    server.close()
    for _ in range(5):
        with pytest.raises(TransportError):
            client.call(peer, VOTE, 0.2)
    with closing(GrpcTransport(peer.address)) as again:
        again.serve(Answering())
        began = time.monotonic()
        while True:
            with suppress(TransportError):
                assert client.call(peer, VOTE, 0.5) == GRANTED
                break
            assert time.monotonic() - began < 10


@pytest.fixture
def far_away():
    """A function that starts a relay to ``transport`` that delays new connections, and returns its address."""
    ends, listeners = [], []

    def carry(source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def relay(listener, address, seconds):
        with suppress(OSError):
            while True:
                near, _ = listener.accept()
                time.sleep(seconds)  # a few intercontinental round trips
                far = socket.create_connection(address)
                ends.extend((near, far))
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=carry, args=pair, daemon=True).start()

    def far_away(transport, seconds):
        host, _, port = transport.local_address.rpartition(":")
        listener = socket.create_server(("127.0.0.1", 0))
        listeners.append(listener)
        threading.Thread(target=relay, args=(listener, (host, int(port)), seconds), daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    yield far_away
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()
    for end in ends:
        end.close()


def test_high_latency_peer_is_reached(make, far_away):
    """Connecting with TLS takes three round trips. With a shorter connect timeout, no attempt would succeed."""
    address = far_away(make(Answering()), seconds=0.8)
    assert make().call(Server("b", address), VOTE, 20) == GRANTED


# ── foreign and misbehaving peers ──


def test_server_survives_garbage_on_its_port(make):
    server, client = make(Answering()), make()
    host, _, port = server.local_address.rpartition(":")
    rng = random.Random(7)
    for garbage in (
        b"GET / HTTP/1.1\r\n\r\n",
        rng.randbytes(4096),
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + rng.randbytes(512),
        b"",
    ):
        with socket.create_connection((host, int(port)), timeout=10) as remote:
            remote.settimeout(10)
            with suppress(OSError):
                remote.sendall(garbage)
                remote.shutdown(socket.SHUT_WR)
                while remote.recv(4096):
                    pass
        assert client.call(peer_of(server), VOTE, 10) == GRANTED


@pytest.fixture
def raw(make):
    """A server and a plain gRPC channel to it."""
    server = make(QueueingHandler())
    with grpc.insecure_channel(server.local_address) as channel:
        yield server, channel


def test_malformed_request_gets_an_error_response(raw):
    server, channel = raw
    for path in ("/RaftTransport/AppendEntries", "/RaftTransport/RequestVote", "/PyRaft/Standing"):
        with pytest.raises(grpc.RpcError) as raised:
            channel.unary_unary(path)(b"\xff\xff\xff", timeout=10)
        assert raised.value.code() is grpc.StatusCode.UNKNOWN
    call = channel.stream_stream("/RaftTransport/AppendEntriesPipeline")(iter([b"\xff\xff\xff"]), timeout=10)
    with pytest.raises(grpc.RpcError) as raised:
        next(call)
    assert raised.value.code() is grpc.StatusCode.UNKNOWN
    assert server._handler.received.empty()
    eventually(lambda: not server._streams)


def test_error_response_has_the_same_status_and_text_as_in_go(raw):
    server, channel = raw
    answer = channel.unary_unary("/RaftTransport/TimeoutNow").future(b"\x0a\x00", timeout=10)
    server._handler.received.get(timeout=10).respond(RaftError("operation not supported"))
    with pytest.raises(grpc.RpcError) as raised:
        answer.result(timeout=10)
    assert (raised.value.code(), raised.value.details()) == (
        grpc.StatusCode.UNKNOWN,
        "operation not supported",
    )


def test_unimplemented_rpc_raises_unsupported_protocol_error(make):
    foreign = grpc.server(DaemonExecutor(ThreadRuntime(), "foreign", 4))
    port = foreign.add_insecure_port("127.0.0.1:0")
    foreign.start()
    try:
        with pytest.raises(UnsupportedProtocolError, match="RequestPreVote to b"):
            make().call(Server("b", f"127.0.0.1:{port}"), RequestPreVoteRequest(HEADER, 7, 3, 2), 10)
    finally:
        foreign.stop(None)


@pytest.mark.parametrize("answer", [b"\xff\xff", b"\x0a\x03\x12\x01\xff"])
def test_malformed_response_raises_transport_error(make, answer):
    handlers = {
        "RequestVote": grpc.unary_unary_rpc_method_handler(lambda request, context: answer),
        "AppendEntriesPipeline": grpc.stream_stream_rpc_method_handler(
            lambda requests, context: (answer for _ in requests)
        ),
    }
    workers = DaemonExecutor(ThreadRuntime(), "foreign", 4)
    foreign = grpc.server(workers, handlers=[grpc.method_handlers_generic_handler("RaftTransport", handlers)])
    port = foreign.add_insecure_port("127.0.0.1:0")
    foreign.start()
    try:
        peer, events = Server("b", f"127.0.0.1:{port}"), Queue()
        transport = make()
        with pytest.raises(TransportError, match="invalid response"):
            transport.call(peer, VOTE, 10)
        pipeline = transport.pipeline(peer, events.put, events.put)
        pipeline.send(append(1))
        error = events.get(timeout=10)
        assert isinstance(error, TransportError)
        assert "invalid response" in str(error)
    finally:
        foreign.stop(None)


def test_oversized_message_fails_without_affecting_later_calls(make):
    server = make(Answering(), max_message_bytes=100_000)
    client = make()
    peer, events = peer_of(server), Queue()
    with pytest.raises(TransportError, match="RESOURCE_EXHAUSTED"):
        client.call(peer, append(1, size=200_000), 10)
    pipeline = client.pipeline(peer, events.put, events.put)
    pipeline.send(append(1, size=200_000))
    assert "RESOURCE_EXHAUSTED" in str(events.get(timeout=10))
    with pytest.raises(TransportError, match="RESOURCE_EXHAUSTED"):
        make(max_message_bytes=1000).call(peer, append(1, size=2000), 10)
    assert client.call(peer, append(1, size=50_000), 10).success


@pytest.mark.nightly
def test_full_size_batch_from_a_go_leader_is_accepted(make):
    """hashicorp/raft batches 64 entries regardless of size. 1 MiB per entry is twice its recommended maximum."""
    server, client = make(Answering()), make()
    data = b"x" * 1024 * 1024
    entries = tuple(Log(number, 7, LogType.COMMAND, data) for number in range(1, 65))
    assert client.call(peer_of(server), AppendEntriesRequest(HEADER, 7, 0, 0, entries, 0), 60).success


def test_handler_exception_is_returned_to_the_caller(make, caplog):
    class Broken:
        def receive(self, rpc):
            raise ValueError("a bug")

    client, peer = make(), peer_of(make(Broken()))
    for _ in range(2):
        with pytest.raises(TransportError, match="a bug"):
            client.call(peer, VOTE, 10)
    assert "failed to handle" in caplog.text


# ── streams ──


def test_newer_pipeline_from_the_same_server_replaces_the_older(make):
    server = make(Answering())
    older, newer, other = Queue(), Queue(), Queue()
    client = make()
    first = client.pipeline(peer_of(server), older.put, older.put)
    first.send(append(1))
    assert older.get(timeout=10).last_log == 1
    remote = client.pipeline(peer_of(server), other.put, other.put)
    remote.send(append(1, header=RpcHeader("c", "c")))
    assert other.get(timeout=10).last_log == 1

    second = make().pipeline(peer_of(server), newer.put, newer.put)
    second.send(append(2))

    assert newer.get(timeout=10).last_log == 2
    error = older.get(timeout=10)
    assert isinstance(error, TransportError)
    assert "replaced by a newer stream from a" in str(error)
    remote.send(append(3, header=RpcHeader("c", "c")))
    assert other.get(timeout=10).last_log == 3
    eventually(lambda: len(server._streams) == 2)


def test_streams_do_not_starve_vote_requests_of_workers(make, monkeypatch):
    monkeypatch.setattr(module, "_MAX_INBOUND_STREAMS", 4)
    server = make(Answering())
    client = make()
    events = [Queue() for _ in range(12)]
    for number, queue in enumerate(events):
        stream = client.pipeline(peer_of(server), queue.put, queue.put)
        with suppress(TransportError):  # the stream may already have been rejected
            stream.send(append(1, header=RpcHeader(f"server{number}", "x")))
    outcomes = [queue.get(timeout=10) for queue in events]
    assert sum(isinstance(outcome, AppendEntriesResponse) for outcome in outcomes) >= 4
    assert len(server._streams) <= 4
    assert client.call(peer_of(server), VOTE, 10) == GRANTED


def test_stream_read_ahead_is_bounded(make, monkeypatch):
    monkeypatch.setattr(grpc_server, "_MAX_PENDING", 4)
    handler = QueueingHandler()
    server, events = make(handler), Queue()
    stream = make().pipeline(peer_of(server), events.put, events.put)
    for number in range(20):
        stream.send(append(number))
    waiting = [handler.received.get(timeout=10) for _ in range(4)]  # none has a response yet
    with pytest.raises(Empty):
        handler.received.get(timeout=0.1)
    for rpc in reversed(waiting):  # responses are produced out of order but must be sent in order
        rpc.respond(answer_to(rpc.request))
    for _ in range(16):
        rpc = handler.received.get(timeout=10)
        rpc.respond(answer_to(rpc.request))
    assert [events.get(timeout=10).last_log for _ in range(20)] == list(range(20))


def test_requests_of_a_closed_stream_are_abandoned(make):
    handler = QueueingHandler()
    server = make(handler)
    stream = make().pipeline(peer_of(server), print, print)
    stream.send(append(1))
    rpc = handler.received.get(timeout=10)
    eventually(lambda: any(stream._pending for stream in server._streams))
    assert not rpc.abandoned
    stream.close()
    eventually(lambda: rpc.abandoned)
    rpc.respond(answer_to(rpc.request))
    eventually(lambda: not server._streams)


# ── threads ──


def names_of_new_threads(before):
    return sorted(t.name for t in set(threading.enumerate()) - before)


def test_forgetting_a_peer_stops_its_threads(make):
    server = make(Answering())
    client, events = make(), Queue()
    before = set(threading.enumerate())
    for _ in range(3):
        stream = client.pipeline(Server("gone", server.local_address), events.put, events.put)
        stream.send(append(1))
        events.get(timeout=10)
    assert any("gone" in name for name in names_of_new_threads(before))
    client.forget(Server("gone", server.local_address))
    eventually(lambda: not any("gone" in name for name in names_of_new_threads(before)))
    eventually(lambda: not any("consume" in name for name in names_of_new_threads(before)))


def test_pipelines_leak_no_threads(make):
    server, client = make(Answering()), make()
    assert client.call(peer_of(server), VOTE, 10) == GRANTED
    before = {t for t in threading.enumerate() if "spin" not in t.name}
    for _ in range(20):
        events = Queue()
        stream = client.pipeline(peer_of(server), events.put, events.put)
        stream.send(append(1))
        events.get(timeout=10)
        stream.close()
    nobody = Server("b", "127.0.0.1:1")
    for _ in range(5):  # pipelines that never connect must not leak threads either
        errors = Queue()
        client.pipeline(nobody, print, errors.put)
        assert isinstance(errors.get(timeout=10), TransportError)
    eventually(lambda: not [n for n in names_of_new_threads(before) if "stream" in n or "consume" in n])
    client.close()
    server.close()
    eventually(lambda: not names_of_new_threads(before))


def test_server_recovers_after_failing_to_start_a_thread(make, monkeypatch):
    server, client = make(Answering()), make()
    spawn, refused = server._runtime.spawn, threading.Event()

    def fail_to_start(name, run):
        refused.set()
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(server._runtime, "spawn", fail_to_start)
    with pytest.raises(TransportError, match="no response within"):
        client.call(peer_of(server), VOTE, EXPIRING_TIMEOUT)
    assert refused.wait(10)
    monkeypatch.setattr(server._runtime, "spawn", spawn)
    assert client.call(peer_of(server), VOTE, 10) == GRANTED


def test_pipeline_fails_if_its_thread_cannot_start_and_the_next_one_works(make, monkeypatch):
    client, peer, events = make(), peer_of(make(Answering())), Queue()

    def fail_to_start(*args):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", fail_to_start)
        with pytest.raises(TransportError, match="start new thread"):
            client.pipeline(peer, events.put, events.put)
    client.pipeline(peer, events.put, events.put).send(append(1))
    assert isinstance(events.get(timeout=10), AppendEntriesResponse)


def test_close_during_incoming_calls_does_not_hang(make):
    """Every call ends with a response or a TransportError."""
    server, client = make(QueueingHandler()), make()
    outcomes = Queue()

    def call_until_refused():
        while True:
            try:
                client.call(peer_of(server), VOTE, 0.5)
            except TransportError as error:
                if "is closed" in str(error):
                    outcomes.put(error)
                    return
            except BaseException as error:
                outcomes.put(error)
                return

    callers = [threading.Thread(target=call_until_refused, daemon=True) for _ in range(8)]
    for caller in callers:
        caller.start()
    server._handler.received.get(timeout=10)
    server.close()
    client.close()
    for _ in callers:
        assert isinstance(outcomes.get(timeout=20), TransportError)


ABANDONING = """
import sys
sys.path.insert(0, {root!r})
from pyraft.configuration import Server
from pyraft.transport import GrpcTransport
from tests.support.rpcs import Answering, QueueingHandler, VOTE, append
import threading
server, stuck, client = GrpcTransport("127.0.0.1:0"), GrpcTransport("127.0.0.1:0"), GrpcTransport("127.0.0.1:0")
server.serve(Answering())
stuck.serve(QueueingHandler())
client.call(Server("b", server.local_address), VOTE, 10)
for one in (server, stuck):
    client.pipeline(Server("b", one.local_address), print, print).send(append(1))
threading.Thread(target=client.call, args=(Server("b", stuck.local_address), VOTE, 600), daemon=True).start()
stuck._handler.received.get(timeout=10)
stuck._handler.received.get(timeout=10)
{end}
"""


@pytest.mark.parametrize(("end", "status"), [("", 0), ("raise ValueError('oops')", 1), ("sys.exit(3)", 3)])
def test_process_exits_without_closing_its_transports(end, status):
    ended = subprocess.run(
        [sys.executable, "-c", ABANDONING.format(root=ROOT, end=end)],
        timeout=30,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == status, ended.stderr


def test_importing_transports_does_not_import_grpc():
    code = "import sys, pyraft.transport; from pyraft.transport import InmemTransport; print('grpc' in sys.modules)"
    ended = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, timeout=30, capture_output=True, text=True, check=True
    )
    assert ended.stdout.strip() == "False"
