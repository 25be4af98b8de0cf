"""Raft over gRPC, the side that is called: requests, streams and snapshots that come in."""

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
"""An inbound stream is not read further while that much of it waits for the handler."""
_DRAIN_BYTES = 1024 * 1024

CallerFilter = Callable[[Sequence[str], bytes], str | None]
"""Takes the names in a caller's certificate and its PEM; returns the reason to reject the caller, or None."""


class Pending:
    """A request that the handler has and whose answer a stream waits for, in order."""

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
            # Answer first, look second; take() does it the other way round, so one of the two sees both.
            if self.stream is not None:
                self.stream.flush()

    def is_abandoned(self) -> bool:
        # The handler may have the request before grpc has told us of its context.
        return self.context is not None and not self.context.is_active()


class PendingCall(Pending):
    """A request whose answer a worker waits for."""

    __slots__ = ("answered",)

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(0)
        self.answered = runtime.signal()

    def respond(self, answer: Response | RaftError) -> None:
        if self.answer is None:
            self.answer = answer
            self.answered.set()


class InboundStream:
    """Requests of one stream that wait for answers, and answers that wait to be sent."""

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
        """Put ``pending`` in line, and wait while the line is too long; False: the stream has ended."""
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
        """Release the answers that have no unanswered request before them."""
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
        """Wake everybody who waits in this stream, so that they leave it."""
        self._ended = True
        self.answers.put(None)
        self._room.set()

    def _is_full(self) -> bool:
        return len(self._unanswered) >= _MAX_UNANSWERED or self._unanswered_bytes >= _MAX_UNANSWERED_BYTES


class InboundSnapshot:
    """A snapshot that comes in: one worker reads the connection, another is the handler's."""

    def __init__(self, runtime: Runtime, context: grpc.ServicerContext) -> None:
        self._runtime = runtime
        self._context = context
        self._room: Inbox = runtime.inbox("room")
        self._receiver: SnapshotReceiver | None = None

    def begin(self, size: int, data: bytes) -> SnapshotReceiver:
        """What the handler reads: ``size`` bytes, of which ``data`` came with the first message."""
        receiver = self._receiver = SnapshotReceiver(self._runtime, size, partial(self._room.put, True))
        for _ in range(CHUNKS_AHEAD):
            self._room.put(True)
        if data:
            receiver.put(data)
        return receiver

    def read(self, receiver: SnapshotReceiver, messages: Iterator[bytes]) -> None:
        """Read the connection, as long as there is room."""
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
        self.fail(TransportError("other senders need the room"))

    def gone(self, reason: str = "the sender cancelled it, or the connection is gone") -> None:
        """Nothing more will come."""
        if self._receiver is not None:
            self._receiver.fail(reason)
        self.stop_reading()


def drain(receiver: SnapshotReceiver) -> None:
    """Read what is left for the sake of a sender that hears no answer before."""
    try:
        while receiver.read(_DRAIN_BYTES):
            pass
    except TransportError:
        pass  # what was left is not missed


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
    return any(tuple(one) == TAKES_EARLY_ANSWER for one in context.invocation_metadata())


def why_not_bound(host: str, port: int) -> str | None:
    """Why that address cannot be bound, in the operating system's words; None if it can."""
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
