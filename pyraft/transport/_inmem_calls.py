"""The operations in flight between two in-memory transports: unary RPCs, pipelines and snapshots."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from ..configuration import Server
from ..errors import RaftError, TransportError
from ..messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
    SnapshotChunk,
)
from ..runtime.threads import Runtime
from ._snapshot_stream import CHUNKS_AHEAD, SnapshotReceiver, SnapshotSender
from .base import AppendPipeline, RpcHandler

_log = logging.getLogger(__name__)


class _Network(Protocol):
    """The part of ``InmemNetwork`` that streams use."""

    runtime: Runtime

    def _convey(
        self,
        src: str,
        dst: str,
        message: AnyRequest | SnapshotChunk | AnyResponse | RaftError,
        arrive: Callable[[], None],
        lose: Callable[[], None] | None,
        not_before: float = ...,
    ) -> float: ...


class _Endpoint(Protocol):
    """The part of ``InmemTransport`` that streams use."""

    _handler: RpcHandler | None

    @property
    def _network(self) -> _Network: ...
    @property
    def local_address(self) -> str: ...
    def _exit(self, operation: InmemCall | InmemPipeline | InmemSnapshot) -> None: ...
    def _receive(
        self,
        request: Request,
        respond: Callable[[Response | RaftError], None],
        is_abandoned: Callable[[], bool],
    ) -> None: ...


class InmemCall:
    """A unary RPC whose caller is waiting for the response."""

    __slots__ = ("answered", "outcome")

    def __init__(self, runtime: Runtime) -> None:
        self.answered = runtime.signal()
        self.outcome: Response | RaftError | None = None

    @property
    def failure(self) -> str:
        return str(self.outcome)

    def finish(self, outcome: Response | RaftError) -> None:
        if self.outcome is None:
            self.outcome = outcome
            self.answered.set()

    def fail(self, reason: str) -> None:
        self.finish(TransportError(reason))


class Slot:
    """A placeholder for the response to a pipelined request."""

    __slots__ = ("answer",)

    def __init__(self) -> None:
        self.answer: Response | RaftError | None = None


class InmemPipeline(AppendPipeline):
    def __init__(
        self,
        source: _Endpoint,
        target: _Endpoint,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        self._source = source
        self._target = target
        self._peer = peer
        self._on_reply = on_reply
        self._on_error = on_error
        self._lock = source._network.runtime.lock()
        self._slots: deque[Slot] = deque()
        self.failure = ""
        self._ended = False  # Once True, no further callbacks are scheduled.
        self._calling = False
        self._request_due = 0.0
        self._reply_due = 0.0

    def send(self, request: AppendEntriesRequest) -> None:
        slot = Slot()
        with self._lock:
            refused = self._ended or bool(self.failure)
            if not refused:
                self._slots.append(slot)
        if refused:
            raise TransportError(self._describe(self.failure or "the pipeline is closed"))

        network, source, target = self._source._network, self._source, self._target

        def arrive() -> None:
            if not self._ended:
                target._receive(request, respond, lambda: self._ended)

        def respond(response: Response | RaftError) -> None:
            self._reply_due = network._convey(
                target.local_address,
                source.local_address,
                response,
                partial(self._answered, slot, response),
                partial(self.fail, "a response was lost"),
                self._reply_due,
            )

        self._request_due = network._convey(
            source.local_address,
            target.local_address,
            request,
            arrive,
            partial(self.fail, "a request was lost"),
            self._request_due,
        )

    def close(self) -> None:
        self._end()
        with self._lock:
            self._slots.clear()

    def fail(self, reason: str) -> None:
        """Fail the stream. Responses that have already arrived are delivered before the error."""
        with self._lock:
            self.failure = self.failure or reason
        self._call_back()

    def _answered(self, slot: Slot, answer: Response | RaftError) -> None:
        slot.answer = answer
        self._call_back()

    def _call_back(self) -> None:
        """Run all pending ``on_reply`` and ``on_error`` callbacks in order, on one thread at a time."""
        with self._lock:
            if self._calling:
                return  # The thread that is running callbacks checks again before it returns.
            self._calling = True
        while True:
            with self._lock:
                due = self._next()
                if due is None:
                    self._calling = False
                    return
            try:
                due()
            except BaseException:
                self._calling = False
                raise

    def _next(self) -> Callable[[], None] | None:
        if self._ended:
            return None
        answer = self._slots[0].answer if self._slots else None
        if isinstance(answer, AppendEntriesResponse):
            self._slots.popleft()
            return partial(self._on_reply, answer)
        if answer is not None:
            self.failure = str(answer)  # The first error terminates the stream.
        if not self.failure:
            return None
        error = TransportError(self._describe(self.failure))
        if isinstance(answer, RaftError):
            error.__cause__ = answer
        self._ended = True
        return partial(self._broke, error)

    def _broke(self, error: RaftError) -> None:
        self._end()
        self._on_error(error)

    def _end(self) -> None:
        self._ended = True
        self._source._exit(self)
        self._target._exit(self)

    def _describe(self, reason: str) -> str:
        return f"pipeline to {self._peer.id} at {self._peer.address}: {reason}"


class InmemSnapshot:
    """A snapshot transfer from ``source`` to ``target``."""

    def __init__(
        self,
        source: _Endpoint,
        target: _Endpoint,
        request: InstallSnapshotRequest,
        sender: SnapshotSender,
    ) -> None:
        self._source = source
        self._target = target
        self._request = request
        self._sender = sender
        self._receiver = SnapshotReceiver(source._network.runtime, request.size, sender.make_room)
        self.failure = ""
        self._due = 0.0

    def run(self) -> InstallSnapshotResponse:
        self._convey(self._request, self._begin)
        for _ in range(CHUNKS_AHEAD):
            self._sender.make_room()
        return self._sender.run(
            lambda data: self._convey(SnapshotChunk(data), partial(self._receiver.put, data)),
            # The end-of-stream marker is also a message and can be lost.
            lambda: self._convey(SnapshotChunk(b""), self._receiver.close),
        )

    def fail(self, reason: str) -> None:
        """Fail the stream on both the sending and the receiving side."""
        self.failure = self.failure or reason
        self._sender.fail(reason)
        self._receiver.fail(reason)

    def end(self) -> None:
        self._receiver.fail("the sender canceled the transfer")
        self._source._exit(self)
        self._target._exit(self)

    def _convey(self, message: InstallSnapshotRequest | SnapshotChunk, arrive: Callable[[], None]) -> None:
        source, target = self._source, self._target
        lose = partial(self.fail, "a message was lost")
        self._due = source._network._convey(
            source.local_address, target.local_address, message, arrive, lose, self._due
        )

    def _begin(self) -> None:
        if not self.failure:
            self._source._network.runtime.spawn(
                f"pyraft-inmem-{self._target.local_address}-snapshot", self._receive
            )

    def _receive(self) -> None:
        """Pass the snapshot to the target's handler. Runs on a dedicated thread."""
        target = self._target
        try:
            assert target._handler is not None  # Checked by _serving().
            answer = target._handler.receive_snapshot(self._request, self._receiver)
        except RaftError as error:
            answer = error
        except Exception as error:
            _log.exception("failed to handle a snapshot at %s", target.local_address)
            answer = TransportError(f"failed to handle a snapshot at {target.local_address}: {error!r}")
        self._source._network._convey(
            target.local_address,
            self._source.local_address,
            answer,
            partial(self._answered, answer),
            partial(self.fail, "the response was lost"),
        )

    def _answered(self, answer: InstallSnapshotResponse | RaftError) -> None:
        if isinstance(answer, RaftError):
            refusal = TransportError(f"{self._sender.what}: {answer}")
            refusal.__cause__ = answer
            self._sender.finish(refusal)
        else:
            self._sender.finish(answer)
