"""Tests that a silently lost connection is replaced, and that a slow one is not."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from queue import Queue

import pytest

from pyraft import NotDeliveredError, Server, TransportError
from pyraft.messages import AppendEntriesRequest, AskRequest, AskResponse
from pyraft.transport import GrpcTransport, TcpTransport, _health
from pyraft.transport._dual import DualTransport
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.lossy_proxy import LossyProxy
from tests.support.rpcs import HEADER, VOTE, answer_to, append

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", [TcpTransport, GrpcTransport, DualTransport])]

COMMAND, POLL = (AskRequest(HEADER, "b", data) for data in (b"command", b"poll"))
HEARTBEAT, DONE = AppendEntriesRequest(HEADER, 7), AskResponse(HEADER, b"done")
SLOW_APPEND = append(99)


class Link:
    """Two transports with a proxy between them. The receiver leaves ``POLL`` and ``SLOW_APPEND`` in ``held``."""

    def __init__(self, make):
        self.received, self.held, self.events = [], [], Queue()
        self.sender, self.proxy = make(), LossyProxy(make(self).local_address)
        self.peer = Server("b", self.proxy.address)

    def receive(self, rpc):
        self.received.append(rpc.request)
        if rpc.request == POLL or getattr(rpc.request, "prev_log_entry", 0) == SLOW_APPEND.prev_log_entry:
            self.held.append(rpc)
        else:
            rpc.respond(DONE if rpc.request == COMMAND else answer_to(rpc.request))

    def call(self, request, timeout=WAIT_TIMEOUT):
        return self.sender.call(self.peer, request, timeout)

    def pipeline(self, method="pipeline"):
        return getattr(self.sender, method)(self.peer, self.events.put, self.events.put)

    def exchange(self, pipeline, number=1):
        pipeline.send(append(number))
        return self.events.get(timeout=WAIT_TIMEOUT)

    def fill_pool(self):
        with ThreadPoolExecutor(8) as pool:
            polls = pool.map(self.call, [POLL] * 8)
            eventually(lambda: len(self.held) == 8)
            for rpc in self.held:
                rpc.respond(DONE)
            assert list(polls) == [DONE] * 8


@pytest.fixture
def link(make):
    link = Link(make)
    with closing(link.proxy):
        yield link


@pytest.fixture
def always_idle(monkeypatch):
    """Make every connection need a probe as soon as it has responded."""
    record = _health.Health.record_response
    monkeypatch.setattr(_health.Health, "record_response", lambda health: (record(health), health.doubt()))


def test_a_command_avoids_a_lost_idle_connection_and_arrives_once(link, monkeypatch):
    monkeypatch.setattr(_health, "PROOF_SECONDS", 0.0)
    link.call(COMMAND)
    link.proxy.lose_connections()
    link.call(VOTE)  # Over gRPC, this succeeds on another connection.

    assert link.call(COMMAND) == DONE
    assert link.received == [COMMAND, VOTE, COMMAND]


@pytest.mark.parametrize("message", [COMMAND, VOTE, HEARTBEAT], ids=["command", "vote", "heartbeat"])
def test_connections_that_are_lost_in_use_do_not_cost_a_timeout_each(link, message, kind, monkeypatch):
    monkeypatch.setattr(_health, "PROOF_SECONDS", 1000.0)
    link.fill_pool()
    link.call(message)
    link.proxy.lose_connections()

    with pytest.raises(TransportError) as failure:
        link.call(message, 0.05)
    if message is HEARTBEAT and kind is GrpcTransport:  # The probe runs in the background.
        eventually(lambda: any(one.is_retired for one in link.sender._connect(link.peer)._open))
    link.call(message)

    assert not isinstance(failure.value, NotDeliveredError)
    assert len(link.received) - len(link.held) == 2


@pytest.mark.parametrize("method", ["pipeline", "_pipeline_for_reads"])
def test_an_idle_pipeline_fails_only_if_its_connection_is_lost(link, always_idle, method, monkeypatch):
    monkeypatch.setattr(_health, "PROBE_SECONDS", WAIT_TIMEOUT)
    pipeline = link.pipeline(method)
    assert [link.exchange(pipeline, number).last_log for number in range(3)] == [0, 1, 2]
    link.proxy.lose_connections()

    with monkeypatch.context() as patch:
        patch.setattr(_health, "PROBE_SECONDS", 0.1)
        assert "no response to a probe" in str(link.exchange(pipeline))
    assert link.exchange(link.pipeline(method)).success


def test_a_pipeline_that_was_lost_in_use_is_reopened_on_a_new_connection(link, monkeypatch):
    monkeypatch.setattr(_health, "PROOF_SECONDS", 1000.0)
    pipeline = link.pipeline()
    link.exchange(pipeline)
    pipeline.send(SLOW_APPEND)
    eventually(lambda: link.held)
    link.proxy.lose_connections()
    pipeline.close()

    assert link.exchange(link.pipeline()).success


def test_a_slow_handler_does_not_fail_a_pipeline(link, always_idle, monkeypatch):
    monkeypatch.setattr(_health, "PROBE_SECONDS", EXPIRING_TIMEOUT)
    pipeline = link.pipeline()
    link.exchange(pipeline)
    pipeline.send(SLOW_APPEND)
    pipeline.send(append(100))
    time.sleep(1.5 * _health.PROBE_SECONDS)
    eventually(lambda: link.held)[0].respond(answer_to(SLOW_APPEND))

    assert [link.events.get(timeout=WAIT_TIMEOUT).last_log for _ in range(2)] == [99, 100]


def test_a_link_that_becomes_slow_costs_one_connection_and_no_request(link, always_idle, monkeypatch):
    def probe_timeout(round_trip_s):
        """Extend a timeout that is long enough for the link, so that it also outlasts a stall."""
        seconds = _health.probe_timeout(round_trip_s)
        return WAIT_TIMEOUT if seconds > 2 * link.proxy.delay else seconds

    for module in ("_tcp.client", "_grpc.channels"):
        monkeypatch.setattr(f"pyraft.transport.{module}.probe_timeout", probe_timeout)
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(link.call, POLL)
        eventually(lambda: link.held)
        link.call(COMMAND)
        monkeypatch.setattr(_health, "PROBE_SECONDS", 0.1)
        link.proxy.delay, before = 0.25, link.proxy.accepted

        assert [link.call(COMMAND) for _ in range(3)] == [DONE] * 3

        link.held[0].respond(DONE)
        assert poll.result() == DONE
    assert link.proxy.accepted <= before + 1
