"""The sending side of a ``BytesTransport``: single RPCs, pipelines and snapshots.

``exchange`` sends one *frame* (``frames.py``) through the application's ``request`` method, and returns the response.
Concurrent requests may overtake each other, so a pipeline or a snapshot has one frame in flight at a time.
"""

import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from ...configuration import Server
from ...errors import NotDeliveredError, RaftError, TransportError
from ...messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
)
from ...runtime.threads import checked_timeout
from .._snapshot_stream import CHUNK_BYTES, DEAD_SECONDS, RESPONSE_TIMEOUT_FACTOR, SnapshotSender
from .._tcp.values import get_bool
from ..base import AppendPipeline
from ..codec import decode_message, encode_message
from .endpoint import Endpoint, resolve
from .frames import MAX_FRAME_BYTES, decode_frame, encode_frame

_BATCH_BYTES = 1024 * 1024
_BATCH_MESSAGES = 64  # The longest list that MessageReader accepts.
_MIN_BYTES_PER_SECOND = 10_000  # The slowest link that a pipeline's timeout allows for.
_CHUNK_RETRIES = 4
_ABORT_SECONDS = 1.0


def exchange(
    endpoint: Endpoint, peer: Server, messages: list[bytes], timeout: float, *stop: Future[None], **more: Any
) -> list[bytes]:
    """Send ``messages`` in a frame with the fields ``more``, and return the messages of the response.

    Raises:
        TransportError: The request failed or timed out, or ``stop`` was resolved.
    """
    id_, timeout = os.urandom(8), max(checked_timeout(timeout) or 0.0, 0.001)
    if (limit := endpoint.limit()) < MAX_FRAME_BYTES:
        more["MaxBytes"] = limit
    data = encode_frame(messages, ID=id_, TimeoutMs=round(timeout * 1000), **more)
    sent = endpoint.start(endpoint.requests, endpoint.request, peer.address, data, timeout, *stop)
    endpoint.wait(timeout, sent, *stop)
    if not sent.done():
        raise TransportError("the request was canceled")
    if (error := sent.exception()) is not None:
        if isinstance(error, NotDeliveredError | ConnectionRefusedError):
            raise NotDeliveredError(repr(error)) from error
        raise TransportError(f"no response: {error!r}") from error
    responses, fields = decode_frame(sent.result())
    # A connection that is reused after a timeout yields the response to the earlier request. The leader
    # would take it as the acknowledgment of entries that the peer may not have.
    if fields.get(b"ReplyTo") != id_:
        raise TransportError("request() returned data that is not the response to this request")
    if get_bool(fields, b"Closed"):
        raise NotDeliveredError("the peer is shutting down")
    return responses


def decode_response(responses: list[bytes], position: int, request_type: type) -> Any:
    """Return the response at ``position``. Raise a ``RaftError`` if it is an error, missing or of another RPC."""
    response = decode_message(responses[position]) if position < len(responses) else None
    if type(response).__name__ != request_type.__name__.removesuffix("Request") + "Response":
        raise TransportError(f"unexpected response: {response!r:.60}")
    return response


class Pipeline(AppendPipeline):
    """A pipeline that sends, in one frame, the requests that were queued during the previous round trip."""

    def __init__(
        self,
        endpoint: Endpoint,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._endpoint = endpoint
        self._peer = peer
        self._on_reply = on_reply
        self._on_error = on_error
        self._what = f"pipeline to {peer.id} at {peer.address}"
        self._queue: deque[AppendEntriesRequest] = deque()
        self._ended: Future[None] = Future()
        self._wakeup: Future[None] = Future()
        endpoint.start(endpoint.streams, self._run)

    def send(self, request: AppendEntriesRequest) -> None:
        if self._ended.done():
            raise TransportError(f"{self._what}: the pipeline is closed")
        self._queue.append(request)
        resolve(self._wakeup)

    def close(self) -> None:
        resolve(self._ended)

    def _run(self) -> None:
        try:
            while not self._ended.done():
                self._wakeup = Future()  # Before checking the queue, so that no send is missed.
                if self._queue:
                    self._send_batch()
                else:
                    self._endpoint.wait(float("inf"), self._wakeup, self._ended)
        except Exception as error:
            if resolve(self._ended):
                self._on_error(TransportError(f"{self._what}: {error}"))

    def _send_batch(self) -> None:
        batch: list[bytes] = []
        size = 0
        while self._queue and size < _BATCH_BYTES and len(batch) < _BATCH_MESSAGES:
            batch.append(encode_message(self._queue.popleft()))
            size += len(batch[-1])
        # The leader closes a silent pipeline after a timeout of its own. This long timeout only frees the threads.
        timeout = DEAD_SECONDS + size / _MIN_BYTES_PER_SECOND
        responses = exchange(self._endpoint, self._peer, batch, timeout, self._ended)
        for position in range(len(batch)):
            self._on_reply(decode_response(responses, position, AppendEntriesRequest))


def send_snapshot(
    endpoint: Endpoint, peer: Server, request: InstallSnapshotRequest, sender: SnapshotSender, timeout: float
) -> InstallSnapshotResponse:
    """Run ``sender`` on this thread, while another one sends its chunks. See ``Transport.install_snapshot``."""
    messages, transfer = [encode_message(request)], os.urandom(8)
    chunks = endpoint.runtime.inbox(sender.what)
    ended: Future[None] = Future()
    # A lost chunk may fail only by its timeout, and the repetition needs another one.
    sender.credit_timeout = 2 * timeout

    def send_chunk(number: int, data: bytes) -> InstallSnapshotResponse | None:
        """Send a chunk, and return the peer's response if it has one."""
        # An empty chunk ends the snapshot, and the peer may restore it before responding. Allow that time as further
        # attempts, because a single long attempt would notice a lost request too late.
        retries = _CHUNK_RETRIES + (0 if data else RESPONSE_TIMEOUT_FACTOR)
        while True:
            try:
                responses = exchange(
                    endpoint, peer, messages, timeout, ended, Transfer=transfer, Chunk=number, Data=data
                )
                # An error response raises here and is retried too, because it may only report the peer's timeout.
                return decode_response(responses, 0, InstallSnapshotRequest) if responses else None
            except TransportError:
                if not retries or ended.done():
                    raise
            # Without retries, a large snapshot would never cross a link that loses an occasional request.
            retries -= 1

    def send_chunks() -> None:
        try:
            for number, data in enumerate(iter(chunks.take, None)):
                started = endpoint.runtime.now()
                if response := send_chunk(number, data):
                    sender.finish(response)
                    return
                # Large chunks save round trips. Choose the size that the link carries in a quarter of the timeout.
                fitting = len(data) * timeout / 4 / (endpoint.runtime.now() - started)
                sender.chunk_bytes = int(min(max(fitting, CHUNK_BYTES), _BATCH_BYTES))
                sender.grant_credit()
        except RaftError as error:
            sender.fail(str(error))
        with suppress(Exception):  # If the abort is lost, the peer times out.
            abort = encode_frame(messages, Transfer=transfer, Abort=True)
            endpoint.request(peer.address, abort, _ABORT_SECONDS)

    endpoint.start(endpoint.streams, send_chunks)
    try:
        sender.grant_credit()
        return sender.run(chunks.put, lambda: chunks.put(b""))
    finally:
        resolve(ended)
        chunks.put(None)
