"""Tests for the gRPC admin and health services at the wire level: method paths, bytes and operation tokens."""

import threading
import time
import weakref
from concurrent.futures import Future
from contextlib import contextmanager

import grpc
import pytest

from pyraft import NotLeaderError, Raft, RaftState
from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.errors import ConfigError
from pyraft.futures import ApplyFuture, IndexFuture, RaftFuture
from pyraft.logstore import InmemStore
from pyraft.runtime.threads import ThreadRuntime
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import GrpcTransport, admin, leader_health
from pyraft.transport import raft_admin_pb2 as pb
from tests.support.clusters import Recorder, config, eventually

RUNTIME = ThreadRuntime()


class FakeRaft:
    """A fake Raft server that records its calls and lets the test complete their futures."""

    state = RaftState.CANDIDATE
    leader_address = None
    last_index, applied_index = 12, 11
    last_contact = None

    def __init__(self):
        self.calls = []
        self.futures = []
        self.shut_down = threading.Event()

    def __getattr__(self, name):
        def ask(*arguments):
            self.calls.append((name, *arguments))
            self.futures.append(IndexFuture(RUNTIME) if "er" in name else RaftFuture(RUNTIME))
            return self.futures[-1]

        return ask

    def apply_log(self, log, timeout):
        self.calls.append(("apply_log", log.data, log.extensions))
        self.futures.append(ApplyFuture(RUNTIME))
        return self.futures[-1]

    def stats(self):
        return {"state": "Candidate", "term": "3"}

    def get_configuration(self):
        future = Future()
        future.set_result(
            Configuration(
                (Server("n1", "a:1"), Server("n2", "b:2", Suffrage.NONVOTER), Server("ö", "c:3", 2))
            )
        )
        return future

    def shutdown(self):
        self.shut_down.set()
        return RaftFuture(RUNTIME)


class Client:
    def __init__(self, address):
        self.channel = grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)])

    def __call__(self, name, request=None, reply=pb.Future, timeout=20.0):
        return self.begin(name, request, reply, timeout).result()

    def begin(self, name, request=None, reply=pb.Future, timeout=20.0):
        call = self.channel.unary_unary(
            f"/RaftAdmin/{name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=reply.FromString,
        )
        return call.future(request or pb.Empty(), timeout=timeout)

    def wait_for(self, future, timeout=20.0):
        return self("Await", future, pb.AwaitResponse, timeout)


class NullHandler:
    def receive(self, rpc):
        pass


@contextmanager
def controlled(raft, **options):
    transport = GrpcTransport("127.0.0.1:0", **{"admin": True, **options})
    client = Client(transport.local_address)
    client.service = transport._admin
    try:
        if raft is not None:
            transport.attach(raft)
        transport.serve(NullHandler())
        yield client
    finally:
        client.channel.close()
        transport.close()


@pytest.fixture
def raft():
    return FakeRaft()


@pytest.fixture
def client(raft):
    with controlled(raft) as client:
        yield client


@pytest.mark.parametrize(
    ("name", "request_bytes", "calls"),
    [
        ("AddVoter", b"\x0a\x02n4\x12\x03d:4\x18\x96\x01", ("add_voter", "n4", "d:4", 150)),
        ("AddNonvoter", b"\x0a\x02n4\x12\x03d:4", ("add_nonvoter", "n4", "d:4", 0)),
        ("DemoteVoter", b"\x0a\x02n4\x10\x07", ("demote_voter", "n4", 7)),
        ("RemoveServer", b"\x0a\x02n4", ("remove_server", "n4", 0)),
        ("ApplyLog", b"\x0a\x01\xff\x12\x02ex", ("apply_log", b"\xff", b"ex")),
        ("Barrier", b"", ("barrier",)),
        ("VerifyLeader", b"", ("verify_leader",)),
        ("Snapshot", b"", ("snapshot",)),
        ("LeadershipTransfer", b"", ("leadership_transfer",)),
        ("LeadershipTransferToServer", b"\x0a\x02n4\x12\x03d:4", ("leadership_transfer", "n4", "d:4")),
    ],
)
def test_asynchronous_operation_starts_and_returns_a_token(raft, client, name, request_bytes, calls):
    token = client.channel.unary_unary(f"/RaftAdmin/{name}")(request_bytes, timeout=20)

    assert raft.calls[0][: len(calls)] == calls
    assert token[:2] == b"\x0a\x28" and len(token) == 42
    raft.futures[0].try_set_result(None)
    assert client.wait_for(pb.Future.FromString(token)).error == ""


def test_callers_deadline_becomes_the_timeout_of_a_membership_change(raft, client):
    client("AddVoter", pb.AddRequest(id="n4", address="d:4"), timeout=None)
    client("AddVoter", pb.AddRequest(id="n4", address="d:4"), timeout=30)

    assert raft.calls[0][-1] is None
    assert 0 < raft.calls[1][-1] <= 31


