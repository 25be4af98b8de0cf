"""Application RPCs: opaque requests and responses exchanged between members over the Raft transport.

One ``AppRpc`` serves ``Raft.ask``, and one more serves each of pyraft's own channels (channel.py).

The main thread is not involved. Each request in flight occupies one thread, created on demand, on both the
sender and the receiver. The number of requests is limited and there is no queue: a request over the limit is
rejected immediately and never reaches the handler.
"""

from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from functools import partial

from ...configuration import Server
from ...errors import NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...messages import AskRequest, AskResponse
from ...runtime.executor import DaemonExecutor
from ...runtime.logs import safe_repr
from ...runtime.threads import join_across_pauses
from ...transport.base import IncomingRpc
from ..services import NodeServices

Handler = Callable[[bytes], "bytes | Future[bytes]"]
"""The application's request handler. It returns the response, or a future that resolves to it."""

MAX_APP_RPC_BYTES = 16 * 1024 * 1024
"""The maximum size of a request or a response."""
_MAX_IN_FLIGHT = 32
"""The maximum number of requests in flight in each direction.

A gRPC server handles 128 concurrent calls, and some must remain available for Raft's own RPCs.
"""
_MAX_INBOUND_BYTES = 64 * 1024 * 1024
"""The maximum total size of the requests being handled."""
_NO_LIMIT = 1 << 30
_NO_LISTENER = "nothing listens on this channel"  # Part of the protocol.
_JOIN_TIMEOUT = 5.0
"""Seconds that sender threads get to notice that the transport is closed."""


class NoListenerError(NotDeliveredError):
    """The receiver is running and has the channel, but nothing listens on it."""


