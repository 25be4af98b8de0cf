"""Tests for the in-memory network and its fault injection."""

import threading
import time
from queue import Empty, Queue

import pytest

from pyraft.configuration import Server
from pyraft.errors import RaftError, TransportError
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
)
from pyraft.transport import InmemNetwork, InmemTransport

HEADER = RpcHeader("n1", "n1")
VOTE = RequestVoteRequest(HEADER, 7, 3, 2)
GRANTED = RequestVoteResponse(HEADER, 7, True)


class Answering:
    def __init__(self):
        self.threads = []

    def receive(self, rpc):
        self.threads.append(threading.current_thread())
        request = rpc.request
        if isinstance(request, RequestVoteRequest):
            rpc.respond(GRANTED)
        else:
            rpc.respond(AppendEntriesResponse(HEADER, 7, request.prev_log_entry, True))


@pytest.fixture
def network():
    return InmemNetwork()


@pytest.fixture
def servers(network):
    made = {name: InmemTransport(network, name) for name in ("n1", "n2", "n3")}
    for transport in made.values():
        transport.serve(Answering())
    yield made
    for transport in made.values():
        transport.close()


def reaches(transport, peer):
    try:
        return transport.call(Server(peer, peer), VOTE, 0.02) == GRANTED
    except TransportError:
        return False


def reachable(servers):
    return {
        f"{a}-{b}" for a, transport in servers.items() for b in servers if a < b and reaches(transport, b)
    }


def append(number):
    return AppendEntriesRequest(HEADER, 7, number)


class Stream:
    def __init__(self, servers, src="n1", dst="n2"):
        self.events = Queue()
        self.pipeline = servers[src].pipeline(Server(dst, dst), self.events.put, self.events.put)

    def next(self):
        return self.events.get(timeout=10)


def test_without_delay_delivery_runs_on_the_callers_thread(servers):
    before = set(threading.enumerate())
    assert reachable(servers) == {"n1-n2", "n1-n3", "n2-n3"}
    stream = Stream(servers)
    stream.pipeline.send(append(1))
    assert stream.events.get_nowait().last_log == 1  # the response arrived before send() returned
    assert set(threading.enumerate()) <= before  # An earlier test's thread may have exited.
    assert set(servers["n2"]._handler.threads) == {threading.main_thread()}


def test_partition_drops_messages_until_healed(network, servers):
    network.partition(["n1"], ["n2", "n3"])
    assert reachable(servers) == {"n2-n3"}
    network.partition(["n3"])  # replaces the previous partition; the unlisted servers form one group
    assert reachable(servers) == {"n1-n2"}
    network.heal()
    assert reachable(servers) == {"n1-n2", "n1-n3", "n2-n3"}


def test_messages_can_be_dropped_in_one_direction(network, servers):
    network.drop("n1", "n2")
    assert reachable(servers) == {"n1-n3", "n2-n3"}
    assert not reaches(servers["n2"], "n1")  # the response is lost
    assert servers["n1"]._handler.threads  # but the request arrived
    network.heal()
    network.drop(dst="n3")
    assert reachable(servers) == {"n1-n2"}


def test_messages_can_be_dropped_by_predicate(network, servers):
    network.drop("n1", "n2", lambda message: isinstance(message, RequestVoteRequest))
    assert not reaches(servers["n1"], "n2")
    assert reaches(servers["n2"], "n1")
    assert servers["n1"].call(Server("n2", "n2"), append(5), 10).last_log == 5


def test_messages_can_be_dropped_with_a_probability(network, servers):
    network.drop("n1", "n2", 0.5)
    stream_breaks = 0
    for _ in range(200):
        stream = Stream(servers)
        stream.pipeline.send(append(1))
        stream_breaks += isinstance(stream.next(), RaftError)
    assert 50 < stream_breaks < 150