def test_status_queries_respond_immediately(raft, client):
    assert client("State", reply=pb.StateResponse).SerializeToString() == b"\x08\x01"
    assert client("LastIndex", reply=pb.IndexResponse).index == 12
    assert client("AppliedIndex", reply=pb.IndexResponse).index == 11
    assert client("Leader", reply=pb.LeaderResponse).address == ""
    assert dict(client("Stats", reply=pb.StatsResponse).stats) == {"state": "Candidate", "term": "3"}
    servers = client("GetConfiguration", reply=pb.ConfigurationResponse).servers
    assert [(s.suffrage, s.id, s.address) for s in servers] == [
        (0, "n1", "a:1"),
        (1, "n2", "b:2"),
        (2, "ö", "c:3"),
    ]

    raft.leader_address, raft.state = "10.0.0.9:7000", RaftState.SHUTDOWN
    assert client("Leader", reply=pb.LeaderResponse).address == "10.0.0.9:7000"
    assert client("State", reply=pb.StateResponse).state == 3


def test_last_contact_is_a_timestamp_or_gos_zero_time(raft, client):
    assert client("LastContact", reply=pb.LastContactResponse).unix_nano == -6795364578871345152

    raft.last_contact = 100.0
    before = time.time_ns()
    instant = client("LastContact", reply=pb.LastContactResponse).unix_nano
    assert before - 100 * 10**9 <= instant <= time.time_ns() - 100 * 10**9


def test_await_can_be_called_repeatedly_and_concurrently(raft, client):
    token = client("RemoveServer", pb.MemberRequest(id="n2"))
    waiting = [client.begin("Await", token, pb.AwaitResponse) for _ in range(3)]
    raft.futures[0]._index = 77
    raft.futures[0].try_set_result(None)

    assert [call.result() for call in waiting] == [pb.AwaitResponse(index=77)] * 3
    assert client.wait_for(token).index == 77


def test_any_error_is_returned_as_text(raft, client):
    token = client("Barrier")
    raft.futures[0].try_set_exception(NotLeaderError("n1", "n2", "b:2"))
    assert "is not the leader" in client.wait_for(token).error

    for error, text in [(KeyError(), "KeyError"), (ValueError("\ud800" + "x" * 9999), "?" + "x" * 3999)]:
        token = client("ApplyLog", pb.ApplyLogRequest(data=b"x"))
        raft.futures[-1].try_set_exception(error)
        assert client.wait_for(token).error == text


def test_immediately_rejected_operation_returns_no_token(raft, client):
    def refuse(*_):
        raise ConfigError("add_voter: address='' is empty")

    raft.add_voter = refuse

    with pytest.raises(grpc.RpcError) as raised:
        client("AddVoter", pb.AddRequest(id="n4"))

    assert (raised.value.code(), raised.value.details()) == (
        grpc.StatusCode.UNKNOWN,
        "add_voter: address='' is empty",
    )


def test_await_rejects_forgotten_and_unknown_tokens(raft, client):
    token = client("Barrier")
    client("Forget", token, pb.Empty)
    client("Forget", token, pb.Empty)

    with pytest.raises(grpc.RpcError, match="unknown operation token"):
        client.wait_for(token)
    with pytest.raises(grpc.RpcError, match="unknown operation token"):
        client.wait_for(pb.Future(operation_token="x" * 100_000))


def test_only_completed_operations_are_evicted_at_the_limit(raft, client, monkeypatch):
    monkeypatch.setattr(admin, "_MAX_OPERATIONS", 3)
    tokens = [client("Barrier") for _ in range(3)]

    with pytest.raises(grpc.RpcError, match=r"too many pending operations \(limit: 3\)"):
        client("Barrier")
    assert len(raft.futures) == 3

    raft.futures[1].try_set_result(5)
    tokens.append(client("Barrier"))

    with pytest.raises(grpc.RpcError, match="unknown operation token"):
        client.wait_for(tokens[1])
    for number in (0, 2, 3):
        raft.futures[number].try_set_result(5)
        assert client.wait_for(tokens[number]).error == ""


def test_completed_operation_does_not_retain_its_result(raft, client):
    token = client("ApplyLog", pb.ApplyLogRequest(data=b"x"))

    class Large:
        pass

    freed = []
    result = Large()
    weakref.finalize(result, freed.append, True)
    raft.futures[0].try_set_result(result)
    del result
    raft.futures.clear()

    eventually(lambda: freed, "the result is freed")
    assert client.wait_for(token).error == ""


def test_canceled_await_calls_free_their_slots(raft, client, monkeypatch):
    monkeypatch.setattr(admin, "_MAX_CALLS", 2)
    token = client("Barrier")
    waiting = [client.begin("Await", token, pb.AwaitResponse, timeout=None) for _ in range(2)]

    def is_rejected():
        try:
            client("Leader", reply=pb.LeaderResponse)
        except grpc.RpcError as error:
            assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            return True
        return False

    # Polling with a third call could take the slot of one of these two.
    eventually(lambda: client.service._calls == 2, "both calls are pending")
    assert is_rejected()
    for call in waiting:
        call.cancel()
    eventually(lambda: not is_rejected(), "the canceled calls free their slots")


