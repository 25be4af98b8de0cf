"""Tests for application requests sent over the servers' Raft connections."""

import threading

import pytest

from pyraft import (
    CommandTooLargeError,
    ConfigError,
    NotDeliveredError,
    RaftShutdownError,
    TransportError,
    UnsupportedProtocolError,
    WouldDeadlockError,
)
from pyraft.core.channels.rpc import MAX_APP_RPC_BYTES
from pyraft.testing import local_cluster
from pyraft.transport import InmemTransport
from tests.support.clusters import (
    EXPIRING_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    Recorder,
    assert_no_thread_leak,
    eventually,
)


@pytest.fixture(params=["memory", "grpc", "tcp"])
def cluster(request):
    over = {"over_grpc": request.param == "grpc", "over_tcp": request.param == "tcp"}
    with assert_no_thread_leak(), Cluster(("n1", "n2"), **over) as cluster:
        cluster.start()
        cluster.leader()
        yield cluster


def pair(cluster):
    """Return a follower, its leader and the leader's ID, once the follower knows the leader."""
    leader = cluster.leader()
    (follower,) = cluster.followers(leader)
    eventually(lambda: follower.raft.leader_id == leader.id, "the follower knows the leader")
    return follower.raft, leader.raft, leader.id


def ask(raft, id, request=b"?", timeout=WAIT_TIMEOUT):
    return raft.ask(id, request, timeout).result(WAIT_TIMEOUT)


def test_request_and_response_bytes_round_trip(cluster):
    follower, leader, id = pair(cluster)
    leader.answer_with(lambda request: request[::-1])
    assert ask(follower, id, b"\x00abc\xff") == b"\xffcba\x00"
    assert ask(leader, id, b"oneself") == b"fleseno"
    large = bytes(range(256)) * 8192
    assert ask(follower, id, large) == large[::-1]


def test_handler_may_return_future_or_wait_for_its_own_server(cluster):
    follower, leader, id = pair(cluster)
    leader.answer_with(lambda request: str(leader.apply(request).result(WAIT_TIMEOUT)).encode())
    assert ask(follower, id, b"one") == b"1"
    later = [leader.ask(id, b"", WAIT_TIMEOUT)]  # any future that resolves to bytes works
    later[0].result(WAIT_TIMEOUT)
    leader.answer_with(lambda request: later[0])
    assert ask(follower, id) == b""


def test_failed_request_reports_reason(cluster):
    follower, leader, id = pair(cluster)
    assert ask(follower, id, b"") == b""  # an empty request only checks that the peer is reachable
    with pytest.raises(NotDeliveredError, match="answer_with"):
        ask(follower, id)
    with pytest.raises(NotDeliveredError, match="'n9' is not a member"):
        ask(follower, "n9")
    leader.answer_with(lambda request: 1 / 0)
    with pytest.raises(TransportError, match="division by zero") as failed:
        ask(follower, id)
    assert not isinstance(failed.value, NotDeliveredError)  # the request was delivered
    leader.answer_with(lambda request: "text")
    with pytest.raises(TransportError, match="must return bytes, got str"):
        ask(follower, id)
    leader.answer_with(lambda request: bytes(MAX_APP_RPC_BYTES + 1))
    with pytest.raises(TransportError, match="the limit is 16777216"):
        ask(follower, id)
    leader.answer_with(None)
    with pytest.raises(NotDeliveredError, match="answer_with"):
        ask(follower, id)


def test_request_times_out_and_in_flight_requests_are_limited(cluster):
    follower, leader, id = pair(cluster)
    gate, inside = threading.Event(), threading.Semaphore(0)

    def blocking_handler(request):
        inside.release()
        gate.wait(WAIT_TIMEOUT)
        return request

    leader.answer_with(blocking_handler)
    with pytest.raises(TransportError, match="no response") as late:
        ask(follower, id, timeout=EXPIRING_TIMEOUT)
    assert not isinstance(late.value, NotDeliveredError)
    assert inside.acquire(timeout=WAIT_TIMEOUT)
    waiting = [follower.ask(id, b"%d" % number, WAIT_TIMEOUT) for number in range(32)]
    try:
        with pytest.raises(NotDeliveredError, match="32 application requests"):
            ask(follower, id)
        leader.verify_leader().result(WAIT_TIMEOUT)  # Raft's own RPCs are not subject to the limit
    finally:
        gate.set()
    answers = [future.exception(WAIT_TIMEOUT) or future.result() for future in waiting]
    rejected = [answer for answer in answers if isinstance(answer, NotDeliveredError)]
    assert len(rejected) <= 1  # the timed-out request may still hold a slot
    assert {a for a in answers if isinstance(a, bytes)} <= {b"%d" % number for number in range(32)}
    assert len(answers) - len(rejected) >= 31


