"""RPCs over the simulated network: unary calls, append pipelines and snapshot transfers.

``SimTransport`` creates one object for each call, pipeline or transfer. Messages arrive through the scheduler's timers,
which run *between steps*: outside any task (simulated thread), where nothing may block. An arrival therefore spawns a
task on the receiving server. ``scheduler.switch()`` and ``runtime.enter()`` let other tasks run.
"""

import zlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol

from ...configuration import Server
from ...errors import NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ...messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    AskRequest,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)
from ...transport._grpc.codec import (
    PIPELINE,
    Method,
    decode_install_snapshot,
    decode_install_snapshot_response,
    decode_snapshot_chunk,
    encode_install_snapshot,
    encode_install_snapshot_response,
    encode_snapshot_chunk,
)
from ...transport._snapshot_stream import CHUNKS_AHEAD, DEAD_SECONDS, SnapshotReceiver, SnapshotSender
from ...transport.base import AppendPipeline
from .runtime import SimRuntime, SimSignal
from .scheduler import Scheduler

RpcResult = Response | RaftError
ResponseObserver = Callable[[object], None] | None  # lets a test see the response to one request arrive

_PROBE_SECONDS = 10.0
"""Idle time after which the real transports send a keepalive, which a restarted peer rejects with a reset."""

SNAPSHOT_CHUNK_BYTES = 64
"""Deliberately small, so that even small snapshots need many messages."""


class NetworkWatcher(Protocol):
    """An observer that is notified of every message when it is sent."""

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None: ...

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None: ...


class NetworkView(Protocol):
    """The part of ``SimNetwork`` that calls and streams use."""

    scheduler: Scheduler
    watchers: list[NetworkWatcher]
    counts: dict[str, int]
    is_tampered_with: bool

    def announce(self, src: str, dst: str, request: AnyRequest) -> ResponseObserver: ...

    def serving(self, address: str) -> TransportView | None: ...

    def reachable(self, src: str, dst: str) -> bool: ...

    def draw_delay(self, src: str, dst: str, size: int) -> float | None: ...

    def deliver(self, src: str, dst: str, arrive: Callable[[], None]) -> None: ...

    def draw_reset_delay(self) -> float | None: ...

    def decode_cached[R](self, decode: Callable[[bytes], R], payload: bytes) -> R: ...

    def track_delivery(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]: ...

    def send(
        self, src: str, dst: str, payload: bytes, arrive: Callable[[], None], may_duplicate: bool = True
    ) -> None: ...


class TransportView(Protocol):
    """The part of ``SimTransport`` that calls and streams use."""

    runtime: SimRuntime

    @property
    def network(self) -> NetworkView: ...

    @property
    def local_address(self) -> str: ...

    def receive(
        self,
        src: str,
        method: Method,
        payload: bytes,
        respond: Callable[[Request, RpcResult], None],
        is_abandoned: Callable[[], bool],
    ) -> None: ...

    def receive_snapshot(
        self, request: InstallSnapshotRequest, stream: SimSnapshotStream, receiver: SnapshotReceiver
    ) -> InstallSnapshotResponse | RaftError | None: ...

    def forget_stream(self, stream: SimPipeline) -> None: ...


def encode_result[R](encode: Callable[[R], bytes], result: R | RaftError) -> tuple[bool, bytes]:
    """Encode a response or an error as ``(is_error, payload)``. The first byte of an error gives its class."""
    if isinstance(result, UnsupportedProtocolError):
        return True, b"U" + str(result).encode()
    if isinstance(result, RaftError):
        return True, b"T" + str(result).encode()
    return False, encode(result)


def decode_result[R](
    network: NetworkView, decode: Callable[[bytes], R], is_error: bool, payload: bytes
) -> R | RaftError:
    if not is_error:
        return network.decode_cached(decode, payload)
    text = payload[1:].decode()
    return UnsupportedProtocolError(text) if payload[:1] == b"U" else TransportError(text)


