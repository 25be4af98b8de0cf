"""Tests for snapshots over gRPC: malformed streams, crashing processes and bounded memory."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import Queue

import grpc
import pytest

from pyraft.configuration import Configuration, Server
from pyraft.errors import TransportError
from pyraft.messages import InstallSnapshotRequest, InstallSnapshotResponse, RpcHeader
from pyraft.transport import GrpcTransport, _snapshot_stream
from pyraft.transport import grpc_transport as module
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._grpc import server as grpc_server
from tests.support.clusters import eventually
from tests.support.project import PROJECT

HEADER = RpcHeader("a", "10.0.0.1:7000")
RESPONSE = InstallSnapshotResponse(RpcHeader("b", "10.0.0.2:7000"), 7, True)
MEMBERS = Configuration.of_voters({"a": "10.0.0.1:7000", "b": "10.0.0.2:7000"})
ENDLESS = 2**50


class Zeros:
    """An endless source of zero bytes."""

    def __init__(self):
        self.given = 0

    def read(self, size):
        self.given += size
        return bytes(size)


class Storing:
    """A handler that waits for ``proceed``, reads a snapshot, and records the data or the error."""

    def __init__(self, reads=10**9):
        self.began, self.outcomes = Queue(), Queue()
        self.proceed = threading.Event()
        self.proceed.set()
        self.reads = reads

    def receive(self, rpc):
        rpc.respond(TransportError("unexpected request"))

    def receive_snapshot(self, request, source):
        self.began.put(request)
        self.proceed.wait(10)
        data = bytearray()
        try:
            for _ in range(self.reads):
                piece = source.read(65536)
                if not piece:
                    break
                data += piece if len(data) < 2**20 else b""
        except TransportError as error:
            self.outcomes.put(error)
            raise
        self.outcomes.put(bytes(data))
        return RESPONSE


@pytest.fixture
def kind():
    return GrpcTransport


@pytest.fixture
def handler():
    handler = Storing()
    yield handler
    handler.proceed.set()


def announce(size, header=HEADER):
    return InstallSnapshotRequest(header, 7, 42, 6, MEMBERS, 1, size)


def first(size, header=HEADER):
    return grpc_codec.encode_install_snapshot(announce(size, header))


def send(client, address, size, source, timeout=600.0, is_over=lambda: False, header=HEADER):
    return client.install_snapshot(Server("b", address), announce(size, header), source, timeout, is_over)


def soon(function):
    """Run ``function`` on a new thread, and return a queue that receives its result or exception."""
    outcome = Queue()

    def run():
        try:
            outcome.put(function())
        except Exception as error:
            outcome.put(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


# ── streams from hashicorp/raft, and malformed streams ──


def upload(server, messages):
    """Send ``messages`` unchanged through a plain gRPC client, and return the response or the error."""
    with grpc.insecure_channel(server.local_address) as channel:
        call = channel.stream_unary("/RaftTransport/InstallSnapshot")
        try:
            return grpc_codec.decode_install_snapshot_response(call(iter(messages), timeout=20))
        except grpc.RpcError as error:
            return error


def test_snapshot_stream_from_a_go_server_is_accepted(make, handler):
    data = os.urandom(100_000)
    chunks = [grpc_codec.encode_snapshot_chunk(data[at : at + 16_384]) for at in range(0, len(data), 16_384)]
    assert upload(make(handler), [first(len(data)), *chunks]) == RESPONSE
    assert handler.began.get(timeout=10) == announce(len(data))
    assert handler.outcomes.get(timeout=10) == data


def test_data_in_the_first_message_is_part_of_the_snapshot(make, handler):
    server = make(handler)
    messages = [
        first(5) + grpc_codec.encode_snapshot_chunk(b"abc"),
        grpc_codec.encode_snapshot_chunk(b"de"),
    ]
    assert upload(server, messages) == RESPONSE
    assert handler.outcomes.get(timeout=10) == b"abcde"
    assert upload(server, [first(3) + grpc_codec.encode_snapshot_chunk(b"abc")]) == RESPONSE
    assert handler.outcomes.get(timeout=10) == b"abc"


@pytest.mark.parametrize(
    ("messages", "text"),
    [
        ([first(5), grpc_codec.encode_snapshot_chunk(b"abcd")], "short read"),
        ([first(5)], "short read"),
        (
            [
                first(5),
                grpc_codec.encode_snapshot_chunk(b"abcd"),
                grpc_codec.encode_snapshot_chunk(b"ef"),
            ],
            "more data than the declared size",
        ),
        ([first(0), grpc_codec.encode_snapshot_chunk(b"a")], "more data than the declared size"),
        ([first(5), b"\xff\xff\xff"], "failed to parse 3 bytes as InstallSnapshotRequest"),
    ],
)
def test_malformed_stream_raises_in_the_handler(make, handler, messages, text):
    error = upload(make(handler), messages)
    assert error.code() is grpc.StatusCode.UNKNOWN
    assert text in error.details()
    outcome = handler.outcomes.get(timeout=10)
    assert isinstance(outcome, TransportError)
    assert text in str(outcome)


@pytest.mark.parametrize(
    "messages", [[], [b""], [b"\xff"], [b"\x48\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"]]
)
def test_stream_with_an_invalid_first_message_never_reaches_the_handler(make, handler, messages):
    error = upload(make(handler), messages)
    assert error.code() is grpc.StatusCode.UNKNOWN
    assert "invalid InstallSnapshot request: " in error.details()
    assert handler.began.empty()


def test_early_response_to_a_go_sender_waits_for_the_end_of_the_stream(make):
    """The Go client does not read a response any earlier, and would restart the transfer endlessly."""
    handler = Storing(reads=1)
    sent = []

    def messages():
        yield first(200 * 65536)
        for number in range(200):
            sent.append(number)
            yield grpc_codec.encode_snapshot_chunk(bytes(65536))

    assert upload(make(handler), messages()) == RESPONSE
    assert len(sent) == 200


def test_pyraft_sender_receives_an_early_response_immediately(make):
    source = Zeros()
    assert send(make(), make(Storing(reads=1)).local_address, ENDLESS, source) == RESPONSE


def test_unexpected_handler_exception_is_returned_and_logged(make, caplog):
    handler = Storing()
    handler.receive_snapshot = lambda request, source: 1 / 0
    with pytest.raises(TransportError, match="ZeroDivisionError"):
        send(make(), make(handler).local_address, 5, Zeros())
    assert "failed to handle InstallSnapshot" in caplog.text


def test_negative_size_is_rejected_before_sending(make, handler):
    with pytest.raises(TransportError, match="invalid snapshot size"):
        send(make(), make(handler).local_address, -1, Zeros())


# ── limits ──


def test_concurrent_inbound_snapshots_are_limited(make, handler, monkeypatch):
    monkeypatch.setattr(module, "_MAX_INBOUND_SNAPSHOTS", 2)
    server, client = make(handler), make()
    over = threading.Event()
    started = []
    for number in range(2):
        header = RpcHeader(f"server{number}", "x")
        address = server.local_address
        started.append(
            soon(partial(send, client, address, ENDLESS, Zeros(), is_over=over.is_set, header=header))
        )
        handler.began.get(timeout=10)
    with pytest.raises(TransportError, match=r"too many inbound snapshots \(limit: 2\)"):
        send(client, server.local_address, 5, Zeros(), header=RpcHeader("server3", "x"))
    over.set()
    for outcome in started:
        assert "the transfer was canceled" in str(outcome.get(timeout=10))


def test_stream_without_a_first_message_is_evicted_at_the_limit(make, handler, monkeypatch):
    monkeypatch.setattr(module, "_MAX_INBOUND_SNAPSHOTS", 1)
    server, never = make(handler), threading.Event()
    with grpc.insecure_channel(server.local_address) as channel:
        silent = channel.stream_unary("/RaftTransport/InstallSnapshot")
        call = silent.future(iter(lambda: never.wait(20) and b"", b""))
        eventually(lambda: len(server._snapshots))
        assert send(make(), server.local_address, 5, Zeros()) == RESPONSE
        assert isinstance(call.exception(timeout=10), grpc.RpcError)
        never.set()


def test_newer_snapshot_from_the_same_sender_replaces_the_older(make, handler):
    """The sender has abandoned the older stream, or its host has crashed and restarted."""
    server, client = make(handler), make()
    older = soon(lambda: send(client, server.local_address, ENDLESS, Zeros()))
    handler.began.get(timeout=10)
    newer = make()
    assert send(newer, server.local_address, 5, Zeros()) == RESPONSE
    assert isinstance(older.get(timeout=10), TransportError)
    outcomes = [handler.outcomes.get(timeout=10) for _ in range(2)]
    assert bytes(5) in outcomes
    (broken,) = [one for one in outcomes if one != bytes(5)]
    assert "replaced by a newer stream from a" in str(broken)


def test_stalled_sender_times_out(make, handler, monkeypatch):
    receiver = partial(_snapshot_stream.SnapshotReceiver, timeout=0.05)
    monkeypatch.setattr(grpc_server, "SnapshotReceiver", receiver)
    server, never = make(handler), threading.Event()

    def messages():
        yield first(5)
        never.wait(20)

    outcome = soon(lambda: upload(server, messages()))
    assert "no data received for 0.05 s" in str(handler.outcomes.get(timeout=10))
    assert "no data received for 0.05 s" in outcome.get(timeout=10).details()
    never.set()


# ── other processes ──

CHILD = """
import sys, threading
sys.path[:0] = {path!r}
from tests.integration.transport.test_grpc_snapshots import *