class AppRpc:
    """The sender and receiver of one server's application RPCs. All methods are thread-safe.

    Attributes:
        is_inline: Whether the handler and the callbacks of responses never block, so that they can run on the
            transport's threads. That saves two thread switches per request.
    """

    is_inline = False

    def __init__(
        self, node: NodeServices, channel: str = "", threads: tuple[str, str] = ("question", "answer")
    ) -> None:
        """Create the endpoint without starting a thread.

        Args:
            channel: The prefix of the receiver's ID in each request. It is empty for the application's
                requests, and keeps pyraft's own requests away from the application's handler.
            threads: The names of the sending and the handling threads.
        """
        self.handler: Handler | None = None
        self._channel = channel
        self._node = node
        runtime = node.runtime
        # The executors are unbounded, because a job still waiting for a thread would be dropped at shutdown.
        self._senders = DaemonExecutor(runtime, f"pyraft-{node.id}-{threads[0]}", _NO_LIMIT)
        self._handlers = DaemonExecutor(
            runtime, f"pyraft-{node.id}-{threads[1]}", _NO_LIMIT, spawn=runtime.spawn_for_program
        )
        self._lock = runtime.lock()
        self._outbound = 0
        self._inbound: set[IncomingRpc] = set()

    # -- Sending --

    def send(self, peer: Server, data: bytes, deadline: float, future: RaftFuture[bytes]) -> None:
        """Send ``data`` to ``peer`` and resolve ``future`` with the response. Never blocks.

        The future fails if the request fails or no response arrives by ``deadline``.
        """
        if not self._node.transport.carries_questions:
            transport = type(self._node.transport).__name__
            self._node.notifier.fail_one(
                future,
                UnsupportedProtocolError(
                    f"{transport} does not support application requests. If its call() can send an "
                    "AskRequest, set carries_questions = True"
                ),
            )
            return
        with self._lock:
            has_capacity = self._outbound < _MAX_IN_FLIGHT
            self._outbound += has_capacity
        if not has_capacity:
            text = (
                f"{self._node.id} already has {_MAX_IN_FLIGHT} application requests in flight; retry when "
                "some have completed"
            )
            self._node.notifier.fail_one(future, NotDeliveredError(text))
            return
        try:
            self._senders.run_detached(partial(self._send, peer, data, deadline, future))
        except RuntimeError as error:  # The executor is shut down, or no thread could be started.
            self._release_outbound()
            self._node.notifier.fail_one(
                future, NotDeliveredError(f"the request to {peer.id} was not delivered: {error}")
            )

    def _send(self, peer: Server, data: bytes, deadline: float, future: RaftFuture[bytes]) -> None:
        node = self._node
        timeout = max(deadline - node.runtime.now(), 0.001)
        request = AskRequest(node.header, self._channel + peer.id, data)
        error: RaftError | None = None
        try:
            response = node.call(peer, request, timeout)
            if not isinstance(response, AskResponse):
                error = TransportError(
                    f"{peer.id} sent an unexpected {type(response).__name__} in response to an application "
                    "request"
                )
            elif self._channel and repr(self._channel)[1:-1] in response.refusal:
                # A member without this channel rejects the receiver's ID as wrong, and quotes it with the prefix.
                error = UnsupportedProtocolError("its release lacks this request")
            elif self._channel and response.refusal == _NO_LISTENER:
                error = NoListenerError(f"{peer.id} is running, but not as a Server or an App")
            elif response.refusal:
                error = NotDeliveredError(f"the request to {peer.id} was not delivered: {response.refusal}")
        except RaftError as failure:
            error = failure
        except Exception as failure:  # A custom transport may raise anything.
            node.log.exception("the transport failed to send an application request")
            error = TransportError(
                f"{type(node.transport).__name__} failed to send an application request: {failure!r}"
            )
        finally:
            self._release_outbound()
        if error is None and self.is_inline:
            future.try_set_result(response.data)  # type: ignore[union-attr]
        elif error is None:
            node.notifier.resolve(future, response.data)  # type: ignore[union-attr]
        else:
            node.notifier.fail_one(future, error)

    def _release_outbound(self) -> None:
        with self._lock:
            self._outbound -= 1

    # -- Receiving --

    def receive(self, rpc: IncomingRpc, request: AskRequest) -> None:
        """Dispatch ``request`` to the handler, or reject it. Runs on a transport thread and never blocks."""
        node, handler = self._node, self.handler
        to = request.to.removeprefix(self._channel)
        if to not in ("", node.id):
            self._reject(rpc, f"the server at {node.header.addr} is {node.id}, not {to!r:.200}")
        elif not request.data:  # An empty request is a probe, which never reaches the handler.
            rpc.respond(AskResponse(node.header))
        elif len(request.data) > MAX_APP_RPC_BYTES:
            self._reject(
                rpc, f"the request is {len(request.data)} bytes, but the limit is {MAX_APP_RPC_BYTES}"
            )
        elif handler is None and self._channel:
            self._reject(rpc, _NO_LISTENER)
        elif handler is None:
            self._reject(
                rpc, f"{node.id} has no request handler; its application must call Raft.answer_with()"
            )
        elif not self._admit(rpc):
            node.metrics.rejected_rpcs_total += 1
            self._reject(rpc, f"{node.id} is busy with other application requests")
        elif self.is_inline:
            self._handle(handler, rpc, request.data)
        else:
            try:
                self._handlers.run_detached(partial(self._handle, handler, rpc, request.data))
            except RuntimeError as error:  # The executor is shut down, or no thread could be started.
                self._release_inbound(rpc)
                self._reject(rpc, f"{node.id} failed to start the request handler: {error}")

    def _reject(self, rpc: IncomingRpc, reason: str) -> None:
        rpc.respond(AskResponse(self._node.header, refusal=reason))

    def _admit(self, rpc: IncomingRpc) -> bool:
        with self._lock:
            if not self._has_capacity_for(rpc):
                # Stop counting requests whose sender has given up, even if their handlers are still running.
                self._inbound = {pending for pending in self._inbound if not pending.abandoned}
                if not self._has_capacity_for(rpc):
                    return False
            self._inbound.add(rpc)
            return True

    def _has_capacity_for(self, rpc: IncomingRpc) -> bool:
        inbound_bytes = sum(pending.size_bytes for pending in self._inbound)
        return len(self._inbound) < _MAX_IN_FLIGHT and inbound_bytes + rpc.size_bytes <= _MAX_INBOUND_BYTES

    def _release_inbound(self, rpc: IncomingRpc) -> None:
        with self._lock:
            self._inbound.discard(rpc)

    def _handle(self, handler: Handler, rpc: IncomingRpc, data: bytes) -> None:
        """Run the application's handler and send its response. Runs on a dedicated thread, unless inline."""
        if rpc.abandoned:
            self._release_inbound(rpc)
            return
        try:
            response = handler(data)
        except BaseException as error:  # Includes SystemExit: the handler must not terminate this thread.
            self._node.log.exception("the application's request handler failed")
            self._respond(rpc, _handler_error(error))
            return
        if isinstance(response, Future):
            response.add_done_callback(partial(self._on_handler_done, rpc))
        else:
            self._respond(rpc, response)

    def _on_handler_done(self, rpc: IncomingRpc, future: Future[bytes]) -> None:
        try:
            response: object = future.result()
        except (Exception, CancelledError) as error:
            response = _handler_error(error)
        self._respond(rpc, response)

    def _respond(self, rpc: IncomingRpc, response: object) -> None:
        self._release_inbound(rpc)
        if isinstance(response, RaftError):
            rpc.respond(response)
        elif not isinstance(response, bytes):
            rpc.respond(
                TransportError(f"the request handler must return bytes, got {type(response).__name__}")
            )
        elif len(response) > MAX_APP_RPC_BYTES:
            rpc.respond(
                TransportError(f"the response is {len(response)} bytes, but the limit is {MAX_APP_RPC_BYTES}")
            )
        else:
            rpc.respond(AskResponse(self._node.header, response))

    # -- Shutdown --

    def stop(self) -> None:
        """Reject new requests. The caller has closed the transport, which fails the requests being sent."""
        self._senders.shutdown(wait=False)
        self._handlers.shutdown(wait=False)

    def join(self, deadline: float) -> bool:
        """Wait until ``deadline`` for running handlers to return, and return whether they all did."""
        if not self._senders.is_terminated:
            self._senders.join(_JOIN_TIMEOUT)
        if self._handlers.is_terminated:
            return True
        return join_across_pauses(self._handlers.join, deadline - self._node.runtime.now())


def _handler_error(error: BaseException) -> TransportError:
    return TransportError(f"the request handler raised {safe_repr(error)}")