@pytest.mark.parametrize("lost", [("n1", "n2"), ("n2", "n1")], ids=["request", "answer"])
def test_pipeline_fails_when_a_message_is_lost(network, servers, lost):
    stream = Stream(servers)
    stream.pipeline.send(append(1))
    network.drop(*lost)
    stream.pipeline.send(append(2))
    assert stream.next().last_log == 1
    assert "was lost" in str(stream.next())
    with pytest.raises(TransportError, match="pipeline to n2 at n2"):
        stream.pipeline.send(append(3))
    assert stream.events.empty()


def test_delays_preserve_the_order_of_a_stream(network, servers):
    delays = iter([0.02, 0.001] * 1000)
    network.delay(lambda src, dst: next(delays))
    stream = Stream(servers)
    for number in range(20):
        stream.pipeline.send(append(number))
    network.delay(0)
    for number in range(20, 40):
        stream.pipeline.send(append(number))
    assert [stream.next().last_log for _ in range(40)] == list(range(40))


def test_delay_applies_in_each_direction(network, servers):
    network.delay(0.03)
    began = time.monotonic()
    assert servers["n1"].call(Server("n2", "n2"), VOTE, 10) == GRANTED
    assert time.monotonic() - began >= 0.06


def test_partition_drops_messages_in_flight(network, servers):
    is_partitioned = threading.Event()
    servers["n3"]._handler.receive = lambda rpc: is_partitioned.wait(10)
    network.delay(0.001)
    Stream(servers, dst="n3").pipeline.send(append(1))  # This holds up the thread that delivers all messages.
    stream = Stream(servers)
    stream.pipeline.send(append(1))
    network.partition(["n2"])
    is_partitioned.set()
    assert "was lost" in str(stream.next())
    assert not servers["n2"]._handler.threads


def test_delay_thread_stops_when_the_last_transport_closes(network):
    a, b = InmemTransport(network, "a"), InmemTransport(network, "b")
    b.serve(Answering())
    network.delay(0.001)
    assert a.call(Server("b", "b"), VOTE, 10) == GRANTED
    courier = [t for t in threading.enumerate() if t.name == "pyraft-inmem-network"]
    assert courier
    a.close()
    b.close()
    for thread in courier:
        thread.join(10)
        assert not thread.is_alive()
    # The network can still be used afterward.
    again, other = InmemTransport(network, "a"), InmemTransport(network, "b")
    other.serve(Answering())
    assert again.call(Server("b", "b"), VOTE, 10) == GRANTED
    again.close()
    other.close()


def test_address_is_in_use_until_its_transport_closes(network, servers):
    with pytest.raises(TransportError, match="n1 is already in use"):
        InmemTransport(network, "n1")
    servers["n1"].close()
    InmemTransport(network, "n1").close()


def test_call_to_an_unknown_address_fails_immediately(network, servers):
    with pytest.raises(
        TransportError, match="RequestVoteRequest to x at n9: no server is listening at this address"
    ):
        servers["n1"].call(Server("x", "n9"), VOTE, 3600)
    with pytest.raises(TransportError, match="no server is listening at this address"):
        Stream(servers, dst="n9")


def test_messages_are_delivered_without_copying(network):
    received = Queue()

    class Handler:
        def receive(self, rpc):
            received.put(rpc)
            rpc.respond(GRANTED)

    a, b = InmemTransport(network, "a"), InmemTransport(network, "b")
    b.serve(Handler())
    assert a.call(Server("b", "b"), VOTE, 10) is GRANTED
    assert received.get().request is VOTE
    a.close()
    b.close()


def test_out_of_order_responses_are_delivered_in_order(network):
    kept = []

    class Keeping:
        def receive(self, rpc):
            kept.append(rpc)

    transports = {"n1": InmemTransport(network, "n1"), "n2": InmemTransport(network, "n2")}
    transports["n2"].serve(Keeping())
    stream = Stream(transports)
    for number in range(3):
        stream.pipeline.send(append(number))
    for number in (2, 1):
        kept[number].respond(AppendEntriesResponse(HEADER, 7, number, True))
    with pytest.raises(Empty):
        stream.events.get_nowait()
    kept[0].respond(AppendEntriesResponse(HEADER, 7, 0, True))
    assert [stream.next().last_log for _ in range(3)] == [0, 1, 2]
    for transport in transports.values():
        transport.close()
