"""The receiving side of a ``BytesTransport``, which runs on the application's threads.

The application passes each incoming frame (``frames.py``) to ``Responder.handle``, which blocks until the Raft server
has responded. A snapshot arrives as one frame per chunk, while a separate thread runs the handler that reads it.
"""

from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any

from ...errors import TransportError
from ...messages import InstallSnapshotRequest, Request
from .._snapshot_stream import RECEIVE_TIMEOUT_SECONDS, SnapshotReceiver
from .._tcp.values import Fields, get_bool, get_bytes, get_uint
from ..base import IncomingRpc, RpcHandler
from ..codec import decode_message, encode_message
from ..network import to_raft_error
from .endpoint import Endpoint, resolve
from .frames import decode_frame, encode_frame

_MAX_TRANSFERS = 4
"""The number of snapshot transfers to remember. A finished one is kept, because its response may be lost."""


class _Transfer:
    """An inbound snapshot."""

    def __init__(self, endpoint: Endpoint, size: int, timeout: float) -> None:
        self.source = SnapshotReceiver(endpoint.runtime, size, self._on_consumed, timeout)
        self.chunks = 0  # The number of chunks received, and so the number of the next one.
        self.consumed: Future[None] = Future()  # Resolved when the handler starts to read the latest chunk.
        self.response: Future[Any] = Future()

    def put(self, number: int, data: bytes) -> None:
        """Queue a chunk, unless it is a repetition."""
        if number < self.chunks:
            return
        if number > self.chunks or (number and not self.consumed.done()):
            raise TransportError(f"snapshot chunk {number} arrived out of order")
        self.chunks += 1
        self.consumed = Future()
        if data:
            self.source.put(data)
        else:
            self.source.close()

    def _on_consumed(self) -> None:
        resolve(self.consumed)


class Responder:
    def __init__(self, endpoint: Endpoint, handler: RpcHandler) -> None:
        self._endpoint = endpoint
        self._handler = handler
        self._lock = endpoint.runtime.lock()
        self._transfers: dict[bytes, _Transfer] = {}
        endpoint.closed.add_done_callback(self._on_closed)

    def handle(self, data: bytes) -> bytes:
        """Return the response to a frame or a part, raising ``TransportError`` if ``data`` is neither."""
        messages, fields = decode_frame(data)
        self._endpoint.parts.expire()
        if b"Offset" in fields:  # A part of a frame that was too large to send whole.
            return self._endpoint.parts.receive(fields, lambda frame: self._respond(*decode_frame(frame)))
        return self._respond(messages, fields)

    def _respond(self, messages: list[bytes], fields: Fields) -> bytes:
        id_, timeout = get_bytes(fields, b"ID"), get_uint(fields, b"TimeoutMs") / 1000
        peer_limit = get_uint(fields, b"MaxBytes")  # Only a peer that sends this can fetch parts.
        if self._endpoint.closed.done():
            return encode_frame([], ReplyTo=id_, Closed=True)
        responses = []
        try:
            for response in self._deliver(messages, fields, timeout):
                responses.append(encode_message(response))
        except Exception as error:
            responses.append(encode_message(to_raft_error(error, "a request")))
        frame = encode_frame(responses, ReplyTo=id_)
        if not peer_limit:
            return frame
        return self._endpoint.parts.fit(frame, id_, min(peer_limit, self._endpoint.limit()))

    def _deliver(self, messages: list[bytes], fields: Fields, timeout: float) -> Iterator[Any]:
        """Deliver all requests before waiting for any response, so that they can share a disk write."""
        now = self._endpoint.runtime.now
        deadline = now() + timeout
        pending: list[Future[Any]] = []
        for data in messages:
            request = decode_message(data)
            if isinstance(request, InstallSnapshotRequest):
                yield from self._deliver_chunk(request, fields, timeout)
            elif isinstance(request, Request):
                pending.append(Future())
                respond: Any = partial(resolve, pending[-1])
                self._handler.receive(IncomingRpc(request, respond, len(data), lambda: now() > deadline))
            else:
                raise TransportError(f"expected a request, got {type(request).__name__}")
        for response in pending:
            self._endpoint.wait(timeout, response)
            yield response.result()

    def _deliver_chunk(self, request: InstallSnapshotRequest, fields: Fields, timeout: float) -> list[Any]:
        """Wait until the handler takes the chunk or responds, and return its response, if any."""
        endpoint, id_, number = self._endpoint, get_bytes(fields, b"Transfer"), get_uint(fields, b"Chunk")
        with self._lock:
            transfer = self._transfers.get(id_)
            if transfer is None:
                if number:
                    raise TransportError("unknown snapshot transfer: the receiver may have restarted")
                # Outlast the sender, which repeats a lost chunk for up to two timeouts.
                transfer = _Transfer(endpoint, request.size, max(3 * timeout, RECEIVE_TIMEOUT_SECONDS))
                self._transfers[id_] = transfer
                if len(self._transfers) > _MAX_TRANSFERS:
                    self._transfers.pop(next(iter(self._transfers))).source.fail("replaced by a newer one")
            if get_bool(fields, b"Abort"):  # An abort may arrive before the first chunk.
                transfer.source.fail("the sender canceled the transfer")
                return []
            if number == transfer.chunks == 0:
                receive = self._handler.receive_snapshot
                transfer.response = endpoint.start(endpoint.streams, receive, request, transfer.source)
            transfer.put(number, get_bytes(fields, b"Data"))
        endpoint.wait(timeout, transfer.consumed, transfer.response)
        return [transfer.response.result()] if transfer.response.done() else []

    def _on_closed(self, _: object) -> None:
        with self._lock:
            for transfer in self._transfers.values():
                transfer.source.fail("the transport was closed")
