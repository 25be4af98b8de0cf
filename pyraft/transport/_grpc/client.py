"""Raft over gRPC, the side that calls: the connections to one peer, pipelines, and snapshots on their way out."""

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
from .codec import INSTALL_SNAPSHOT, PIPELINE, Method, decode_install_snapshot_response, encode_snapshot_chunk

_PING = "/grpc.health.v1.Health/Check"
TAKES_EARLY_ANSWER = ("pyraft-takes-early-answer", "1")
"""Metadata of a sender that hears an answer before its last byte.  Go's does not, until it has sent all."""


class _Owner(Protocol):
    """The part of ``GrpcTransport`` that outbound streams use."""

    _runtime: Runtime

    @property
    def local_address(self) -> str: ...
    def bytes_of(
        self, request: AppendEntriesRequest, encode: Callable[[AppendEntriesRequest], bytes]
    ) -> bytes: ...
    def _explain(self, what: str, error: grpc.RpcError) -> RaftError: ...


class _Connection:
    """A channel, and its calls by path: to make one costs more than to use it."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel = channel
        self._calls: dict[str, Any] = {}

    def unary(self, path: str) -> Any:
        call = self._calls.get(path)
        if call is None:
            call = self._calls[path] = self.channel.unary_unary(path)
        return call


class Peer:
    """The connections to one address."""

    def __init__(self, address: str, new_channel: Callable[[str], grpc.Channel]) -> None:
        self.address = address
        self.used_at = 0.0
        self.misses = 0
        self.silent_since = 0.0
        self.streams: set[GrpcPipeline | Upload] = set()
        self._new_channel = new_channel
        self._control = _Connection(new_channel(address))
        self._bulk = _Connection(new_channel(address))
        self._pinged: Any = None  # kept: who forgets a call cancels it
        self.tls: Tls | None = None  # with which they were made
        self._old: list[grpc.Channel] = []

    @property
    def is_in_use(self) -> bool:
        return bool(self.streams)

    @property
    def is_uploading(self) -> bool:
        """Whether a snapshot is on its way."""
        return any(isinstance(stream, Upload) for stream in list(self.streams))

    def unary(self, method: Method, bulk: bool) -> Any:
        return (self._bulk if bulk else self._control).unary(method.path)

    def renew(self) -> None:
        """Make new connections for what comes, with new certificates; what is under way goes on where it is."""
        old, self._old = self._old, [self._control.channel, self._bulk.channel]
        self._control, self._bulk = (_Connection(self._new_channel(self.address)) for _ in range(2))
        for channel in old:
            channel.close()

    def renew_control(self) -> None:
        """Fail the small calls that are open, and make the next ones through another connection."""
        old, self._control = self._control, _Connection(self._new_channel(self.address))
        old.channel.close()

    def stream(self, requests: Iterator[bytes], on_received: Callable[[bytes], Any]) -> Any:
        call: Any = self._bulk.channel.stream_stream(PIPELINE.path, response_deserializer=on_received)
        return call(requests)

    def upload(self, messages: Iterator[bytes]) -> Any:
        call: Any = self._bulk.channel.stream_unary(f"/{PIPELINE.service}/{INSTALL_SNAPSHOT}")
        return call.future(messages, metadata=(TAKES_EARLY_ANSWER,))

    def ping(self) -> None:
        """Send something for which the other machine owes an acknowledgement; whatever it answers will do.

        A connection on which nothing is on its way looks well for ever.
        """
        call: Any = self._bulk.unary(_PING)
        with suppress(ValueError):  # the channel has been closed
            self._pinged = call.future(b"", timeout=DEAD_SECONDS)

    def close(self) -> None:
        """Fail the calls and streams that are open."""
        for stream in list(self.streams):
            stream._stop_sending()
        for channel in (self._control.channel, self._bulk.channel, *self._old):
            channel.close()

    def join(self, timeout: float) -> None:
        for stream in list(self.streams):
            if stream.task is not None:
                stream.task.join(timeout)


class GrpcPipeline(AppendPipeline):
    def __init__(
        self,
        transport: _Owner,
        connections: Peer,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._transport = transport
        self._connections = connections
        self._what = f"pipeline to {peer.id} at {peer.address}"
        self._on_reply = on_reply
        self._on_error = on_error
        self._ended = False
        self._closed = False
        self._failure: TransportError | None = None
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        # None ends the iterator and with it grpc's thread, which would wait for ever otherwise.
        self._call = connections.stream(iter(self._outbox.get, None), self._received)
        self.task: Task | None = None
        connections.streams.add(self)
        self.task = transport._runtime.spawn(
            f"pyraft-grpc-{transport.local_address}-stream-{peer.id}", self._read
        )

    def send(self, request: AppendEntriesRequest) -> None:
        if self._ended or self._closed:
            raise TransportError(f"{self._what}: it is {'closed' if self._closed else 'broken'}")
        self._outbox.put(self._transport.bytes_of(request, PIPELINE.encode_request))

    def close(self) -> None:
        self._closed = True
        self._stop_sending()
        self._call.cancel()

    def _stop_sending(self) -> None:
        self._ended = True
        self._outbox.put(None)

    def _received(self, data: bytes) -> bytes | None:
        """A reply has arrived; on grpc's polling thread, in order."""
        if self._closed:
            return data
        try:
            response = PIPELINE.decode_response(data)
            assert isinstance(response, AppendEntriesResponse)
        except TransportError as error:
            self._failure = error
            return None  # ends the call
        self._connections.misses = 0
        self._on_reply(response)
        return data

    def _read(self) -> None:
        """Begin one read after the other; they end in _received()."""
        try:
            for _ in self._call:
                pass
            error: RaftError = TransportError(f"{self._what}: the other side ended it")
        except grpc.RpcError as cause:
            if self._failure is not None:
                error = TransportError(f"{self._what}: the answer is {self._failure}")
            else:
                error = self._transport._explain(self._what, cause)
            error.__cause__ = cause
        finally:
            self._stop_sending()
            self._call.cancel()
            self._connections.streams.discard(self)
        if not self._closed:
            self._on_error(error)


class Upload:
    """A snapshot on its way to a peer."""

    task: Task | None = None  # grpc's threads only

    def __init__(self, transport: _Owner, connections: Peer, first: bytes, sender: SnapshotSender) -> None:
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
            self._call.cancel()  # first, so that what ends too early does not look as if it were all
            self._stop_sending()
            self._connections.streams.discard(self)

    def _stop_sending(self) -> None:
        self._outbox.put(None)

    def _messages(self, first: bytes) -> Iterator[bytes]:
        """What grpc's sending thread asks for, once the connection has taken the one before."""
        message: bytes | None = first
        while message is not None:
            yield message
            self._sender.make_room()
            message = self._outbox.get()

    def _done(self, call: Any) -> None:
        """It has ended; on grpc's polling thread."""
        what = self._sender.what
        try:
            response = decode_install_snapshot_response(call.result())
        except grpc.FutureCancelledError:
            return  # by run(), which knows why
        except grpc.RpcError as cause:
            error = self._transport._explain(what, cause)
            error.__cause__ = cause
            self._sender.finish(error)
        except TransportError as error:
            self._sender.fail(f"the answer is {error}")
        else:
            self._connections.misses = 0
            self._sender.finish(response)
