"""The client side of the gRPC transport: pipelines and snapshot uploads.

gRPC's *sender thread* takes a stream's requests from an iterator, and its *polling thread* receives the responses. A
pipeline carries entries, or with the method ``HEARTBEATS`` the heartbeats that confirm reads. If its connection has not
responded recently (``is_proven``), a harmless *probe* checks whether the connection is dead (``_health.py``).
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Protocol

import grpc

from ...configuration import Server
from ...errors import RaftError, TransportError
from ...messages import AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotResponse
from ...runtime.threads import Runtime, Task
from .._snapshot_stream import DEAD_SECONDS, SnapshotSender
from ..base import AppendPipeline
from .channels import PROBE, Channel, PeerChannels
from .codec import (
    HEARTBEATS,
    INSTALL_SNAPSHOT,
    PIPELINE,
    Method,
    decode_install_snapshot_response,
    encode_snapshot_chunk,
)

_PING_SECONDS = 10.0
ACCEPTS_EARLY_RESPONSE = ("pyraft-takes-early-answer", "1")
"""The gRPC metadata with which a snapshot sender announces that it can read an early response.

An early response arrives before the sender has sent the last byte. Go senders cannot read one.
"""


class _GrpcClientOwner(Protocol):
    """The part of ``GrpcTransport`` that outbound streams use."""

    _runtime: Runtime

    @property
    def local_address(self) -> str: ...
    def encode_cached(
        self, request: AppendEntriesRequest, encode: Callable[[AppendEntriesRequest], bytes]
    ) -> bytes: ...
    def _convert_error(self, label: str, error: grpc.RpcError) -> RaftError: ...


class GrpcPipeline(AppendPipeline):
    def __init__(
        self,
        transport: _GrpcClientOwner,
        connections: PeerChannels,
        channel: Channel,
        method: Method,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._channel = channel
        self._method = method
        self._label = f"pipeline to {peer.id} at {peer.address}"
        self._on_reply = on_reply
        self._on_error = on_error
        self._ended = False
        self._closed = False
        self._in_flight: deque[None] = deque()  # One item per unanswered request; needs no lock.
        self._probe: Any = None
        self._failure = ""
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        requests = self._requests()
        if method is HEARTBEATS:
            requests = self._one_at_a_time(requests)
        call: Any = channel.channel.stream_stream(method.path, response_deserializer=self._received)
        self._call = call(requests)
        self.task: Task | None = None
        connections.streams.add(self)
        self.task = transport._runtime.spawn(
            f"pyraft-grpc-{transport.local_address}-stream-{peer.id}", self._read
        )

    def send(self, request: AppendEntriesRequest) -> None:
        if self._ended or self._closed:
            raise TransportError(f"{self._label}: the pipeline is {'closed' if self._closed else 'broken'}")
        self._outbox.put(self._transport.encode_cached(request, self._method.encode_request))

    def close(self) -> None:
        self._closed = True
        if self._in_flight:
            self._channel.health.doubt()
        self._stop_sending()
        self._call.cancel()

    def _stop_sending(self) -> None:
        self._ended = True
        self._outbox.put(None)

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._call.cancel()

    def _requests(self) -> Iterator[bytes]:
        """Yield the requests to gRPC's sender thread, until ``_stop_sending`` queues None to release that thread."""
        for data in iter(self._outbox.get, None):
            if not self._in_flight and not self._channel.health.is_proven:
                self._probe = self._connections.start_check(
                    self._channel, lambda: self._fail("no response to a probe of the idle connection")
                )
            self._in_flight.append(None)
            yield data

    def _one_at_a_time(self, requests: Iterator[bytes]) -> Iterator[bytes]:
        """Make gRPC's sender thread wait for each response itself, which saves waking the ``_read`` thread twice."""
        for data in requests:
            yield data
            with suppress(grpc.RpcError):  # _read() reports it.
                next(self._call, None)

    def _received(self, data: bytes) -> bytes:
        """Decode a response and pass it to ``on_reply``. Called in order on gRPC's polling thread."""
        if self._closed:
            return data
        try:
            response = self._method.decode_response(data)
            assert isinstance(response, AppendEntriesResponse)
        except TransportError as error:
            self._fail(f"invalid response: {error}")
            return data  # Returning None would fail the RPC without running its callbacks.
        self._channel.health.record_response()
        if self._in_flight:
            self._in_flight.pop()
        self._on_reply(response)
        return data

    def _read(self) -> None:
        """Keep requesting responses until the stream ends. ``_received`` handles each of them."""
        try:
            if self._method is HEARTBEATS:  # The sender thread reads, and gRPC allows only one reader.
                done = self._transport._runtime.signal()
                self._call.add_done_callback(lambda _: done.set())
                done.wait()
            for _ in self._call:
                pass
            error: RaftError = TransportError(f"{self._label}: the peer closed the stream")
        except grpc.RpcError as cause:
            self._channel.record(cause.code())
            if self._failure:
                error = TransportError(f"{self._label}: {self._failure}")
            else:
                error = self._transport._convert_error(self._label, cause)
            error.__cause__ = cause
        finally:
            self._stop_sending()
            self._call.cancel()
            self._connections.release(self._channel)
            self._connections.streams.discard(self)
        if not self._closed:
            self._on_error(error)