class SimCall:
    """A unary RPC whose caller is waiting for the response."""

    def __init__(self, source: TransportView, dst: str, method: Method) -> None:
        self.done = SimSignal(source.runtime)
        self.outcome: RpcResult | None = None
        self.abandoned = False
        self._source = source
        self._network = source.network
        self._src = source.local_address
        self.dst = dst
        self._method = method
        self._payload = b""
        self._observe: ResponseObserver = None

    def prepare_delivery(self, request: Request) -> Callable[[], None]:
        """Encode ``request`` and return the callback that delivers it."""
        self._payload = self._method.encode_request(request)
        return self._arrive

    def send(self, request: Request) -> None:
        self._payload = self._method.encode_request(request)
        self._observe = self._network.announce(self._src, self.dst, request)
        arrive = self._network.track_delivery(request, self._arrive)
        # Application RPCs are delivered at most once, and only to the incarnation that was connected.
        if isinstance(request, AskRequest):
            arrive = partial(self._arrive_where_connected, self._network.serving(self.dst), arrive)
            self._network.send(self._src, self.dst, self._payload, arrive, may_duplicate=False)
            return
        self._network.send(self._src, self.dst, self._payload, arrive)

    def _arrive_where_connected(self, target: TransportView | None, arrive: Callable[[], None]) -> None:
        if target is self._network.serving(self.dst):
            arrive()

    def _arrive(self) -> None:
        target = self._network.serving(self.dst)
        if target is None:
            error = NotDeliveredError("connection refused")
            self._network.send(self.dst, self._src, b"", partial(self.finish, error))
            return
        target.runtime.scheduler.spawn(
            f"net-{self.dst}-from-{self._src}",
            partial(
                target.receive, self._src, self._method, self._payload, self._respond, self._is_abandoned
            ),
            target.runtime.group,
            is_internal=True,
        )

    def _is_abandoned(self) -> bool:
        # The cancellation travels over the network too, so a partition hides it from the receiver.
        network = self._network
        return self.abandoned and not network.is_tampered_with and network.reachable(self._src, self.dst)

    def _respond(self, request: Request, result: RpcResult) -> None:
        scheduler = self._network.scheduler
        scheduler.switch()
        is_error, payload = encode_result(self._method.encode_response, result)
        if not isinstance(result, RaftError):
            for watcher in self._network.watchers:
                watcher.response_sent(self.dst, self._src, request, result)

        def arrive() -> None:
            if self._observe is not None:
                self._observe(result)
            self.finish(decode_result(self._network, self._method.decode_response, is_error, payload))

        self._network.send(self.dst, self._src, payload, self._network.track_delivery(result, arrive))
        scheduler.switch()

    def finish(self, outcome: RpcResult) -> None:
        """Wake the caller with ``outcome``, unless the call already has one. Safe to call between steps."""
        if self.outcome is None and not self._source.runtime.group.dead:
            self.outcome = outcome
            self.done.set_without_switch()