def test_shutdown_responds_before_the_connection_closes(raft, client, monkeypatch):
    monkeypatch.setattr(admin, "_SHUTDOWN_SECONDS", 1000.0)
    token = client("Shutdown")
    assert client.wait_for(token).error == ""
    assert not raft.shut_down.is_set()
    client("Forget", token, pb.Empty)

    assert raft.shut_down.wait(20)


def test_shutdown_does_not_wait_for_a_disconnected_client(raft, client, monkeypatch):
    monkeypatch.setattr(admin, "_SHUTDOWN_SECONDS", 0.01)
    client("Shutdown")

    assert raft.shut_down.wait(20)


def test_admin_service_needs_admin_flag_and_an_attached_server(raft):
    with controlled(raft, admin=False) as client, pytest.raises(grpc.RpcError) as raised:
        client("Leader", reply=pb.LeaderResponse)
    assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED

    with controlled(None) as client, pytest.raises(grpc.RpcError) as raised:
        client("Shutdown")
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


def test_closing_the_transport_fails_pending_await_calls(raft):
    with controlled(raft) as client:
        token = client("Barrier")
        waiting = client.begin("Await", token, pb.AwaitResponse, timeout=None)

    assert isinstance(waiting.exception(timeout=20), grpc.RpcError)


def test_admin_service_controls_and_shuts_down_a_real_server():
    transport = GrpcTransport("127.0.0.1:0", admin=True)
    address = transport.local_address
    store = InmemStore()
    raft = Raft(config(0.05, local_id="n1"), Recorder(), store, store, InmemSnapshotStore(), transport)
    client = Client(address)
    try:
        raft.start()
        raft.bootstrap_cluster(Configuration.of_voters({"n1": address})).result(20)
        eventually(lambda: raft.state is RaftState.LEADER, "the server is the leader")
        for name, request in [
            ("ApplyLog", pb.ApplyLogRequest(data=b"x")),
            ("Barrier", None),
            ("AddNonvoter", pb.AddRequest(id="n2", address="127.0.0.1:1")),
        ]:
            done = client.wait_for(client(name, request))
            assert (done.error, done.index > 0) == ("", True)
        assert "n1" in client.wait_for(client("DemoteVoter", pb.MemberRequest(id="n1"))).error
        token = client("Shutdown")
        assert client.wait_for(token) == pb.AwaitResponse()
        client("Forget", token, pb.Empty)
        assert raft.wait_stopped(20)
    finally:
        client.channel.close()
        raft.shutdown().result()


# ── leader health service ──


def health(client, call, service=b"quis.RaftLeader", timeout=20.0):
    path = f"/grpc.health.v1.Health/{call}"
    request = b"\x0a" + bytes((len(service),)) + service if service else b""
    if call == "Check":
        return client.channel.unary_unary(path)(request, timeout=timeout)
    return client.channel.unary_stream(path)(request, timeout=timeout)


SERVING, NOT_SERVING, SERVICE_UNKNOWN = b"\x08\x01", b"\x08\x02", b"\x08\x03"


def test_only_the_leader_reports_serving(raft, client):
    assert health(client, "Check") == NOT_SERVING
    raft.state = RaftState.LEADER
    assert health(client, "Check") == SERVING
    assert health(client, "Check", b"") == SERVING
    with pytest.raises(grpc.RpcError) as unknown:
        health(client, "Check", b"other")
    assert unknown.value.code() is grpc.StatusCode.NOT_FOUND


def test_health_watch_reports_each_leadership_change(raft, client):
    watching = health(client, "Watch", timeout=None)
    assert next(watching) == NOT_SERVING
    for state, status in [(RaftState.LEADER, SERVING), (RaftState.FOLLOWER, NOT_SERVING)] * 2:
        raft.state = state
        assert next(watching) == status
    watching.cancel()
    assert next(health(client, "Watch", b"other")) == SERVICE_UNKNOWN


def test_health_watchers_are_limited_and_canceling_frees_a_slot(raft, client, monkeypatch):
    monkeypatch.setattr(leader_health, "_MAX_WATCHERS", 2)
    watching = [health(client, "Watch", timeout=None) for _ in range(2)]
    assert [next(one) for one in watching] == [NOT_SERVING] * 2
    with pytest.raises(grpc.RpcError, match=r"too many health watchers \(limit: 2\)"):
        next(health(client, "Watch"))
    watching[0].cancel()

    def is_accepted():
        try:
            return next(health(client, "Watch")) == NOT_SERVING
        except grpc.RpcError:
            return False

    eventually(is_accepted, "a slot is free again")


def test_closing_the_transport_ends_health_watches(raft):
    with controlled(raft) as client:
        watching = health(client, "Watch", timeout=None)
        assert next(watching) == NOT_SERVING
    with pytest.raises(grpc.RpcError):
        next(watching)


def test_health_service_is_disabled_without_admin(raft):
    with controlled(raft, admin=False) as client, pytest.raises(grpc.RpcError) as raised:
        health(client, "Check")
    assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED
