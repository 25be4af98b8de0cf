"""The contracts of ``check_transport`` for sending snapshots and for closing pipelines and transports.

Each contract receives two new transports, of which ``pair.a`` sends and ``pair.b`` serves (transport_pair.py).
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, Queue
from typing import BinaryIO, cast

from ...configuration import Configuration, Server, Suffrage
from ...errors import RaftError, TransportError
from ...messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteRequest,
)
from ...transport.base import SnapshotSource
from .fields import expect_intact, samples
from .transport_pair import (
    _EVENT_TIMEOUT,
    _SHORT_TIMEOUT,
    _BackgroundCall,
    _call_with_timeout,
    _entries,
    _eventually,
    _expect_transport_error,
    _Handler,
    _Pair,
    _pattern,
    _PatternSource,
    _RecordedPipeline,
)

_PEER_CLOSE_TIMEOUT = 2.0
"""The timeout in seconds of an RPC whose peer closes. A transport without connections waits for all of it."""


class _SnapshotReceiver:
    """A snapshot handler that reads the entire stream and records the data or the error."""

    def __init__(self, handler: _Handler, response: InstallSnapshotResponse, max_bytes: int = 4096) -> None:
        self.started = threading.Event()
        self.may_read = threading.Event()
        self.may_read.set()
        self.outcome: Queue[tuple[InstallSnapshotRequest, bytes | Exception]] = Queue()
        self._response = response
        self._max_bytes = max_bytes
        handler.on_snapshot = self._read

    def _read(self, request: InstallSnapshotRequest, source: SnapshotSource) -> InstallSnapshotResponse:
        self.started.set()
        data = bytearray()
        try:
            while piece := source.read(self._max_bytes):
                data += piece
                self.may_read.wait(_EVENT_TIMEOUT)
        except Exception as error:
            self.outcome.put((request, error))
            raise
        self.outcome.put((request, bytes(data)))
        return self._response

    def result(self) -> tuple[InstallSnapshotRequest, bytes | Exception]:
        try:
            return self.outcome.get(timeout=_EVENT_TIMEOUT)
        except Empty:
            raise AssertionError(f"the peer's handler did not finish within {_EVENT_TIMEOUT:g} s") from None

    def expect_broken(self, when: str) -> None:
        _, outcome = self.result()
        assert not isinstance(outcome, bytes), (
            f"the handler received {len(outcome)} bytes as a complete snapshot {when}"
        )
        assert isinstance(outcome, TransportError), (
            f"expected read() to raise a TransportError {when}, got {outcome!r}"
        )


class _BackgroundInstall:
    """An ``install_snapshot`` call that runs on a background thread."""

    def __init__(
        self, pair: _Pair, size: int, source: _PatternSource | None = None, timeout: float = 600.0
    ) -> None:
        self.request = _snapshot(pair, size)
        self.canceled = False
        self.source = source or _PatternSource(size)
        pair.sources.append(self.source)
        self._call = _BackgroundCall(
            lambda: pair.a.install_snapshot(
                pair.peer, self.request, cast("BinaryIO", self.source), timeout, lambda: self.canceled
            )
        )

    def result(self) -> InstallSnapshotResponse:
        return self._call.result()

    def expect_error(self, when: str) -> TransportError:
        return _expect_transport_error(self.result, f"install_snapshot {when}")


_ENDLESS = 2**50  # The size in bytes of a snapshot whose transfer never finishes.


def _snapshot(pair: _Pair, size: int) -> InstallSnapshotRequest:
    servers = (Server("a", "1.1.1.1:1"), Server("b", "1.1.1.1:2", Suffrage.NONVOTER))
    return InstallSnapshotRequest(pair.header, 7, 42, 6, Configuration(servers), 17, size)


def _installed(pair: _Pair) -> InstallSnapshotResponse:
    return InstallSnapshotResponse(pair.reply_header, 7, True)


def snapshot_arrives_intact(pair: _Pair) -> None:
    """install_snapshot() delivers every byte in order, for any read size, and returns the handler's response."""
    handler = pair.serve(None)
    for size, max_bytes in ((5 * 1024 * 1024 + 3, 1000), (1_000_000, 10**7), (1, 1), (0, 4096)):
        received = _SnapshotReceiver(handler, _installed(pair), max_bytes)
        sending = _BackgroundInstall(pair, size)
        request, data = received.result()
        expect_intact(request, sending.request, "the request")
        assert isinstance(data, bytes), f"reading a snapshot of {size} bytes failed with {data!r}"
        assert data == _pattern(0, size), (
            f"the snapshot data differs: sent {size} bytes, received {len(data)} bytes"
        )
        expect_intact(sending.result(), _installed(pair), "the response")


def snapshot_preserves_all_fields(pair: _Pair) -> None:
    """The request and the response of install_snapshot() arrive with all their fields intact."""
    handler = pair.serve(None)
    requests = samples(InstallSnapshotRequest, size=100, snapshot_version=1)
    # Version 0 has only the addresses of the voters, as of the snapshot's index.
    voters = Configuration.of_voters({"a:1": "a:1"})
    requests.append(InstallSnapshotRequest(pair.header, 7, 42, 6, voters, 42, 100, 0))
    for request, response in pair.exchanges(requests):
        received = _SnapshotReceiver(handler, response)
        source = cast("BinaryIO", _PatternSource(100))
        actual = pair.a.install_snapshot(pair.peer, request, source, _EVENT_TIMEOUT, lambda: False)
        expect_intact(received.result()[0], request, "the request")
        expect_intact(actual, response, "the response")


def snapshot_error_reaches_sender(pair: _Pair) -> None:
    """A RaftError that receive_snapshot() returns or raises reaches the sender, including its message."""
    handler = pair.serve(None)
    handler.on_snapshot = lambda request, source: RaftError("boom 42")
    for size in (100, _ENDLESS):
        error = _BackgroundInstall(pair, size).expect_error("that was rejected")
        assert "boom 42" in str(error), f"the handler's error message is missing from: {error}"

    def reject(request: InstallSnapshotRequest, source: SnapshotSource) -> InstallSnapshotResponse:
        raise RaftError(f"boom {len(source.read(100))}")

    handler.on_snapshot = reject
    error = _BackgroundInstall(pair, _ENDLESS).expect_error("that was rejected mid-stream")
    assert "boom 100" in str(error), f"the handler's error message is missing from: {error}"


def early_response_stops_snapshot(pair: _Pair) -> None:
    """If the handler responds before reading the last byte, the sender gets the response and stops sending."""
    handler = pair.serve(None)
    response = InstallSnapshotResponse(pair.reply_header, 9, False)
    handler.on_snapshot = lambda request, source: response
    assert _BackgroundInstall(pair, _ENDLESS).result() == response

    def read_some(request: InstallSnapshotRequest, source: SnapshotSource) -> InstallSnapshotResponse:
        source.read(100_000)
        return response

    handler.on_snapshot = read_some
    assert _BackgroundInstall(pair, _ENDLESS).result() == response


def source_failure_aborts_snapshot(pair: _Pair) -> None:
    """If the source raises or ends early, both sides fail and the handler never sees a complete snapshot."""
    handler = pair.serve(None)
    for end_at in (0, 300_000):
        for error in (OSError("disk 42"), None):
            received = _SnapshotReceiver(handler, _installed(pair))
            sending = _BackgroundInstall(pair, 300_001, _PatternSource(300_001, end_at, error))
            failure = sending.expect_error(f"whose source ended with {error!r}")
            if error is not None:
                assert failure.__cause__ is error, f"the source's error is not the __cause__ of {failure!r}"
            if received.started.wait(_SHORT_TIMEOUT):
                received.expect_broken(f"after the source ended with {error!r} at offset {end_at}")


def snapshot_applies_backpressure(pair: _Pair) -> None:
    """The sender does not run far ahead of the peer, and fails after making no progress for its timeout."""
    handler = pair.serve(None)
    received = _SnapshotReceiver(handler, _installed(pair))
    received.may_read.clear()
    started = time.monotonic()
    sending = _BackgroundInstall(pair, _ENDLESS, timeout=_SHORT_TIMEOUT)
    sending.expect_error("to a peer that does not read")
    assert time.monotonic() - started >= _SHORT_TIMEOUT, "install_snapshot failed before its timeout"
    ahead = sending.source.position
    assert ahead <= 64 * 1024 * 1024, f"{ahead} bytes were sent to a peer that does not read"
    received.may_read.set()
    # On a busy machine, the sender may time out before the handler starts.
    if received.started.wait(_SHORT_TIMEOUT):
        received.expect_broken("after the sender timed out")


def snapshot_does_not_block_other_requests(pair: _Pair) -> None:
    """Votes, heartbeats and entries are delivered while a snapshot is being sent."""
    handler = pair.serve(
        lambda request: (
            pair.appended(request) if isinstance(request, AppendEntriesRequest) else pair.granted()
        )
    )
    received = _SnapshotReceiver(handler, _installed(pair))
    received.may_read.clear()
    sending = _BackgroundInstall(pair, _ENDLESS)
    assert received.started.wait(_EVENT_TIMEOUT), "the snapshot never reached the peer's handler"
    for request in (AppendEntriesRequest(pair.header, 7), pair.append(1, _entries(1))):
        response = pair.call(request)
        assert response == pair.appended(request)
    assert pair.vote() == pair.granted()
    sending.canceled = True
    sending.expect_error("that was canceled")
    received.may_read.set()


def snapshot_can_be_canceled(pair: _Pair) -> None:
    """Once is_over() returns True, even a blocked install_snapshot() raises, and the handler's read fails."""
    handler = pair.serve(None)
    for size in (_ENDLESS, 100):  # The sender blocks on flow control, then on the response.
        received = _SnapshotReceiver(handler, _installed(pair), 50)
        received.may_read.clear()
        sending = _BackgroundInstall(pair, size)
        assert received.started.wait(_EVENT_TIMEOUT), "the snapshot never reached the peer's handler"
        sending.canceled = True
        sending.expect_error("that was canceled")
        received.may_read.set()
        if size == _ENDLESS:
            received.expect_broken("after the sender canceled")


def receiver_close_aborts_snapshots(pair: _Pair) -> None:
    """Closing the receiver fails the handler's read, and the sender fails at the latest when its timeout expires.

    A closed transport rejects install_snapshot(), and no threads remain once both transports are closed.
    """
    handler = pair.serve(None)
    received = _SnapshotReceiver(handler, _installed(pair))
    sending = _BackgroundInstall(pair, _ENDLESS, timeout=_PEER_CLOSE_TIMEOUT)
    assert received.started.wait(_EVENT_TIMEOUT), "the snapshot never reached the peer's handler"
    _call_with_timeout(pair.b.close)
    sending.expect_error("to a peer that closed")
    received.expect_broken("after close()")
    _call_with_timeout(pair.a.close)
    _BackgroundInstall(pair, 100).expect_error("after close()")
    _eventually(
        lambda: not pair.threads_left(), f"threads still running after close(): {pair.threads_left()}"
    )


def sender_close_aborts_snapshots(pair: _Pair) -> None:
    """Closing the sender makes install_snapshot() raise immediately, and the handler's read fails."""
    handler = pair.serve(None)
    received = _SnapshotReceiver(handler, _installed(pair))
    sending = _BackgroundInstall(pair, _ENDLESS)
    assert received.started.wait(_EVENT_TIMEOUT), "the snapshot never reached the peer's handler"
    _call_with_timeout(pair.a.close)
    sending.expect_error("when its transport closed")
    received.expect_broken("after the sender closed")


SNAPSHOT_CONTRACTS: tuple[Callable[[_Pair], None], ...] = (
    snapshot_arrives_intact,
    snapshot_preserves_all_fields,
    snapshot_error_reaches_sender,
    early_response_stops_snapshot,
    source_failure_aborts_snapshot,
    snapshot_applies_backpressure,
    snapshot_does_not_block_other_requests,
    snapshot_can_be_canceled,
    receiver_close_aborts_snapshots,
    sender_close_aborts_snapshots,
)
"""Contracts that apply only to transports that override ``install_snapshot``."""


def peer_close_fails_calls(pair: _Pair) -> None:
    """A call whose peer closes without a response raises TransportError, at the latest when its timeout expires."""
    handler = pair.serve(None)
    call = _BackgroundCall(lambda: pair.vote(_PEER_CLOSE_TIMEOUT))
    handler.next("the request")
    _call_with_timeout(pair.b.close)
    _expect_transport_error(call.result, "a call whose peer closed")


def peer_close_fails_pipelines(pair: _Pair) -> None:
    """A pipeline whose peer has closed either stays silent, or calls on_error once and then rejects send()."""
    handler = pair.serve(pair.appended)
    stream = _RecordedPipeline(pair)
    stream.send(pair.append(1))
    assert isinstance(stream.next("the response"), AppendEntriesResponse)
    handler.next("the request")
    _call_with_timeout(pair.b.close)
    # Some transports detect the failure of an idle pipeline only on the next send.
    with suppress(TransportError):
        stream.send(pair.append(2))
    try:
        event = stream.events.get(timeout=_PEER_CLOSE_TIMEOUT)
    except Empty:  # The leader replaces a silent pipeline after its own timeout.
        _call_with_timeout(stream.pipeline.close)
        return
    assert isinstance(event, RaftError), f"on_reply({event}) was called for a request to a closed peer"
    stream.expect_nothing("after on_error")
    _expect_transport_error(lambda: stream.send(pair.append(3)), "send() on a broken pipeline")


def closed_pipeline_rejects_sends(pair: _Pair) -> None:
    """AppendPipeline.close() is idempotent and makes send() raise TransportError. A new pipeline still works."""
    pair.serve(pair.appended)
    stream = _RecordedPipeline(pair)
    stream.send(pair.append(1))
    stream.next("the response")
    _call_with_timeout(stream.pipeline.close)
    _call_with_timeout(stream.pipeline.close)
    _expect_transport_error(lambda: stream.send(pair.append(2)), "send() on a closed pipeline")
    new_stream = _RecordedPipeline(pair)
    new_stream.send(pair.append(3))
    response = new_stream.next("the response on a new pipeline")
    assert response == pair.appended(pair.append(3)), f"unexpected response on a new pipeline: {response}"


def close_fails_pending_calls(pair: _Pair) -> None:
    """close() immediately fails calls in flight with TransportError, without waiting for their timeouts."""
    handler = pair.serve(None)
    waiting = [_BackgroundCall(lambda: pair.a.call(pair.peer, pair.vote_request(), 600.0)) for _ in range(3)]
    for _ in waiting:
        handler.next("the request")
    _call_with_timeout(pair.a.close)
    for call in waiting:
        _expect_transport_error(call.result, "a call in flight when its transport closed")


def close_fails_pipelines(pair: _Pair) -> None:
    """close() fails the pipelines that the transport has opened."""
    handler = pair.serve(None)
    stream = _RecordedPipeline(pair)
    stream.send(pair.append(1))
    handler.next("the request")
    _call_with_timeout(pair.a.close)
    stream.expect_error("when its own transport closed")
    _expect_transport_error(lambda: stream.send(pair.append(2)), "send() after its transport was closed")


def closed_transport_rejects_calls(pair: _Pair) -> None:
    """close() is idempotent and may precede serve(). Afterward, call() and pipeline() raise TransportError."""
    for _ in range(2):
        _call_with_timeout(pair.a.close)
    _expect_transport_error(lambda: pair.vote(1.0), "call() after close()")
    _expect_transport_error(
        lambda: pair.a.pipeline(pair.peer, lambda reply: None, lambda error: None), "pipeline() after close()"
    )


def forgotten_peer_can_be_called_again(pair: _Pair) -> None:
    """forget() releases the resources for a peer and accepts unknown peers. A later call reconnects."""
    pair.serve(lambda request: pair.granted())
    _call_with_timeout(lambda: pair.a.forget(pair.peer))
    assert pair.vote() == pair.granted()
    _call_with_timeout(lambda: pair.a.forget(pair.peer))
    _call_with_timeout(lambda: pair.a.forget(Server("c", "127.0.0.1:1")))
    assert pair.vote() == pair.granted()


def close_stops_all_threads(pair: _Pair) -> None:
    """close() stops every thread that the transport started, even with calls and pipelines in flight."""
    handler = pair.serve(lambda request: pair.granted() if isinstance(request, RequestVoteRequest) else None)
    pair.vote()
    streams = [_RecordedPipeline(pair) for _ in range(2)]
    for stream in streams:
        stream.send(pair.append(1, _entries(1)))
    caller = _BackgroundCall(lambda: pair.a.call(pair.peer, pair.append(1, _entries(1)), _EVENT_TIMEOUT))
    handler.next("a request")
    _call_with_timeout(pair.a.close)
    _call_with_timeout(pair.b.close)
    with suppress(Exception):
        caller.result()

    _eventually(
        lambda: not pair.threads_left(), f"threads still running after close(): {pair.threads_left()}"
    )
