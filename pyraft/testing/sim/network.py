"""The simulated network, which delivers real wire bytes using the scheduler's timers.

Every message is encoded by the sender and decoded by the receiver, so servers share no mutable state. Loss is
silent: the call times out. A stream (a pipeline or a snapshot transfer) preserves order and, like a
connection, breaks when it loses a message. Each end may or may not receive a connection reset. The sender of
a snapshot always detects the break eventually, because the real transports detect a dead connection. Each
request is handled on its own task of the receiving server, so it can interleave with that server's other
threads at any point.
"""

import random
import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, BinaryIO, Protocol

from ...configuration import Server
from ...errors import NotDeliveredError, RaftError, TransportError
from ...messages import (
    AnyRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)
from ...transport._grpc.codec import METHODS, Method
from ...transport._health import PROBE_SECONDS, PROOF_SECONDS
from ...transport._snapshot_stream import SnapshotReceiver, SnapshotSender
from ...transport.base import AppendPipeline, IncomingRpc, RpcHandler, Transport
from .rpc import (
    SNAPSHOT_CHUNK_BYTES,
    NetworkWatcher,
    ResponseObserver,
    RpcResult,
    SimCall,
    SimPipeline,
    SimSnapshotStream,
)
from .runtime import SimRuntime
from .scheduler import Scheduler

_DECODE_CACHE_SIZE = 1000  # decoded messages to cache