class OrderedChannel:
    """One direction of a stream. A single task of the receiving server processes its messages in order.

    Attributes:
        is_broken: Whether a message has been lost. No further messages are delivered after that.
    """

    def __init__(self, network: NetworkView, src: str, dst: str, on_break: Callable[[], None]) -> None:
        self._network = network
        self._src = src
        self._dst = dst
        self._on_break = on_break
        self._due = 0.0  # the arrival time of the latest message, which later messages must not precede
        self.is_broken = False
        self._arrived: deque[Callable[[], None]] = deque()
        self._working = False

    def send(
        self, payload: bytes, receiver: Callable[[], SimRuntime | None], work: Callable[[], None]
    ) -> None:
        """Send one message, unless an earlier message was lost.

        Args:
            receiver: A function that returns the receiving server's runtime, or None if that server is gone.
            work: The callback that processes the message on the receiving server.
        """
        network, scheduler = self._network, self._network.scheduler
        scheduler.mix(zlib.crc32(payload))
        if self.is_broken:
            return
        seconds = network.draw_delay(self._src, self._dst, len(payload))
        if seconds is None:
            self._lose()
            return
        self._due = max(self._due, scheduler.time + seconds)
        arrive = partial(self._arrive, receiver, work)
        scheduler.call_at(self._due, partial(network.deliver, self._src, self._dst, arrive))

    def _arrive(self, receiver: Callable[[], SimRuntime | None], work: Callable[[], None]) -> None:
        if self.is_broken:
            return
        runtime = receiver()
        if runtime is None or not self._network.reachable(self._src, self._dst):
            self._lose()
            return
        self._arrived.append(work)
        if not self._working:
            self._working = True
            name = f"net-{self._dst}-stream-{self._src}"
            runtime.scheduler.spawn(name, self._work, runtime.group, is_internal=True)

    def _work(self) -> None:
        while self._arrived:
            self._network.scheduler.switch()
            self._arrived.popleft()()
        self._working = False

    def _lose(self) -> None:
        self.is_broken = True
        self._network.counts["broken"] += 1
        self._on_break()


class _Stream(ABC):
    """A connection between two servers, with an ordered channel in each direction."""

    def __init__(self, source: TransportView, peer: Server) -> None:
        self.src = source.local_address
        self.dst = peer.address
        self._source = source
        self._network = source.network
        self._forward = OrderedChannel(source.network, self.src, self.dst, self._on_message_lost)
        self._reverse = OrderedChannel(source.network, self.dst, self.src, self._on_message_lost)
        # The transport that received the first message. Like a connection, the stream stays bound to it.
        self._target: TransportView | None = None

    def kill(self) -> None:
        """Drop all further messages, without notifying either end."""
        self._forward.is_broken = self._reverse.is_broken = True

    def _receiver_runtime(self) -> SimRuntime | None:
        serving = self._network.serving(self.dst)
        if self._target is None:
            self._target = serving
        return serving.runtime if serving is not None and serving is self._target else None

    def _sender_runtime(self) -> SimRuntime | None:
        runtime = self._source.runtime
        return None if runtime.group.dead else runtime

    @abstractmethod
    def _on_message_lost(self) -> None: ...


class ResponseSlot:
    """A placeholder that keeps a pipelined request's response in order."""

    __slots__ = ("response",)

    def __init__(self) -> None:
        self.response: RpcResult | None = None


