"""Tests that check_transport() accepts the built-in transports and detects broken ones."""

import importlib
import threading
from contextlib import suppress
from dataclasses import replace
from queue import Queue
from types import SimpleNamespace

import pytest

from pyraft.errors import ConfigError, TransportError
from pyraft.log import Log
from pyraft.messages import AppendEntriesRequest, RequestVoteRequest, RequestVoteResponse, RpcHeader
from pyraft.testing import check_transport
from pyraft.testing.conformance import transport
from pyraft.testing.conformance import transport as transport_snapshots
from pyraft.testing.conformance.common import _ContractViolation
from pyraft.transport import BytesTransport, GrpcTransport, InmemNetwork, InmemTransport
from pyraft.transport.base import AppendPipeline, IncomingRpc
from tests.sim.conformance.check_modules import set_in_all

# Import the module by its full name, because the package may export a function of the same name.
checks = importlib.import_module("pyraft.testing.check_transport")


def inmem_pair(delay=0.0):
    network = InmemNetwork()
    network.delay(delay)
    return InmemTransport(network, "a:1"), InmemTransport(network, "b:1")


def grpc_pair():
    return GrpcTransport("127.0.0.1:0"), GrpcTransport("127.0.0.1:0")


@pytest.mark.nightly
def test_inmem_transport_passes():
    check_transport(inmem_pair)


def test_inmem_transport_with_delays_passes():
    check_transport(lambda: inmem_pair(0.001))


@pytest.mark.parametrize("contract", checks.CONTRACTS, ids=lambda contract: contract.__name__)
def test_grpc_transport_passes(contract, monkeypatch):
    monkeypatch.setattr(checks, "CONTRACTS", (contract,))
    check_transport(grpc_pair)


class BrokerTransport(BytesTransport):
    """A transport that never learns of an absent peer, and whose close() interrupts no request."""

    def __init__(self, topics, replies, address):
        self.topics, self.replies, self.local_address = topics, replies, address

    def listen(self, handler):
        self.topics[self.local_address] = handler

    def request(self, address, data, timeout):
        self.replies.append(reply := Queue())

        def deliver():
            with suppress(KeyError, TransportError):
                response = self.topics[address](data)
                if address in self.topics:
                    reply.put(response)

        threading.Thread(target=deliver, daemon=True).start()
        return reply.get(timeout=timeout)

    def close(self):
        self.topics.pop(self.local_address, None)


@pytest.mark.nightly
def test_transport_without_connections_passes():
    replies = []

    def pair():
        topics = {}
        return BrokerTransport(topics, replies, "a"), BrokerTransport(topics, replies, "b")

    try:
        check_transport(pair)
    finally:
        for reply in replies:  # End the threads that still wait.
            reply.put(b"")


# ── deliberately broken transports ──


class Broken(InmemTransport):
    """The base class of the deliberately broken transports."""


class Pipe(AppendPipeline):
    """A wrapper around a pipeline, which subclasses override to inject a bug."""

    def __init__(self, inner):
        self.inner = inner

    def send(self, request):
        self.inner.send(request)

    def close(self):
        self.inner.close()


class StartsAThread(Broken):
    def __init__(self, network, address):
        super().__init__(network, address)
        self._end = threading.Event()
        threading.Thread(target=self._end.wait, daemon=True).start()

    def close(self):
        super().close()
        self._end.set()


class ForgetsExtensions(Broken):
    def call(self, peer, request, timeout):
        if isinstance(request, AppendEntriesRequest):
            entries = [Log(e.index, e.term, e.type, e.data, b"", e.appended_at) for e in request.entries]
            request = replace(request, entries=entries)
        return super().call(peer, request, timeout)


class ForgetsTheTransferFlag(Broken):
    def call(self, peer, request, timeout):
        if isinstance(request, RequestVoteRequest):
            request = replace(request, leadership_transfer=False)
        return super().call(peer, request, timeout)


class WeighsNothing(Broken):
    def serve(self, handler):
        def receive(rpc):
            handler.receive(IncomingRpc(rpc.request, rpc.respond, 0, lambda: rpc.abandoned))

        super().serve(SimpleNamespace(receive=receive))


class OneCallAtATime(Broken):
    def __init__(self, network, address):
        super().__init__(network, address)
        self._one = threading.Lock()

    def call(self, peer, request, timeout):
        with self._one:
            return super().call(peer, request, timeout)


class IgnoresTheDeadline(Broken):
    def call(self, peer, request, timeout):
        return super().call(peer, request, timeout + 30)


class GivesUpAtOnce(Broken):
    def call(self, peer, request, timeout):
        return super().call(peer, request, timeout / 10 if timeout < 1 else timeout)


class RaisesTimeoutError(Broken):
    def call(self, peer, request, timeout):
        try:
            return super().call(peer, request, timeout)
        except TransportError as error:
            if "no response" in str(error):
                raise TimeoutError from error
            raise