def test_shutdown_fails_pending_requests_and_later_ones_are_not_delivered(cluster):
    follower, leader, id = pair(cluster)
    gate, inside = threading.Event(), threading.Event()

    def blocking_handler(request):
        inside.set()
        gate.wait(WAIT_TIMEOUT)
        return request

    leader.answer_with(blocking_handler)
    waiting = follower.ask(id, b"?", WAIT_TIMEOUT)
    assert inside.wait(WAIT_TIMEOUT)
    stopped = leader.shutdown()
    error = waiting.exception(WAIT_TIMEOUT)
    assert isinstance(error, TransportError)
    assert not isinstance(error, NotDeliveredError)
    gate.set()
    stopped.result(WAIT_TIMEOUT)
    with pytest.raises(NotDeliveredError):
        ask(follower, id)
    with pytest.raises(RaftShutdownError):
        ask(leader, "n1")


def test_shutdown_from_handler_raises_would_deadlock(cluster):
    follower, leader, id = pair(cluster)

    def end(request):
        with pytest.raises(WouldDeadlockError, match="another thread"):
            leader.shutdown()
        return b"told"

    leader.answer_with(end)
    assert ask(follower, id) == b"told"


def test_blocked_handler_delays_shutdown_only_until_timeout():
    gate, inside = threading.Event(), threading.Event()

    def blocking_handler(request):
        inside.set()
        gate.wait(WAIT_TIMEOUT)
        return request

    with Cluster(("n1",)) as cluster:
        raft = cluster.start("n1").members["n1"].raft
        raft.answer_with(blocking_handler)
        cluster.leader()
        waiting = raft.ask("n1", b"?", WAIT_TIMEOUT)
        assert inside.wait(WAIT_TIMEOUT)
        stopped = raft.shutdown(timeout=0.2)
        with pytest.raises(TimeoutError, match="request handler is still running"):
            stopped.result(WAIT_TIMEOUT)
        assert isinstance(waiting.exception(WAIT_TIMEOUT), TransportError)
        gate.set()


def test_custom_transport_without_app_requests_still_works():
    class Plain(InmemTransport):
        carries_questions = False

    with Cluster(("n1",)) as cluster:
        cluster._transports["n1"] = Plain(cluster._network, cluster.members["n1"].address)
        cluster.start().write()
        with pytest.raises(UnsupportedProtocolError, match="Plain does not support application requests"):
            ask(cluster.leader().raft, "n1")


def test_invalid_request_arguments_are_rejected_immediately():
    with local_cluster(Recorder, 1) as [raft]:
        with pytest.raises(TypeError, match="must be bytes, got str"):
            raft.ask("n1", "text")
        with pytest.raises(CommandTooLargeError, match="smaller requests"):
            raft.ask("n1", bytes(MAX_APP_RPC_BYTES + 1))
        for timeout in (None, "soon", float("nan")):
            with pytest.raises(ConfigError, match="timeout"):
                raft.ask("n1", b"?", timeout)
        with pytest.raises(ConfigError, match="handler must be a function"):
            raft.answer_with("text")


def test_go_server_over_grpc_does_not_support_app_requests():
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    votes = {"RequestVote": grpc.unary_unary_rpc_method_handler(lambda vote, context: b"")}
    handlers = [grpc.method_handlers_generic_handler("RaftTransport", votes)]
    go = grpc.server(ThreadPoolExecutor(1), handlers)  # serves none of the pyraft-specific RPCs
    address = f"127.0.0.1:{go.add_insecure_port('127.0.0.1:0')}"
    go.start()
    with Cluster(("n1",), over_grpc=True) as cluster:
        raft = cluster.start().leader().raft
        with pytest.raises(UnsupportedProtocolError, match="does not support this RPC"):
            raft.ask("n2", b"?", WAIT_TIMEOUT, address=address).result(WAIT_TIMEOUT)
    go.stop(None).wait(WAIT_TIMEOUT)
