"""Tests that check_transport() detects transports that violate a snapshot contract."""

import importlib
import threading
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest

from pyraft.configuration import Configuration
from pyraft.errors import TransportError, UnsupportedProtocolError
from pyraft.testing.check_transport import check_transport
from pyraft.testing.conformance import transport as transport_snapshots
from pyraft.transport import InmemNetwork, InmemTransport, Transport
from tests.sim.conformance.check_modules import set_in_all

# Import the module by its full name, because the package may export a function of the same name.
checks = importlib.import_module("pyraft.testing.check_transport")


class Changed:
    """A wrapper around a snapshot source that can modify the data."""

    def __init__(self, inner, change=lambda data: data):
        self.inner = inner
        self.change = change

    def read(self, size):
        return self.change(self.inner.read(size))


class InterceptsSnapshots(InmemTransport):
    """A transport that routes incoming snapshots through the subclass's ``receive_snapshot`` method."""

    def serve(self, handler):
        def receive_snapshot(request, source):
            return self.receive_snapshot(handler.receive_snapshot, request, source)

        super().serve(SimpleNamespace(receive=handler.receive, receive_snapshot=receive_snapshot))


class ForgetsWhoWasThere(InmemTransport):
    def install_snapshot(self, peer, request, *rest):
        return super().install_snapshot(peer, replace(request, configuration=Configuration()), *rest)


class FlipsABit(InmemTransport):
    def install_snapshot(self, peer, request, source, *rest):
        changed = Changed(source, lambda data: data[:-1] + bytes([data[-1] ^ 1]))
        return super().install_snapshot(peer, request, changed, *rest)


class ReversesEveryChunk(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        return ask(request, Changed(source, lambda data: data[::-1]))


class AlwaysSucceeds(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        return replace(ask(request, source), success=True, term=7)


class HidesTheReason(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        answer = None
        with suppress(Exception):
            answer = ask(request, source)
        return TransportError("no") if answer is None or isinstance(answer, Exception) else answer


class RespondsOnlyAfterAllData(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        answer = ask(request, source)
        with suppress(TransportError):
            while source.read(10**6):
                pass
        return answer


class PadsShortSnapshots(InmemTransport):
    def install_snapshot(self, peer, request, source, *rest):
        filled = bytearray()

        def read(size):
            with suppress(OSError):
                data = source.read(size)
                if data:
                    return data
            filled.extend(bytes(size))
            return bytes(size)

        return super().install_snapshot(peer, request, SimpleNamespace(read=read), *rest)


class TreatsInterruptionAsEof(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        def read(size):
            try:
                return source.read(size)
            except TransportError:
                return b""

        return ask(request, SimpleNamespace(read=read))


class KeepsItAllInMemory(InterceptsSnapshots):
    def receive_snapshot(self, ask, request, source):
        read = 0
        while read < min(request.size, 70 * 2**20):
            read += len(source.read(10**6))
        return ask(request, source)


class WaitsForever(InmemTransport):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        return super().install_snapshot(peer, request, source, timeout * 1000, is_over)


class SerializesAllCalls(InmemTransport):
    def __init__(self, network, address):
        super().__init__(network, address)
        self._one = threading.Lock()

    def call(self, *arguments):
        with self._one:
            return super().call(*arguments)

    def install_snapshot(self, *arguments):
        with self._one:
            return super().install_snapshot(*arguments)


class IgnoresCancellation(InmemTransport):
    def install_snapshot(self, peer, request, source, timeout, is_over):
        return super().install_snapshot(peer, request, source, timeout, lambda: False)


class LeavesSnapshotsAlone(InmemTransport):
    def close(self):
        self._in_flight = {one for one in self._in_flight if "Snapshot" not in type(one).__name__}
        super().close()


BROKEN = {
    ForgetsWhoWasThere: transport_snapshots.snapshot_arrives_intact,
    FlipsABit: transport_snapshots.snapshot_arrives_intact,
    ReversesEveryChunk: transport_snapshots.snapshot_arrives_intact,
    AlwaysSucceeds: transport_snapshots.early_response_stops_snapshot,
    HidesTheReason: transport_snapshots.snapshot_error_reaches_sender,
    RespondsOnlyAfterAllData: transport_snapshots.early_response_stops_snapshot,
    PadsShortSnapshots: transport_snapshots.source_failure_aborts_snapshot,
    TreatsInterruptionAsEof: transport_snapshots.source_failure_aborts_snapshot,
    KeepsItAllInMemory: transport_snapshots.snapshot_applies_backpressure,
    WaitsForever: transport_snapshots.snapshot_applies_backpressure,
    SerializesAllCalls: transport_snapshots.snapshot_does_not_block_other_requests,
    IgnoresCancellation: transport_snapshots.snapshot_can_be_canceled,
    LeavesSnapshotsAlone: transport_snapshots.receiver_close_aborts_snapshots,
}


@pytest.fixture
def pair():
    """Yield a factory of transport pairs, and close the transports after the test."""
    made = []

    def make(kind):
        network = InmemNetwork()
        made.extend((kind(network, "a:1"), kind(network, "b:1")))
        return made[-2], made[-1]

    yield make
    for transport in made:
        for stream in list(transport._in_flight):
            stream.fail("the test is over")


@pytest.mark.parametrize("broken", BROKEN, ids=lambda kind: kind.__name__)
def test_broken_transport_is_rejected_with_the_violated_contract(broken, monkeypatch, pair):
    contract = BROKEN[broken]
    set_in_all(monkeypatch, "_EVENT_TIMEOUT", 0.5)
    monkeypatch.setattr(checks, "CONTRACTS", (contract,))
    with pytest.raises(AssertionError) as refused:
        check_transport(lambda: pair(broken))
    assert f"violated contract: {contract.__doc__}" in refused.value.__notes__


def test_hanging_snapshot_transfer_is_stopped_after_the_check(monkeypatch, pair):
    ended = threading.Event()

    class EndlessUnlessStopped(LeavesSnapshotsAlone):
        def install_snapshot(self, *arguments):
            try:
                return super().install_snapshot(*arguments)
            finally:
                ended.set()

    set_in_all(monkeypatch, "_EVENT_TIMEOUT", 0.5)
    monkeypatch.setattr(checks, "CONTRACTS", (transport_snapshots.receiver_close_aborts_snapshots,))
    with pytest.raises(AssertionError):
        check_transport(lambda: pair(EndlessUnlessStopped))
    assert ended.wait(20)


def test_transport_without_snapshot_support_passes(monkeypatch, pair):
    class Older(InmemTransport):
        install_snapshot = Transport.install_snapshot

    monkeypatch.setattr(checks, "CONTRACTS", transport_snapshots.SNAPSHOT_CONTRACTS)
    check_transport(lambda: pair(Older))
    with pytest.raises(UnsupportedProtocolError, match="Older cannot send snapshots"):
        pair(Older)[0].install_snapshot(None, None, None, 1.0, lambda: False)


def test_every_snapshot_contract_is_violated_by_a_broken_transport():
    assert set(BROKEN.values()) | {
        transport_snapshots.sender_close_aborts_snapshots,
        transport_snapshots.snapshot_preserves_all_fields,
    } == set(transport_snapshots.SNAPSHOT_CONTRACTS)