class SimPipeline(_Stream, AppendPipeline):
    """A stream of AppendEntries requests whose responses arrive in request order."""

    def __init__(
        self,
        source: TransportView,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> None:
        super().__init__(source, peer)
        self._peer = peer
        self._on_reply = on_reply
        self._on_error = on_error
        self._slots: deque[ResponseSlot] = deque()  # the receiver's pending requests, in arrival order
        self._observers: deque[ResponseObserver] = deque()  # one for each unanswered request
        self._ended = False
        self._failure = ""

    def send(self, request: AppendEntriesRequest) -> None:
        self._source.runtime.enter()
        if self._ended or self._failure:
            raise TransportError(self._describe(self._failure or "the pipeline is closed"))
        payload = PIPELINE.encode_request(request)
        src, dst = self._source.local_address, self._peer.address
        self._observers.append(self._network.announce(src, dst, request))

        def work() -> None:
            target, slot = self._target, ResponseSlot()
            assert target is not None
            self._slots.append(slot)
            target.receive(src, PIPELINE, payload, partial(self._respond, slot), lambda: self._ended)

        self._forward.send(payload, self._receiver_runtime, self._network.track_delivery(request, work))
        self._source.runtime.scheduler.switch()

    def close(self) -> None:
        self._source.runtime.enter()
        self._end()

    def fail(self, reason: str) -> None:
        """Report to the sender that the stream has failed. Safe to call between steps."""
        if self._failure or self._ended:
            return
        self._failure = reason
        runtime = self._source.runtime
        if not runtime.group.dead:
            runtime.scheduler.spawn(
                f"net-{self._source.local_address}-broken", self._report, runtime.group, is_internal=True
            )

    def _respond(self, slot: ResponseSlot, request: Request, result: RpcResult) -> None:
        scheduler = self._network.scheduler
        scheduler.switch()
        src, dst = self._peer.address, self._source.local_address
        if not isinstance(result, RaftError):
            for watcher in self._network.watchers:
                watcher.response_sent(src, dst, request, result)
        slot.response = result
        while self._slots and self._slots[0].response is not None:
            ready = self._slots.popleft().response
            assert ready is not None
            is_error, payload = encode_result(PIPELINE.encode_response, ready)
            work = partial(self._on_response, is_error, payload)
            self._reverse.send(payload, self._sender_runtime, self._network.track_delivery(ready, work))
        scheduler.switch()

    def _on_response(self, is_error: bool, payload: bytes) -> None:
        result = decode_result(self._network, PIPELINE.decode_response, is_error, payload)
        # A fault may deliver a response twice, so the queue can be empty.
        if self._observers and (observe := self._observers.popleft()) is not None:
            observe(result)
        if self._ended or self._failure:
            return
        if isinstance(result, AppendEntriesResponse):
            self._on_reply(result)
        else:
            self._failure = str(result)
            self._report()

    def _on_message_lost(self) -> None:
        seconds = self._network.draw_reset_delay()
        if seconds is not None:
            scheduler = self._network.scheduler
            scheduler.call_at(scheduler.time + seconds, partial(self.fail, "the connection was reset"))

    def _report(self) -> None:
        self._source.runtime.enter()
        if not self._ended:
            self._end()
            self._on_error(TransportError(self._describe(self._failure)))

    def _end(self) -> None:
        self._ended = True
        self._source.forget_stream(self)

    def _describe(self, reason: str) -> str:
        return f"pipeline to {self._peer.id} at {self._peer.address}: {reason}"


class SimSnapshotStream(_Stream):
    """A snapshot transfer. Chunks flow to the receiver; flow-control credits and the response flow back."""

    def __init__(
        self, source: TransportView, peer: Server, request: InstallSnapshotRequest, sender: SnapshotSender
    ) -> None:
        super().__init__(source, peer)
        self._request = request
        self._sender = sender
        self._receiver: SnapshotReceiver | None = None
        self._dead_since: float | None = None
        self._observe: ResponseObserver = None

    def run(self) -> InstallSnapshotResponse:
        payload = encode_install_snapshot(self._request)
        self._observe = self._network.announce(self.src, self.dst, self._request)
        on_start = self._network.track_delivery(self._request, partial(self._on_start, payload))
        self._forward.send(payload, self._receiver_runtime, on_start)
        for _ in range(CHUNKS_AHEAD):
            self._sender.grant_credit()
        try:
            return self._sender.run(self._send_chunk, self._close)
        except RaftError:
            self._forward.send(b"", self._receiver_runtime, self._on_cancel)
            raise

    def check_connection(self) -> None:
        """Fail the transfer once a real transport would notice the dead connection.

        This runs on the sender's task.
        """
        now = self._network.scheduler.time
        if self.is_alive:
            self._dead_since = None
        elif self._dead_since is None:
            self._dead_since = now
        elif now - self._dead_since >= DEAD_SECONDS:
            self._sender.fail("the connection is dead")
        elif now - self._dead_since >= _PROBE_SECONDS and self._is_reset():
            self._sender.fail("the connection was reset")

    @property
    def is_alive(self) -> bool:
        """Whether both ends can still acknowledge each other's data."""
        if self._forward.is_broken or self._reverse.is_broken:
            return False
        if self._target is None:
            return True  # nothing has arrived yet
        return self._network.serving(self.dst) is self._target and self._is_reachable()

    def _is_reset(self) -> bool:
        """Return whether the destination is reachable but has restarted since the connection was opened."""
        current = self._network.serving(self.dst)
        return self._target is not None and current not in (None, self._target) and self._is_reachable()

    def _is_reachable(self) -> bool:
        src, dst, network = self.src, self.dst, self._network
        return network.reachable(src, dst) and network.reachable(dst, src)

    def break_at_sender(self, reason: str) -> None:
        """Report to the sender that the stream has failed. Safe to call between steps."""
        self._notify(self._source.runtime, partial(self._sender.fail, reason))

    def break_at_receiver(self, reason: str) -> None:
        """Report to the receiver that the stream has failed. Safe to call between steps."""
        if self._target is not None and self._receiver is not None:
            self._notify(self._target.runtime, partial(self._receiver.fail, reason))

    def _notify(self, runtime: SimRuntime, callback: Callable[[], None]) -> None:
        if not runtime.group.dead:
            runtime.scheduler.spawn(
                f"net-{self.dst}-snapshot-broken", callback, runtime.group, is_internal=True
            )

    # -- sender side -----------------------------------------------------------------------------

    def _send_chunk(self, data: bytes) -> None:
        payload = encode_snapshot_chunk(data)
        self._forward.send(payload, self._receiver_runtime, partial(self._on_chunk, payload))
        self._network.scheduler.switch()

    def _close(self) -> None:
        self._forward.send(b"", self._receiver_runtime, self._on_end)
        self._network.scheduler.switch()

    def _on_response(self, is_error: bool, payload: bytes) -> None:
        result = decode_result(self._network, decode_install_snapshot_response, is_error, payload)
        if self._observe is not None:
            self._observe(result)
        if isinstance(result, RaftError):
            error = TransportError(f"{self._sender.what}: {result}")
            error.__cause__ = result
            self._sender.finish(error)
        else:
            self._sender.finish(result)

    # -- receiver side ---------------------------------------------------------------------------

    def _on_start(self, payload: bytes) -> None:
        target = self._target
        assert target is not None
        request, data = decode_install_snapshot(payload)
        receiver = self._receiver = SnapshotReceiver(target.runtime, request.size, self._on_chunk_consumed)
        if data:
            receiver.put(data)
        target.runtime.spawn(
            f"net-{self.dst}-snapshot-{self.src}", partial(self._receive, target, request, receiver)
        )

    def _receive(
        self, target: TransportView, request: InstallSnapshotRequest, receiver: SnapshotReceiver
    ) -> None:
        result = target.receive_snapshot(request, self, receiver)
        if result is None:
            return
        self._network.scheduler.switch()
        if not isinstance(result, RaftError):
            for watcher in self._network.watchers:
                watcher.response_sent(self.dst, self.src, request, result)
        is_error, payload = encode_result(encode_install_snapshot_response, result)
        on_response = self._network.track_delivery(result, partial(self._on_response, is_error, payload))
        self._reverse.send(payload, self._sender_runtime, on_response)
        self._network.scheduler.switch()

    def _on_chunk(self, payload: bytes) -> None:
        assert self._receiver is not None
        self._receiver.put(decode_snapshot_chunk(payload))

    def _on_end(self) -> None:
        assert self._receiver is not None
        self._receiver.close()

    def _on_cancel(self) -> None:
        if self._receiver is not None:
            self._receiver.fail("the sender canceled the transfer")

    def _on_chunk_consumed(self) -> None:
        self._reverse.send(b"", self._sender_runtime, self._sender.grant_credit)

    # -- both sides ------------------------------------------------------------------------------

    def _on_message_lost(self) -> None:
        for report_break in (self.break_at_sender, self.break_at_receiver):
            seconds = self._network.draw_reset_delay()
            if seconds is not None:
                scheduler = self._network.scheduler
                scheduler.call_at(scheduler.time + seconds, partial(report_break, "the connection was reset"))