class NeverReportsAbandoned(Broken):
    def serve(self, handler):
        def receive(rpc):
            handler.receive(IncomingRpc(rpc.request, rpc.respond, rpc.size_bytes))

        super().serve(SimpleNamespace(receive=receive))


class HidesTheReason(Broken):
    def call(self, peer, request, timeout):
        try:
            return super().call(peer, request, timeout)
        except TransportError as error:
            raise TransportError(f"{peer.address}: failed") from error


class OmitsThePeer(Broken):
    def call(self, peer, request, timeout):
        try:
            return super().call(peer, request, timeout)
        except TransportError as error:
            raise TransportError(str(error).replace(peer.address, "it")) from error


class SwapsReplies(Broken):
    def pipeline(self, peer, on_reply, on_error):
        held = []

        def swapped(reply):
            held.append(reply)
            if len(held) == 2:
                on_reply(held.pop())
                on_reply(held.pop())

        return super().pipeline(peer, swapped, on_error)


class RepeatsReplies(Broken):
    def pipeline(self, peer, on_reply, on_error):
        return super().pipeline(peer, lambda reply: (on_reply(reply), on_reply(reply)), on_error)


class WaitsForEachReply(Broken):
    def pipeline(self, peer, on_reply, on_error):
        done = Queue()

        class Waiting(Pipe):
            def send(self, request):
                self.inner.send(request)
                done.get()

        return Waiting(super().pipeline(peer, lambda r: (on_reply(r), done.put(r)), on_error))


class SwallowsErrors(Broken):
    def pipeline(self, peer, on_reply, on_error):
        return super().pipeline(peer, on_reply, lambda error: None)


class ReportsErrorsTwice(Broken):
    def pipeline(self, peer, on_reply, on_error):
        return super().pipeline(peer, on_reply, lambda error: (on_error(error), on_error(error)))


class SendsAfterClose(Broken):
    def pipeline(self, peer, on_reply, on_error):
        class Silent(Pipe):
            def send(self, request):
                with suppress(TransportError):
                    self.inner.send(request)

        return Silent(super().pipeline(peer, on_reply, on_error))


class LeavesCallersWaiting(Broken):
    def close(self):
        self._in_flight = {one for one in self._in_flight if not hasattr(one, "done")}
        super().close()


class ClosesOnlyOnce(Broken):
    def close(self):
        if self._closed:
            raise RuntimeError("already closed")
        super().close()


class CallsAfterClose(Broken):
    def call(self, peer, request, timeout):
        if self._closed:
            return RequestVoteResponse(RpcHeader(), 0)
        return super().call(peer, request, timeout)


class ForgetsForEver(Broken):
    def forget(self, peer):
        self.close()


class Rewrites(Broken):
    """A transport that modifies each request sent through a pipeline."""

    def pipeline(self, peer, on_reply, on_error):
        rewrite = self.rewrite

        class Rewriting(Pipe):
            def send(self, request):
                self.inner.send(rewrite(request))

        return Rewriting(super().pipeline(peer, on_reply, on_error))


class LosesExtensionsOnPipelines(Rewrites):
    def rewrite(self, request):
        entries = [Log(e.index, e.term, e.type, e.data, b"", e.appended_at) for e in request.entries]
        return replace(request, entries=entries)


class LosesTheTimestamp(Rewrites):
    def rewrite(self, request):
        entries = [Log(e.index, e.term, e.type, e.data, e.extensions) for e in request.entries]
        return replace(request, entries=entries)


class TakesNoEntriesForAHeartbeat(Rewrites):
    def rewrite(self, request):
        return request if request.entries else AppendEntriesRequest(request.header, request.term)


class CutsRequestsShort(Rewrites):
    def rewrite(self, request):
        return replace(request, entries=request.entries[:1000])


class RejectsLargeEntries(Broken):
    def call(self, peer, request, timeout):
        if any(len(e.data) > 1 << 20 for e in getattr(request, "entries", ())):
            raise TransportError("message larger than max")
        return super().call(peer, request, timeout)


class OvertakesOnAPipeline(Broken):
    def pipeline(self, peer, on_reply, on_error):
        held = []

        class Overtaking(Pipe):
            def send(self, request):
                held.append(request)
                if len(held) == 2:
                    self.inner.send(held.pop())
                    self.inner.send(held.pop())

        return Overtaking(super().pipeline(peer, on_reply, on_error))


class LosesTheSender(Broken):
    def call(self, peer, request, timeout):
        return super().call(peer, replace(request, header=RpcHeader()), timeout)


class ReturnsThePreviousResponse(Broken):
    def call(self, peer, request, timeout):
        answer = super().call(peer, request, timeout)
        before, self.before = getattr(self, "before", answer), answer
        return before


class TurnsErrorsIntoResponses(Broken):
    def call(self, peer, request, timeout):
        try:
            return super().call(peer, request, timeout)
        except TransportError:
            return RequestVoteResponse(request.header, request.term, False)


class ServesAfterClose(Broken):
    def close(self):
        pass