class NetworkJournal(Protocol):
    """An observer of message deliveries."""

    def follow(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        """Wrap the delivery callback ``arrive`` so that it first records the arrival of ``message``."""


@dataclass
class NetworkConditions:
    """The network's latency and reliability. Probabilities are per message, and delays are one-way seconds."""

    delay: float = 0.0005
    """The minimum delay of every message."""
    jitter: float = 0.001
    """The mean of an additional random delay, which reorders messages."""
    loss: float = 0.0
    duplication: float = 0.0
    lateness: float = 0.0
    """The probability of an extra delay of up to ``late_by``, long enough for the message to become stale."""
    late_by: float = 3.0
    reset_probability: float = 0.7
    """The probability that an end of a broken stream receives a connection reset."""


class SimNetwork:
    """The network that connects the transports of the simulated servers.

    The project's own tests use a subclass that also loses, delays and holds back chosen messages.

    Attributes:
        counts: Counters of messages that were sent, lost, duplicated and so on. "again" counts the calls to
            ``deliver_again``.
        streams_opened: The number of pipelines opened, by sender address.
        call_filter: An optional function that makes each unary RPC on the caller's thread, and may fail it. It
            receives the request and a function that sends it.
        on_receive: An optional observer of each request that reaches a server, with its source and destination.
        is_tampered_with: Whether a fault is losing or delaying chosen messages, so that no link is healthy.
        has_proxies: Whether the transports report ``listens_there`` as False, so that servers check for a duplicate ID.
    """

    def __init__(self, scheduler: Scheduler, watchers: Iterable[NetworkWatcher] = ()) -> None:
        self.scheduler = scheduler
        self.conditions = NetworkConditions()
        self.counts = {
            "sent": 0,
            "lost": 0,
            "duplicated": 0,
            "again": 0,
            "late": 0,
            "blocked": 0,
            "broken": 0,
        }
        self.streams_opened: Counter[str] = Counter()
        self.snapshot_chunk_bytes = SNAPSHOT_CHUNK_BYTES
        self.watchers = list(watchers)
        self.journal: NetworkJournal | None = None
        self.call_filter: Callable[[Request, Callable[[], Response]], Response] | None = None
        self.on_receive: Callable[[str, str, AnyRequest], object] | None = None
        self.is_tampered_with = False
        self.has_proxies = False
        # Given the sender, an address and the request (None for a pipeline), returns where the address leads.
        self._resolve: Callable[[str, str, AnyRequest | None], str] | None = None
        self._random: random.Random = scheduler.random("network")
        self._transports: dict[str, SimTransport] = {}
        self._group_by_address: dict[str, int] = {}
        self._one_way: list[tuple[str, str]] = []
        self._slow: dict[tuple[str, str], float] = {}
        self._cuts: dict[object, frozenset[tuple[str, str]]] = {}
        self._decoded: dict[tuple[Callable[[bytes], Any], bytes], Any] = {}
        self._epoch = 0  # Incremented by lose_all(). Messages sent in an earlier epoch are dropped.

    # -- used by tests and faults ----------------------------------------------------------------

    def partition(self, *groups: Iterable[str]) -> None:
        """Let servers reach only their own group. Addresses not listed form one additional group."""
        self._group_by_address = {
            address: number for number, group in enumerate(groups, 1) for address in group
        }

    def block(self, src: str, dst: str) -> None:
        """Drop messages from ``src`` to ``dst``. The opposite direction is unaffected."""
        self._one_way.append((src, dst))

    def cut(self, owner: object, links: Iterable[tuple[str, str]]) -> None:
        """Drop messages on ``links``, given as (source, destination) pairs.

        The cut lasts until ``remove_cut(owner)`` is called or the same owner makes another cut.
        """
        self._cuts[owner] = frozenset(links)

    def remove_cut(self, owner: object) -> None:
        """Remove the cut made by ``owner``, leaving other cuts in place."""
        self._cuts.pop(owner, None)

    def deliver_again(self, src: str, dst: str, request: Request, seconds: float) -> None:
        """Deliver a duplicate of an earlier request from ``src`` after ``seconds``, discarding the response."""
        source = self._transports.get(src)
        if source is None:
            return
        duplicate = SimCall(source, dst, METHODS[type(request)])
        arrive = duplicate.prepare_delivery(request)
        self.counts["again"] += 1
        self.scheduler.call_at(
            self.scheduler.time + seconds, partial(self._arrive, self._epoch, src, dst, arrive)
        )

    def lose_all(self) -> None:
        """Drop every in-flight message that is not part of a stream."""
        self._epoch += 1

    def slow(self, src: str, dst: str, seconds: float) -> None:
        """Delay messages from ``src`` to ``dst`` by an extra ``seconds``. Pass 0 to remove the delay."""
        self._slow[src, dst] = seconds

    def heal(self) -> None:
        """Remove all partitions, blocks, cuts and link delays. ``conditions`` is unchanged."""
        self._group_by_address = {}
        self._one_way = []
        self._slow = {}
        self._cuts = {}

    def reachable(self, src: str, dst: str) -> bool:
        """Return whether messages from ``src`` can currently reach ``dst``."""
        groups = self._group_by_address
        if groups and groups.get(src, 0) != groups.get(dst, 0):
            return False
        link = (src, dst)
        if self._cuts and any([link in links for links in self._cuts.values()]):
            return False
        return link not in self._one_way

    def refuse(self, src: str, dst: str) -> None:
        """Make ``src`` see a reset from ``dst`` and then a refused connection, although ``dst`` may be running."""
        if (transport := self.serving(src)) is not None:
            transport.check_leader(dst, is_firewalled=True)

    def reset(self, src: str, dst: str) -> None:
        """Make the calls and streams from ``src`` to ``dst`` fail now. Their requests may still arrive."""
        if (transport := self.serving(src)) is not None:
            for reset in transport.connections_to(dst):
                self.scheduler.call_at(self.scheduler.time, reset)

    def kill_connections(self, src: str, dst: str, calls: bool) -> None:
        """Silently lose the open streams from ``src`` to ``dst``. New ones work, and ``heal`` revives none.

        Args:
            calls: Whether the connection for unary calls, such as heartbeats, is lost too.
        """
        if (transport := self.serving(src)) is not None:
            transport.kill_connections(dst, calls)

    def reset_connections(self, address: str) -> None:
        """Reset the connections to ``address``, as the OS does when a process exits.

        This does not happen after a power loss.
        """
        for transport in self._transports.values():
            for reset in transport.connections_to(address):
                seconds = self.draw_reset_delay()
                if seconds is not None and self.reachable(address, transport.local_address):
                    self.scheduler.call_at(self.scheduler.time + seconds, reset)

    # -- used by transports ----------------------------------------------------------------------

    def join(self, transport: SimTransport) -> None:
        """Bind a transport to its address. The address of a crashed incarnation can be reused."""
        bound = self._transports.get(transport.local_address)
        if bound is not None and bound.is_serving:
            raise TransportError(f"address {transport.local_address} is already in use on this network")
        self._transports[transport.local_address] = transport

    def announce(self, src: str, dst: str, request: AnyRequest) -> ResponseObserver:
        """Tell the watchers of a request that is being sent. A subclass may return an observer of its response."""
        for watcher in self.watchers:
            watcher.request_sent(src, dst, request)
        return None

    def owns_address(self, transport: SimTransport) -> bool:
        """Return whether ``transport`` still owns its address, rather than a later incarnation."""
        return self._transports.get(transport.local_address) is transport

    def serving(self, address: str) -> SimTransport | None:
        transport = self._transports.get(address)
        return transport if transport is not None and transport.is_serving else None

    @property
    def has_dead_snapshots(self) -> bool:
        """Whether any server is still sending a snapshot over a dead connection."""
        return any(transport.has_dead_snapshot_stream for transport in self._transports.values())

    def reset_dead_snapshots(self) -> None:
        """Let the senders of snapshots notice their dead connections now."""
        for transport in self._transports.values():
            for stream in transport._snapshots_out:
                if not stream.is_alive:
                    stream.break_at_sender("the connection is dead")

    def is_receiving_snapshot(self, address: str) -> bool:
        """Return whether the server at ``address`` is receiving or installing a snapshot."""
        transport = self._transports.get(address)
        return transport is not None and transport.is_receiving_snapshot

    def draw_delay(self, src: str, dst: str, size: int = 0) -> float | None:
        """Draw the delay of a message of ``size`` bytes on a link, or return None if it is lost."""
        conditions, rng = self.conditions, self._random
        self.counts["sent"] += 1
        if conditions.loss and rng.random() < conditions.loss:
            self.counts["lost"] += 1
            return None
        seconds = (
            conditions.delay + rng.expovariate(1.0) * conditions.jitter + self._slow.get((src, dst), 0.0)
        )
        if conditions.lateness and rng.random() < conditions.lateness:
            self.counts["late"] += 1
            seconds += rng.random() * conditions.late_by
        return seconds

    def decode_cached[T](self, decode: Callable[[bytes], T], payload: bytes) -> T:
        """Return ``decode(payload)``, using a cache because heartbeats and responses repeat often."""
        if self.scheduler.lines is not None and not self.scheduler.preemption_suspended:
            # With line preemption, a cache hit would skip lines and make the schedule depend on the cache.
            return decode(payload)
        message: T | None = self._decoded.get((decode, payload))
        if message is None:
            message = decode(payload)
            if not getattr(message, "entries", ()):  # servers must not share Log objects
                if len(self._decoded) >= _DECODE_CACHE_SIZE:
                    self._decoded.clear()
                self._decoded[decode, payload] = message
        return message

    def track_delivery(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        return arrive if self.journal is None else self.journal.follow(message, arrive)

    def send(
        self, src: str, dst: str, payload: bytes, arrive: Callable[[], None], may_duplicate: bool = True
    ) -> None:
        """Send a message that is not part of a stream. It may be lost, duplicated or reordered."""
        scheduler = self.scheduler
        scheduler.mix(zlib.crc32(payload))
        copies = 1
        if (
            may_duplicate
            and self.conditions.duplication
            and self._random.random() < self.conditions.duplication
        ):
            self.counts["duplicated"] += 1
            copies = 2
        for _ in range(copies):
            seconds = self.draw_delay(src, dst, len(payload))
            if seconds is not None:
                scheduler.call_at(
                    scheduler.time + seconds, partial(self._arrive, self._epoch, src, dst, arrive)
                )

    def deliver(self, src: str, dst: str, arrive: Callable[[], None]) -> None:
        """Call ``arrive`` for a message that has crossed its link. A subclass may hold the message back."""
        arrive()

    def _arrive(self, epoch: int, src: str, dst: str, arrive: Callable[[], None]) -> None:
        # Reachability is checked on arrival, so that a partition also drops in-flight messages.
        if epoch == self._epoch and self.reachable(src, dst):
            arrive()
        else:
            self.counts["blocked"] += 1

    def draw_reset_delay(self) -> float | None:
        """Draw the delay until one end of a broken stream receives a reset, or return None if it never does."""
        if self._random.random() < self.conditions.reset_probability:
            return self._random.expovariate(1.0) * 0.05
        return None


class SimTransport(Transport):
    """One incarnation's endpoint on a ``SimNetwork``."""

    carries_questions = True  # supports application RPCs (Raft.ask)

    def __init__(self, network: SimNetwork, runtime: SimRuntime, address: str) -> None:
        self.network = network
        self.runtime = runtime
        self._address = address
        self._handler: RpcHandler | None = None
        self._closed = False
        self._calls: dict[SimCall, str] = {}  # The address that each call was meant for.
        self._streams: dict[SimPipeline, None] = {}
        self._snapshots_out: dict[SimSnapshotStream, None] = {}
        self._snapshots_in: dict[SimSnapshotStream, None] = {}
        self._died_at: dict[str, float] = {}  # When the connection for calls was lost, by address.
        network.join(self)

    @property
    def local_address(self) -> str:
        return self._address

    @property
    def listens_there(self) -> bool:  # type: ignore[override]
        return not self.network.has_proxies

    @property
    def is_serving(self) -> bool:
        """Whether the transport has a handler, is open, and belongs to a running server."""
        return self._handler is not None and not self._closed and not self.runtime.group.dead

    @property
    def is_receiving_snapshot(self) -> bool:
        return bool(self._snapshots_in)

    def serve(self, handler: RpcHandler) -> None:
        self._handler = handler

    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        call_filter = self.network.call_filter
        if call_filter is None:
            return self._call(peer, request, timeout)
        return call_filter(request, partial(self._call, peer, request, timeout))

    def _call(self, peer: Server, request: Request, timeout: float) -> Response:
        self.runtime.enter()
        if self._closed:
            raise TransportError(f"the transport at {self._address} is closed")
        call = SimCall(self, self._resolved(peer, request).address, METHODS[type(request)])
        self._calls[call] = peer.address
        try:
            if self._has_live_connection(call):
                call.send(request)
            call.done.wait(timeout)
        finally:
            self._calls.pop(call, None)
        call.abandoned = True
        if isinstance(call.outcome, RaftError):
            error_class = NotDeliveredError if isinstance(call.outcome, NotDeliveredError) else TransportError
            raise error_class(
                f"{type(request).__name__} to {peer.id} at {peer.address}: {call.outcome}"
            ) from call.outcome
        if call.outcome is None:
            raise TransportError(
                f"{type(request).__name__} to {peer.id} at {peer.address}: no response within {timeout:g} s"
            )
        return call.outcome

    def _resolved(self, peer: Server, request: AnyRequest | None) -> Server:
        """Return ``peer`` with the address that the connection really reaches, which a fault may have redirected."""
        resolve = self.network._resolve
        if resolve is None:
            return peer
        return replace(peer, address=resolve(self._address, peer.address, request))

    def _has_live_connection(self, call: SimCall) -> bool:
        """Return whether ``call`` can be sent, after ``kill_connections`` may have silently killed its connection.

        A real transport trusts a connection for ``PROOF_SECONDS``, so a call within that time is lost. A later call
        waits ``PROBE_SECONDS`` for a probe to fail, and then uses a new connection (``transport/_health.py``).
        """
        died_at = self._died_at.pop(call.dst, None)
        if died_at is None:
            return True
        return self.network.scheduler.time >= died_at + PROOF_SECONDS and not call.done.wait(PROBE_SECONDS)

    def kill_connections(self, address: str, calls: bool) -> None:
        """See ``SimNetwork.kill_connections``."""
        if calls:
            self._died_at.setdefault(address, self.network.scheduler.time)
        streams: list[SimPipeline | SimSnapshotStream] = [*self._streams, *self._snapshots_out]
        for stream in streams:
            if stream.dst == address:
                stream.kill()

    def allows_second_pipeline(self, peer: Server) -> bool:
        return True

    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        self.runtime.enter()
        if self._closed:
            raise TransportError(f"the transport at {self._address} is closed")
        stream = SimPipeline(self, self._resolved(peer, None), on_reply, on_error)
        self._streams[stream] = None
        self.network.streams_opened[self._address] += 1
        return stream

    def install_snapshot(
        self,
        peer: Server,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
    ) -> InstallSnapshotResponse:
        self.runtime.enter()
        description = f"snapshot to {peer.id} at {peer.address}"
        if self._closed:
            raise TransportError(f"{description}: the transport at {self._address} is closed")
        chunk_bytes = self.network.snapshot_chunk_bytes
        stream: SimSnapshotStream | None = None

        def is_over_or_dead() -> bool:
            assert stream is not None
            stream.check_connection()
            return is_over()

        sender = SnapshotSender(
            self.runtime, description, request, source, timeout, is_over_or_dead, chunk_bytes
        )
        stream = SimSnapshotStream(self, self._resolved(peer, request), request, sender)
        self._snapshots_out[stream] = None
        try:
            return stream.run()
        finally:
            self._snapshots_out.pop(stream, None)

    def forget(self, peer: Server) -> None:
        self._died_at.pop(peer.address, None)
        for call, address in list(self._calls.items()):
            if address == peer.address:
                call.finish(TransportError("the connections to the peer were closed"))

    def close(self) -> None:
        self.runtime.enter()
        self._closed = True
        for call in list(self._calls):
            call.finish(TransportError(f"the transport at {self._address} was closed"))
        for stream in list(self._streams):
            stream.fail(f"the transport at {self._address} was closed")
        for transfer in list(self._snapshots_out):
            transfer.break_at_sender(f"the transport at {self._address} was closed")
        for transfer in list(self._snapshots_in):
            transfer.break_at_receiver(f"the transport at {self._address} was closed")
        if self.network.owns_address(self):
            self.network.reset_connections(self._address)
        self.runtime.scheduler.switch()

    def receive(
        self,
        src: str,
        method: Method,
        payload: bytes,
        respond: Callable[[Request, RpcResult], None],
        is_abandoned: Callable[[], bool],
    ) -> None:
        """Decode an incoming request and pass it to the handler. Runs on a task of this server."""
        self.runtime.enter()
        handler = self._handler
        if handler is None or self._closed:
            return
        request = self.network.decode_cached(method.decode_request, payload)
        if self.network.on_receive is not None:
            self.network.on_receive(src, self._address, request)
        handler.receive(IncomingRpc(request, partial(respond, request), len(payload), is_abandoned))

    def receive_snapshot(
        self, request: InstallSnapshotRequest, stream: SimSnapshotStream, receiver: SnapshotReceiver
    ) -> InstallSnapshotResponse | RaftError | None:
        """Pass an incoming snapshot to the handler and return the response. Runs on a task of this server."""
        self.runtime.enter()
        handler = self._handler
        if handler is None or self._closed:
            return None
        if self.network.on_receive is not None:
            self.network.on_receive(stream.src, self._address, request)
        self._snapshots_in[stream] = None
        try:
            return handler.receive_snapshot(request, receiver)
        except RaftError as error:
            return error
        finally:
            self._snapshots_in.pop(stream, None)

    def connections_to(self, address: str) -> list[Callable[[], None]]:
        """Return a reset callback for each of this transport's connections to ``address``."""
        reason = "the connection was reset"
        resets: list[Callable[[], None]] = [
            partial(call.finish, TransportError(reason)) for call in self._calls if call.dst == address
        ]
        resets += [partial(stream.fail, reason) for stream in self._streams if stream.dst == address]
        resets += [partial(s.break_at_sender, reason) for s in self._snapshots_out if s.dst == address]
        resets += [partial(s.break_at_receiver, reason) for s in self._snapshots_in if s.src == address]
        return [*resets, partial(self.check_leader, address)]

    def check_leader(self, address: str, is_firewalled: bool = False) -> None:
        """Simulate ``ExitProbe`` after a reset from ``address``. Safe to call from a timer of the scheduler.

        If the address is the leader's and refuses a new connection, tell the handler that its leader is gone.

        Args:
            is_firewalled: Whether the connection is refused even if the server is running.
        """
        network = self.network

        def start(run: Callable[[], None]) -> None:
            if self.is_serving:
                network.scheduler.spawn(
                    f"net-{self._address}-probe", run, self.runtime.group, is_internal=True
                )

        def connect() -> None:
            watched = getattr(self._handler, "watch_leader", lambda: None)()
            if watched is not None and watched[0] == address:
                network.send(self._address, address, b"", partial(arrive, watched[1]))

        def arrive(on_gone: Callable[[], None]) -> None:
            if is_firewalled or network.serving(address) is None:
                network.send(address, self._address, b"", partial(start, on_gone))

        start(connect)

    @property
    def has_dead_snapshot_stream(self) -> bool:
        return self.is_serving and any(not stream.is_alive for stream in self._snapshots_out)

    def forget_stream(self, stream: SimPipeline) -> None:
        self._streams.pop(stream, None)