class GrpcUpload:
    task: Task | None = None  # An upload uses only gRPC's threads.

    def __init__(
        self,
        transport: _GrpcClientOwner,
        connections: PeerChannels,
        channel: Channel,
        first: bytes,
        sender: SnapshotSender,
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._channel = channel
        self._sender = sender
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._ping_due = transport._runtime.now() + _PING_SECONDS
        self._ping: Any = None  # gRPC cancels an RPC whose future is garbage collected.
        call: Any = channel.channel.stream_unary(f"/{PIPELINE.service}/{INSTALL_SNAPSHOT}")
        self._call = call.future(self._messages(first), metadata=(ACCEPTS_EARLY_RESPONSE,))
        connections.streams.add(self)
        self._call.add_done_callback(self._done)

    def run(self) -> InstallSnapshotResponse:
        try:
            return self._sender.run(
                lambda data: self._outbox.put(encode_snapshot_chunk(data)), self._stop_sending
            )
        finally:
            # Cancel before ending the request iterator, so that a truncated stream does not look complete.
            self._call.cancel()
            self._stop_sending()
            self._connections.release(self._channel)
            self._connections.streams.discard(self)

    def check_connection(self) -> None:
        """Send a probe now and then, because the kernel detects a dead connection only while data is in flight."""
        now = self._transport._runtime.now()
        if now >= self._ping_due:
            self._ping_due = now + _PING_SECONDS
            with suppress(ValueError):  # The channel is closed.
                self._ping = self._channel.unary(PROBE).future(b"", timeout=DEAD_SECONDS)

    def _stop_sending(self) -> None:
        self._outbox.put(None)

    def _messages(self, first: bytes) -> Iterator[bytes]:
        """Yield the messages to gRPC's sender thread.

        That thread requests a message only after it has written the previous one, which provides flow
        control.
        """
        message: bytes | None = first
        while message is not None:
            yield message
            self._sender.grant_credit()
            message = self._outbox.get()

    def _done(self, call: Any) -> None:
        """Pass the outcome of the RPC to the sender. Called on gRPC's polling thread."""
        label = self._sender.what
        try:
            response = decode_install_snapshot_response(call.result())
        except grpc.FutureCancelledError:
            return  # Canceled by run(), which reports the reason.
        except grpc.RpcError as cause:
            self._channel.record(cause.code())
            error = self._transport._convert_error(label, cause)
            error.__cause__ = cause
            self._sender.finish(error)
        except TransportError as error:
            self._sender.fail(f"invalid response: {error}")
        else:
            self._channel.health.record_response()
            self._sender.finish(response)