class SendsOtherBytes(Broken):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        turned = SimpleNamespace(read=lambda size=-1: source.read(size)[::-1])
        return super().install_snapshot(peer, request, turned, timeout, is_over)


class HidesSnapshotRejectionReason(Broken):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        try:
            return super().install_snapshot(peer, request, source, timeout, is_over)
        except TransportError as error:
            raise TransportError(f"{peer.address}: failed") from error


class FakesSnapshotSuccess(Broken):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        return replace(super().install_snapshot(peer, request, source, timeout, is_over), success=True)


class IgnoresCancellation(Broken):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        return super().install_snapshot(peer, request, source, timeout, lambda: False)


class LeavesAThread(Broken):
    def serve(self, handler):
        super().serve(handler)
        self._end = threading.Event()
        threading.Thread(target=self._end.wait, args=(30,), daemon=True).start()


BROKEN = {
    StartsAThread: checks.constructor_starts_no_threads,
    ForgetsExtensions: checks.messages_arrive_intact,
    ForgetsTheTransferFlag: checks.messages_arrive_intact,
    WeighsNothing: checks.size_bytes_includes_entries,
    OneCallAtATime: checks.pending_requests_do_not_block_others,
    IgnoresTheDeadline: checks.call_times_out,
    GivesUpAtOnce: checks.call_times_out,
    RaisesTimeoutError: checks.call_times_out,
    NeverReportsAbandoned: checks.timed_out_call_is_marked_abandoned,
    HidesTheReason: checks.error_response_reaches_caller,
    OmitsThePeer: checks.unreachable_peer_error_includes_address,
    SwapsReplies: checks.pipeline_preserves_order,
    RepeatsReplies: checks.pipeline_preserves_order,
    WaitsForEachReply: checks.pipeline_send_does_not_block,
    SwallowsErrors: checks.error_response_fails_pipeline,
    ReportsErrorsTwice: checks.error_response_fails_pipeline,
    SendsAfterClose: checks.error_response_fails_pipeline,
    LeavesCallersWaiting: transport.close_fails_pending_calls,
    ClosesOnlyOnce: transport.closed_transport_rejects_calls,
    CallsAfterClose: transport.closed_transport_rejects_calls,
    ForgetsForEver: transport.forgotten_peer_can_be_called_again,
    LeavesAThread: transport.close_stops_all_threads,
    SendsOtherBytes: transport_snapshots.snapshot_arrives_intact,
    HidesSnapshotRejectionReason: transport_snapshots.snapshot_error_reaches_sender,
    FakesSnapshotSuccess: transport_snapshots.early_response_stops_snapshot,
    IgnoresCancellation: transport_snapshots.snapshot_can_be_canceled,
    LosesExtensionsOnPipelines: checks.pipeline_preserves_all_fields,
    LosesTheTimestamp: checks.pipeline_preserves_all_fields,
    TakesNoEntriesForAHeartbeat: checks.pipeline_preserves_all_fields,
    CutsRequestsShort: checks.large_messages_are_delivered,
    RejectsLargeEntries: checks.large_messages_are_delivered,
    OvertakesOnAPipeline: checks.pipeline_preserves_order,
    LosesTheSender: checks.messages_arrive_intact,
    ReturnsThePreviousResponse: checks.concurrent_calls_get_their_own_responses,
    TurnsErrorsIntoResponses: checks.error_response_reaches_caller,
    ServesAfterClose: checks.unreachable_peer_error_includes_address,
}


@pytest.mark.parametrize("broken", BROKEN, ids=lambda kind: kind.__name__)
def test_broken_transport_is_rejected_with_the_violated_contract(broken, monkeypatch):
    contract = BROKEN[broken]
    set_in_all(monkeypatch, "_EVENT_TIMEOUT", 0.5)
    # The bug may also violate earlier contracts, so run only the check that must detect it.
    monkeypatch.setattr(checks, "CONTRACTS", (contract,))

    def pair():
        network = InmemNetwork()
        return broken(network, "a:1"), broken(network, "b:1")

    with pytest.raises(AssertionError) as refused:
        check_transport(pair)
    assert f"violated contract: {contract.__doc__}" in refused.value.__notes__
    assert "Step: `" in str(refused.value) or isinstance(refused.value.__cause__, _ContractViolation)


def test_every_contract_has_a_unique_docstring():
    assert all(contract.__doc__ for contract in checks.CONTRACTS)
    assert len({contract.__doc__ for contract in checks.CONTRACTS}) == len(checks.CONTRACTS)


@pytest.mark.parametrize(
    ("make_pair", "text"),
    [
        (7, "make_pair=7 is not callable"),
        (lambda: 1 / 0, "failed to create transports: ZeroDivisionError"),
        (lambda: inmem_pair()[0], "is not a pair of transports"),
        (lambda: (1, 2), "is not a pair of transports"),
        (lambda: inmem_pair()[:1] * 2, "the same transport twice"),
    ],
)
def test_invalid_pair_factory_is_rejected(make_pair, text):
    with pytest.raises(ConfigError, match=text):
        check_transport(make_pair)