def memory_peak():
    for line in open("/proc/self/status"):
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024

"""


@pytest.fixture
def child():
    """A function that runs ``code`` in a Python subprocess with piped stdin and stdout."""
    started = []

    def start(code):
        script = CHILD.format(path=[str(PROJECT)]) + code
        process = subprocess.Popen(
            [sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGCONT)
        process.kill()
        process.communicate()


SERVE = """
handler = Storing()
server = GrpcTransport("127.0.0.1:0")
server.serve(handler)
print(server.local_address, flush=True)
handler.began.get()
print("began", flush=True)
sys.stdin.read()
"""


def test_snapshot_fails_immediately_when_the_receiver_is_killed(make, child):
    process = child(SERVE)
    address = process.stdout.readline().strip()
    outcome = soon(lambda: send(make(), address, ENDLESS, Zeros()))
    assert process.stdout.readline() == "began\n"
    process.kill()
    assert isinstance(outcome.get(timeout=10), TransportError)


def test_snapshot_times_out_when_the_receiver_is_frozen(make, child):
    process = child(SERVE)
    address = process.stdout.readline().strip()
    outcome = soon(lambda: send(make(), address, ENDLESS, Zeros(), timeout=1.5))
    assert process.stdout.readline() == "began\n"
    process.send_signal(signal.SIGSTOP)
    assert "accepted no data for 1.5 s" in str(outcome.get(timeout=20))


def test_retry_of_a_stalled_snapshot_waits_longer(make, handler, monkeypatch):
    client, address = make(), make(handler).local_address
    monkeypatch.setattr(_snapshot_stream.SnapshotSender, "_wait", lambda self, timeout: False)
    for seconds in (60, 600, 600):
        with pytest.raises(TransportError, match=f"accepted no data for {seconds} s"):
            send(client, address, ENDLESS, Zeros(), timeout=60)


def test_snapshot_fails_immediately_when_the_sender_is_killed(make, child, handler):
    server = make(handler)
    process = child(f"send(GrpcTransport('127.0.0.1:0'), {server.local_address!r}, ENDLESS, Zeros())")
    handler.began.get(timeout=60)
    process.kill()
    assert isinstance(handler.outcomes.get(timeout=10), TransportError)


@pytest.mark.nightly
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="needs /proc to measure memory")
def test_large_snapshot_uses_bounded_memory(child):
    process = child("""
server, client = GrpcTransport("127.0.0.1:0"), GrpcTransport("127.0.0.1:0")
server.serve(Storing())
send(client, server.local_address, 4 * 2**20, Zeros())
before = memory_peak()
send(client, server.local_address, 64 * 2**20, Zeros())
print(memory_peak() - before)
""")
    grown = int(process.stdout.readline())
    assert grown < 24 * 2**20, f"{grown} bytes more for a snapshot of 64 MiB"


@pytest.mark.nightly
def test_process_can_exit_during_a_snapshot(child):
    process = child("""
server, client, handler = GrpcTransport("127.0.0.1:0"), GrpcTransport("127.0.0.1:0"), Storing()
server.serve(handler)
soon(lambda: send(client, server.local_address, ENDLESS, Zeros()))
handler.began.get()
sys.exit(3)
""")
    assert process.wait(timeout=60) == 3
