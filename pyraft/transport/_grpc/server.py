"""The server side of the gRPC transport: the state of inbound requests, pipelines and snapshots."""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any

import grpc

from ...errors import RaftError, TransportError
from ...messages import Response
from ...runtime.threads import Inbox, Runtime
from .._snapshot_stream import CHUNKS_AHEAD, SnapshotReceiver
from .client import TAKES_EARLY_ANSWER
from .codec import decode_snapshot_chunk

_MAX_UNANSWERED = 64
_MAX_UNANSWERED_BYTES = 16 * 1024 * 1024
"""Reading from an inbound stream pauses while this many bytes of its requests await responses."""
_DRAIN_BYTES = 1024 * 1024

CallerFilter = Callable[[Sequence[str], bytes], str | None]
"""A function that takes a caller's certificate names and PEM, and returns a reason to reject it, or None."""


class Pending:
    """A request that has been passed to the handler and whose response has not been sent yet."""

    __slots__ = ("answer", "context", "sender", "size_bytes", "stream")

    def __init__(self, size_bytes: int) -> None:
        self.answer: Response | RaftError | None = None
        self.context: grpc.ServicerContext | None = None
        self.sender = ""
        self.size_bytes = size_bytes
        self.stream: InboundStream | None = None

    def respond(self, answer: Response | RaftError) -> None:
        if self.answer is None:
            self.answer = answer
            # This method sets the response and then reads `stream`; InboundStream.enqueue() sets `stream` and
            # then reads the response. Whichever runs second sees both and flushes.
            if self.stream is not None:
                self.stream.flush()

    def is_abandoned(self) -> bool:
        # The handler may receive the request before gRPC provides its context.
        return self.context is not None and not self.context.is_active()


class PendingCall(Pending):
    """A unary request whose response a worker is waiting for."""

    __slots__ = ("answered",)

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(0)
        self.answered = runtime.signal()

    def respond(self, answer: Response | RaftError) -> None:
        if self.answer is None:
            self.answer = answer
            self.answered.set()


class InboundStream:
    """The state of an inbound pipeline: requests awaiting responses, and responses waiting to be sent."""

    def __init__(self, runtime: Runtime) -> None:
        self.answers: SimpleQueue[Response | RaftError | None] = SimpleQueue()
        self._runtime = runtime
        self._lock = runtime.lock()
        self._unanswered: deque[Pending] = deque()
        self._unanswered_bytes = 0
        self._room = runtime.signal()
        self._wants_room = False
        self._no_more_requests = False
        self._ended = False

    def take(self, pending: Pending) -> bool:
        """Queue ``pending`` and block while the queue is full. Return False if the stream has ended."""
        with self._lock:
            self._unanswered.append(pending)
            self._unanswered_bytes += pending.size_bytes
            full = self._is_full()
            if full:
                self._room = self._runtime.signal()
                self._wants_room = True
        pending.stream = self
        if pending.answer is not None:
            self.flush()
        if full and not self._ended:
            self._room.wait()
        return not self._ended

    def flush(self) -> None:
        """Release the responses that are ready, in request order, up to the first request without a response."""
        with self._lock:
            while self._unanswered:
                answer = self._unanswered[0].answer
                if answer is None:
                    break
                self._unanswered_bytes -= self._unanswered.popleft().size_bytes
                self.answers.put(answer)
            if self._wants_room and not self._is_full():
                self._wants_room = False
                self._room.set()
            if self._no_more_requests and not self._unanswered:
                self.answers.put(None)

    def end_of_requests(self) -> None:
        self._no_more_requests = True
        self.flush()

    def fail(self, error: RaftError) -> None:
        self.answers.put(error)
        self.end()

    def end(self) -> None:
        """End the stream and wake all threads that are blocked on it."""
        self._ended = True
        self.answers.put(None)
        self._room.set()

    def _is_full(self) -> bool:
        return len(self._unanswered) >= _MAX_UNANSWERED or self._unanswered_bytes >= _MAX_UNANSWERED_BYTES


class InboundSnapshot:
    """An inbound snapshot. One worker reads from the connection while another runs the handler."""

    def __init__(self, runtime: Runtime, context: grpc.ServicerContext) -> None:
        self._runtime = runtime
        self._context = context
        self._room: Inbox = runtime.inbox("room")
        self._receiver: SnapshotReceiver | None = None

    def begin(self, size: int, data: bytes) -> SnapshotReceiver:
        """Return the receiver for a snapshot of ``size`` bytes. ``data`` is the payload of the first message."""
        receiver = self._receiver = SnapshotReceiver(self._runtime, size, partial(self._room.put, True))
        for _ in range(CHUNKS_AHEAD):
            self._room.put(True)
        if data:
            receiver.put(data)
        return receiver

    def read(self, receiver: SnapshotReceiver, messages: Iterator[bytes]) -> None:
        """Read chunks from the connection into ``receiver``, as flow control allows."""
        try:
            while self._room.take():
                message = next(messages, None)
                if message is None:
                    receiver.close()
                    return
                receiver.put(decode_snapshot_chunk(message))
        except TransportError as error:
            receiver.fail(str(error))
        except grpc.RpcError:
            self.gone()

    def stop_reading(self) -> None:
        self._room.put(False)

    def fail(self, error: RaftError) -> None:
        self.gone(str(error))
        self._context.cancel()

    def end(self) -> None:
        self.fail(TransportError("too many inbound snapshots"))

    def gone(self, reason: str = "the sender canceled the transfer or the connection was lost") -> None:
        """Fail the receiver with ``reason`` and stop reading."""
        if self._receiver is not None:
            self._receiver.fail(reason)
        self.stop_reading()


def drain(receiver: SnapshotReceiver) -> None:
    """Read and discard the rest of a snapshot, for a sender that reads the response only after sending all
    data.
    """
    try:
        while receiver.read(_DRAIN_BYTES):
            pass
    except TransportError:
        pass  # The remaining data is not needed.


def check_caller(caller_filter: CallerFilter | None, context: grpc.ServicerContext) -> None:
    """Abort the call with PERMISSION_DENIED if ``caller_filter`` rejects the caller's certificate."""
    if caller_filter is None:
        return
    peer: Any = context.auth_context()  # Each value is a list of bytes; the type stubs say bytes.
    names = [*peer.get("x509_common_name", ()), *peer.get("x509_subject_alternative_name", ())]
    reason = caller_filter(
        [name.decode(errors="replace") for name in names], b"".join(peer.get("x509_pem_cert", ()))
    )
    if reason is not None:
        context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)


def takes_early_answer(context: grpc.ServicerContext) -> bool:
    return any(tuple(item) == TAKES_EARLY_ANSWER for item in context.invocation_metadata())


def why_not_bound(host: str, port: int) -> str | None:
    """Try to bind the address, and return the operating system's error message, or None on success."""
    try:
        for family, kind, protocol, _, address in socket.getaddrinfo(
            host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        ):
            with socket.socket(family, kind, protocol) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
    except OSError as error:
        return error.strerror or str(error)
    return None
