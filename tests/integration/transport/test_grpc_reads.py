"""The gRPC stream of heartbeats on which a leader confirms reads."""

from dataclasses import replace
from queue import Queue

import pytest

from pyraft.core.reads import direct as direct_reads
from pyraft.errors import RaftError, TransportError, UnsupportedProtocolError
from pyraft.messages import AppendEntriesRequest, RpcHeader
from pyraft.transport import GrpcTransport
from pyraft.transport import grpc_transport as module
from pyraft.transport._grpc.channels import Lane
from tests.support.clusters import WAIT_TIMEOUT, Cluster, assert_no_thread_leak, eventually
from tests.support.rpcs import HEADER, Answering, QueueingHandler, answer_to, append, peer_of


@pytest.fixture
def kind():
    return GrpcTransport


class Stream:
    def __init__(self, client, server, header=HEADER):
        self._events, self.request = Queue(), AppendEntriesRequest(header, 7)
        self.pipeline = client._pipeline_for_reads(peer_of(server), self._events.put, self._events.put)

    def outcome(self):
        return self._events.get(timeout=WAIT_TIMEOUT)

    def beat(self):
        self.pipeline.send(self.request)
        return self.outcome()


def test_heartbeats_share_neither_a_stream_nor_a_connection_with_entries(make):
    client, server, events = make(), make(Answering()), Queue()
    entries, stream = client.pipeline(peer_of(server), events.put, events.put), Stream(client, server)
    for number in range(3):
        entries.send(append(number))
        assert events.get(timeout=WAIT_TIMEOUT).last_log == number
        assert stream.beat().success
    client._peers[server.local_address]._current[Lane.BULK].channel.close()
    assert isinstance(events.get(timeout=WAIT_TIMEOUT), TransportError)
    assert stream.beat().success


def test_each_of_several_equal_heartbeats_gets_its_own_response(make):
    handler = QueueingHandler()
    stream = Stream(make(), make(handler))
    for term in (7, 7, 8):
        stream.pipeline.send(stream.request)
        rpc = handler.received.get(timeout=WAIT_TIMEOUT)
        rpc.respond(replace(answer_to(rpc.request), term=term))
        assert stream.outcome().term == term
    stream.pipeline.send(stream.request)
    handler.received.get(timeout=WAIT_TIMEOUT).respond(RaftError("shutting down"))
    assert "the peer returned an error: shutting down" in str(stream.outcome())


def test_closing_the_stream_frees_a_worker_that_waits_for_the_handler(make, caplog):
    handler = QueueingHandler()
    server = make(handler)
    stream = Stream(make(), server)
    stream.pipeline.send(stream.request)
    rpc = handler.received.get(timeout=WAIT_TIMEOUT)
    assert not rpc.abandoned
    stream.pipeline.close()
    eventually(lambda: rpc.abandoned and not server._heartbeats)
    assert not [record for record in caplog.records if record.name.startswith("grpc")]


def test_a_server_keeps_one_stream_per_sender_up_to_a_limit(make, monkeypatch):
    monkeypatch.setattr(module, "_MAX_INBOUND_HEARTBEATS", 2)
    client, server = make(), make(Answering())
    older, newer = Stream(client, server), Stream(client, server)
    assert older.beat().success and newer.beat().success
    assert isinstance(older.outcome(), TransportError)
    assert Stream(client, server, RpcHeader("c", "c")).beat().success
    assert "too many inbound streams of heartbeats (limit: 2)" in str(Stream(client, server).outcome())
    assert newer.beat().success


def test_the_caller_filter_applies(make, authority):
    tls = authority("members")
    client, server = make(tls=tls), make(Answering(), tls=tls)
    assert Stream(client, server).beat().success
    server.caller_filter = lambda names, certificate: "not a member"
    assert "PERMISSION_DENIED: not a member" in str(Stream(client, server).outcome())


def test_a_peer_without_the_method_is_reported_as_unsupported(make, monkeypatch):
    with monkeypatch.context() as older:
        older.setattr(module, "HEARTBEATS", replace(module.HEARTBEATS, name="Other"))
        server = make(Answering())
    assert isinstance(Stream(make(), server).outcome(), UnsupportedProtocolError)


def test_a_malformed_response_ends_the_stream(make, monkeypatch):
    stream = Stream(make(), make(Answering()))
    monkeypatch.setattr(module, "HEARTBEATS", replace(module.HEARTBEATS, encode_response=lambda _: b"\xff"))
    assert "invalid response" in str(stream.beat())


def test_a_cluster_confirms_reads_directly_even_with_a_member_down(monkeypatch):
    finished, finish = [], direct_reads.DirectReads._finish
    monkeypatch.setattr(direct_reads, "ROUND_TIMEOUT", 2.0)  # The machine may be overloaded.
    monkeypatch.setattr(direct_reads.DirectReads, "_finish", lambda *args: finished.append(finish(*args)))

    def reads_directly():
        return cluster.leader().raft.read_index(WAIT_TIMEOUT).exception() is None and finished

    with assert_no_thread_leak(), Cluster(over_grpc=True).start() as cluster:
        eventually(reads_directly)
        leader = cluster.leader()
        cluster.stop(next(id for id in cluster.members if id != leader.id))
        finished.clear()
        eventually(reads_directly)
