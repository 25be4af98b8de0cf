"""The client side of the gRPC transport: connections to a peer, pipelines and snapshot uploads."""

from __future__ import annotations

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
from ..tls import Tls
from .codec import (
    HEARTBEATS,
    INSTALL_SNAPSHOT,
    PIPELINE,
    Method,
    decode_install_snapshot_response,
    encode_snapshot_chunk,
)

_PING = "/grpc.health.v1.Health/Check"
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


class _Channel:
    """A channel with a cache of its RPC stubs, which cost more to create than to call."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self._calls: dict[str, Any] = {}

    def unary(self, path: str) -> Any:
        call = self._calls.get(path)
        if call is None:
            call = self._calls[path] = self.channel.unary_unary(path)
        return call


class PeerChannels:
    """The control connection (votes and heartbeats) and bulk connection (entries and snapshots) to one
    address.

    Attributes:
        timeouts: The number of consecutive RPCs that timed out.
        silent_since: The time of the first of those timeouts.
    """

    def __init__(self, address: str, new_channel: Callable[[str], grpc.Channel]) -> None:
        self.address = address
        self.used_at = 0.0
        self.timeouts = 0
        self.silent_since = 0.0
        self.streams: set[GrpcPipeline | GrpcUpload] = set()
        self._new_channel = new_channel
        self._control = _Channel(new_channel(address))
        self._bulk = _Channel(new_channel(address))
        # Keep a reference: gRPC cancels an RPC whose future is garbage collected.
        self._ping_future: Any = None
        self.tls: Tls | None = None  # The settings that the channels were created with.
        self._previous_channels: list[grpc.Channel] = []
        self._apart: list[grpc.Channel] = []

    @property
    def is_in_use(self) -> bool:
        return bool(self.streams)

    @property
    def is_uploading(self) -> bool:
        """Whether a snapshot upload is in flight."""
        return any(isinstance(stream, GrpcUpload) for stream in list(self.streams))

    def unary(self, method: Method, bulk: bool) -> Any:
        return (self._bulk if bulk else self._control).unary(method.path)

    def unary_apart(self, method: Method) -> Any:
        """Like ``unary``, but on a new connection, which replaces that of the previous call."""
        channel = self._new_channel(self.address)
        old, self._apart = self._apart, [channel]
        for previous in old:
            previous.close()
        return channel.unary_unary(method.path)

    def renew(self) -> None:
        """Open new channels with the current certificates. RPCs in flight continue on the previous channels."""
        old, self._previous_channels = self._previous_channels, [self._control.channel, self._bulk.channel]
        self._control, self._bulk = (_Channel(self._new_channel(self.address)) for _ in range(2))
        for channel in old:
            channel.close()

    def renew_control(self) -> None:
        """Replace the control connection, failing the RPCs that are in flight on it."""
        old, self._control = self._control, _Channel(self._new_channel(self.address))
        old.channel.close()

    def renew_bulk(self) -> None:
        """Send later entries on a new connection. RPCs in flight continue until it is replaced in turn."""
        old, self._previous_channels = self._previous_channels, [self._bulk.channel]
        self._bulk = _Channel(self._new_channel(self.address))
        for channel in old:
            channel.close()

    def stream(self, method: Method, requests: Iterator[bytes], on_received: Callable[[bytes], Any]) -> Any:
        channel = (self._control if method is HEARTBEATS else self._bulk).channel
        call: Any = channel.stream_stream(method.path, response_deserializer=on_received)
        return call(requests)

    def upload(self, messages: Iterator[bytes]) -> Any:
        call: Any = self._bulk.channel.stream_unary(f"/{PIPELINE.service}/{INSTALL_SNAPSHOT}")
        return call.future(messages, metadata=(ACCEPTS_EARLY_RESPONSE,))

    def ping(self) -> None:
        """Send an RPC on the bulk connection to force a TCP acknowledgment. The response is ignored.

        A dead connection is never detected while no data is in flight on it.
        """
        call: Any = self._bulk.unary(_PING)
        with suppress(ValueError):  # The channel is closed.
            self._ping_future = call.future(b"", timeout=DEAD_SECONDS)

    def close(self) -> None:
        """Close all channels, failing the RPCs and streams in flight."""
        for stream in list(self.streams):
            stream._stop_sending()
        for channel in (self._control.channel, self._bulk.channel, *self._previous_channels, *self._apart):
            channel.close()

    def join(self, timeout: float) -> None:
        for stream in list(self.streams):
            if stream.task is not None:
                stream.task.join(timeout)


class GrpcPipeline(AppendPipeline):
    def __init__(
        self,
        transport: _GrpcClientOwner,
        connections: PeerChannels,
        method: Method,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._method = method
        self._label = f"pipeline to {peer.id} at {peer.address}"
        self._on_reply = on_reply
        self._on_error = on_error
        self._ended = False
        self._closed = False
        self._sent = self._answered = 0
        self._failure: TransportError | None = None
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        # The None sentinel ends the iterator. Without it, gRPC's sender thread would block forever.
        requests: Iterator[bytes] = iter(self._outbox.get, None)
        if method is HEARTBEATS:
            requests = self._one_at_a_time(requests)
        self._call = connections.stream(method, requests, self._received)
        self.task: Task | None = None
        connections.streams.add(self)
        self.task = transport._runtime.spawn(
            f"pyraft-grpc-{transport.local_address}-stream-{peer.id}", self._read
        )

    def send(self, request: AppendEntriesRequest) -> None:
        if self._ended or self._closed:
            raise TransportError(f"{self._label}: the pipeline is {'closed' if self._closed else 'broken'}")
        self._sent += 1
        self._outbox.put(self._transport.encode_cached(request, self._method.encode_request))

    def close(self) -> None:
        self._closed = True
        if self._method is PIPELINE and self._answered < self._sent and not self._ended:
            self._connections.renew_bulk()  # It may be dead, whether or not heartbeats pass on the other one.
        self._stop_sending()
        self._call.cancel()

    def _stop_sending(self) -> None:
        self._ended = True
        self._outbox.put(None)

    def _one_at_a_time(self, requests: Iterator[bytes]) -> Iterator[bytes]:
        """Make gRPC's sender thread wait for each response itself, which saves waking the reader twice."""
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
            self._failure = error
            self._call.cancel()  # Returning None would fail the RPC without running its callbacks.
            return data
        self._connections.timeouts = 0
        self._answered += 1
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
            if self._failure is not None:
                error = TransportError(f"{self._label}: invalid response: {self._failure}")
            else:
                error = self._transport._convert_error(self._label, cause)
            error.__cause__ = cause
        finally:
            self._stop_sending()
            self._call.cancel()
            self._connections.streams.discard(self)
        if not self._closed:
            self._on_error(error)


class GrpcUpload:
    """A snapshot upload to a peer."""

    task: Task | None = None  # An upload uses only gRPC's threads.

    def __init__(
        self, transport: _GrpcClientOwner, connections: PeerChannels, first: bytes, sender: SnapshotSender
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._sender = sender
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._call = connections.upload(self._messages(first))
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
            self._connections.streams.discard(self)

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
            error = self._transport._convert_error(label, cause)
            error.__cause__ = cause
            self._sender.finish(error)
        except TransportError as error:
            self._sender.fail(f"invalid response: {error}")
        else:
            self._connections.timeouts = 0
            self._sender.finish(response)
