"""The network of a simulation: real wire bytes, carried by the scheduler's timers.

Every message is encoded when it is sent and decoded where it arrives, so nothing that can change is shared.
What is lost is silent: a call runs into its deadline.  A stream (a pipeline, a snapshot) keeps its
order and breaks when it loses a message, as a connection does; its ends learn of that soon, late or
not at all, but for who sends a snapshot: real transports find out when its connection is dead.  Requests
arrive on a task of the receiving server, one for each, so that they meet its other threads at any point.
"""

from __future__ import annotations

import random
import zlib
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO, Protocol, TypeVar

from ...configuration import Server
from ...errors import NotDeliveredError, RaftError, TransportError
from ...messages import (
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)
from ...transport._grpc.codec import METHODS, Method
from ...transport._snapshot_stream import SnapshotReceiver, SnapshotSender
from ...transport.base import AppendPipeline, IncomingRpc, RpcHandler, Transport
from .rpc import SNAPSHOT_CHUNK_BYTES, Answer, Call, NetworkWatcher, SnapshotStream, Stream
from .runtime import SimRuntime
from .scheduler import Scheduler

T = TypeVar("T")

_DECODED = 1000  # messages that are kept


class NetworkJournal(Protocol):
    """Learns what became of messages."""

    def follow(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        """``arrive``, which is called where and when ``message`` arrives, and tells of it first."""


@dataclass
class Conditions:
    """What the network does to messages.  Probabilities per message, seconds one way."""

    delay: float = 0.0005
    """Every message takes this long ..."""
    jitter: float = 0.001
    """... and a random time of this mean on top, so that messages overtake each other."""
    loss: float = 0.0
    duplication: float = 0.0
    lateness: float = 0.0
    """The probability of a delay of up to ``late_by``: delivery after everything has changed."""
    late_by: float = 3.0
    knows_of_breaks: float = 0.7
    """The probability that the sender is told of a broken stream (a reset arrives)."""


class SimNetwork:
    """Connects the transports of the simulated servers.

    Attributes:
        conditions: for every link.
        counts: of what happened to messages.
        streams_opened: how many pipelines, by the address of who sends.
        snapshot_chunk_bytes: the size of a snapshot's pieces.
        journal: learns what became of each message, None = nobody does.
    """

    def __init__(self, scheduler: Scheduler, watchers: Iterable[NetworkWatcher] = ()) -> None:
        self.scheduler = scheduler
        self.conditions = Conditions()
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
        self._random: random.Random = scheduler.random("network")
        self._transports: dict[str, SimTransport] = {}
        self._group_of: dict[str, int] = {}
        self._one_way: list[tuple[str, str]] = []
        self._slow: dict[tuple[str, str], float] = {}
        self._cuts: dict[object, frozenset[tuple[str, str]]] = {}
        self._decoded: dict[tuple[Callable[[bytes], Any], bytes], Any] = {}
        self._world = 0  # how often all was lost; messages of another one arrive nowhere

    # -- for stories and faults ----------------------------------------------------------------

    def partition(self, *groups: Iterable[str]) -> None:
        """Let only servers of one group reach each other; those named in none form one more."""
        self._group_of = {address: number for number, group in enumerate(groups, 1) for address in group}

    def block(self, src: str, dst: str) -> None:
        """Lose what ``src`` sends to ``dst``; the other way stays open."""
        self._one_way.append((src, dst))

    def cut(self, owner: object, links: Iterable[tuple[str, str]]) -> None:
        """Lose what is sent on ``links``, each (from, to), until ``mend(owner)`` or another cut of its."""
        self._cuts[owner] = frozenset(links)

    def mend(self, owner: object) -> None:
        """End the cut of ``owner``; those of others stay."""
        self._cuts.pop(owner, None)

    def deliver_again(self, src: str, dst: str, request: Request, seconds: float) -> None:
        """Bring a copy of a request that ``src`` once sent, so late; its answer goes to nobody."""
        source = self._transports.get(src)
        if source is None:
            return
        copy = Call(source, dst, METHODS[type(request)])
        arrive = copy.made_of(request)
        self.counts["again"] += 1
        self.scheduler.call_at(
            self.scheduler.time + seconds, partial(self._arrive, self._world, src, dst, arrive)
        )

    def lose_all(self) -> None:
        """Lose every message that is on its way and stands for itself."""
        self._world += 1

    def slow(self, src: str, dst: str, seconds: float) -> None:
        """Let messages from ``src`` to ``dst`` take ``seconds`` more; 0 = as before."""
        self._slow[src, dst] = seconds

    def heal(self) -> None:
        """End partitions, one-way blocks and slow links; ``conditions`` stay."""
        self._group_of = {}
        self._one_way = []
        self._slow = {}
        self._cuts = {}

    def reachable(self, src: str, dst: str) -> bool:
        """Whether a message from ``src`` arrives at ``dst`` now."""
        groups = self._group_of
        if groups and groups.get(src, 0) != groups.get(dst, 0):
            return False
        link = (src, dst)
        if self._cuts and any([link in links for links in self._cuts.values()]):
            return False
        return link not in self._one_way

    def is_quick(self, src: str, dst: str) -> bool:
        """Whether a message from ``src`` arrives at ``dst``, and as soon as any does."""
        return not self._slow.get((src, dst)) and self.reachable(src, dst)

    def reset_connections(self, address: str) -> None:
        """Nobody serves there any more, and the machine lets those know who wait; after a power cut none does."""
        for transport in self._transports.values():
            for reset in transport.connections_to(address):
                seconds = self.tells_of_break()
                if seconds is not None and self.reachable(address, transport.local_address):
                    self.scheduler.call_at(self.scheduler.time + seconds, reset)

    # -- for the transports ----------------------------------------------------------------------

    def join(self, transport: SimTransport) -> None:
        """Take an address; a crashed incarnation's is free."""
        taken = self._transports.get(transport.local_address)
        if taken is not None and taken.is_serving:
            raise TransportError(f"address {transport.local_address} is taken on this network")
        self._transports[transport.local_address] = transport

    def is_taken_by(self, transport: SimTransport) -> bool:
        """Whether its address still belongs to it, and not to a later incarnation."""
        return self._transports.get(transport.local_address) is transport

    def serving(self, address: str) -> SimTransport | None:
        """Who serves there, or None."""
        transport = self._transports.get(address)
        return transport if transport is not None and transport.is_serving else None

    @property
    def has_dead_snapshots(self) -> bool:
        """Whether somebody sends one over a connection that is dead, and has not found out."""
        return any(transport.is_sending_in_vain for transport in self._transports.values())

    def is_snapshot_coming_to(self, address: str) -> bool:
        """Whether the server there reads or installs one, or waits for its next piece."""
        transport = self._transports.get(address)
        return transport is not None and transport.is_receiving_snapshot

    def transit(self, src: str, dst: str) -> float | None:
        """How long the next message takes, or None if it is lost."""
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

    def decoded(self, decode: Callable[[bytes], T], payload: bytes) -> T:
        """What ``decode`` makes of ``payload``: most messages are heartbeats and answers, and come often."""
        if self.scheduler.lines is not None and not self.scheduler.undisturbed:
            return decode(payload)  # whether that runs must not depend on what came before
        known: T | None = self._decoded.get((decode, payload))
        if known is None:
            known = decode(payload)
            if not getattr(known, "entries", ()):  # each server has its own
                if len(self._decoded) >= _DECODED:
                    self._decoded.clear()
                self._decoded[decode, payload] = known
        return known

    def followed(self, message: object, arrive: Callable[[], None]) -> Callable[[], None]:
        """``arrive``, which also tells the journal."""
        return arrive if self.journal is None else self.journal.follow(message, arrive)

    def carry(
        self, src: str, dst: str, payload: bytes, arrive: Callable[[], None], may_double: bool = True
    ) -> None:
        """Bring one message that stands for itself: it may be lost, doubled and overtaken."""
        scheduler = self.scheduler
        scheduler.mix(zlib.crc32(payload))
        copies = 1
        if may_double and self.conditions.duplication and self._random.random() < self.conditions.duplication:
            self.counts["duplicated"] += 1
            copies = 2
        for _ in range(copies):
            seconds = self.transit(src, dst)
            if seconds is not None:
                scheduler.call_at(
                    scheduler.time + seconds, partial(self._arrive, self._world, src, dst, arrive)
                )

    def _arrive(self, world: int, src: str, dst: str, arrive: Callable[[], None]) -> None:
        # Looked at on arrival: a partition also stops what is on its way.
        if world == self._world and self.reachable(src, dst):
            arrive()
        else:
            self.counts["blocked"] += 1

    def tells_of_break(self) -> float | None:
        """After how many seconds an end of a broken stream learns of it, or None: never."""
        if self._random.random() < self.conditions.knows_of_breaks:
            return self._random.expovariate(1.0) * 0.05
        return None


class SimTransport(Transport):
    """One incarnation's end of a ``SimNetwork``."""

    carries_questions = True

    def __init__(self, network: SimNetwork, runtime: SimRuntime, address: str) -> None:
        """Take ``address``.

        Raises:
            TransportError: a living server has it.
        """
        self.network = network
        self.runtime = runtime
        self._address = address
        self._handler: RpcHandler | None = None
        self._closed = False
        self._calls: dict[Call, None] = {}
        self._streams: dict[Stream, None] = {}
        self._snapshots_out: dict[SnapshotStream, None] = {}
        self._snapshots_in: dict[SnapshotStream, None] = {}
        network.join(self)

    @property
    def local_address(self) -> str:
        return self._address

    @property
    def is_serving(self) -> bool:
        """Whether requests that arrive find anybody."""
        return self._handler is not None and not self._closed and not self.runtime.group.dead

    @property
    def is_receiving_snapshot(self) -> bool:
        """Whether its handler has one in hand."""
        return bool(self._snapshots_in)

    def serve(self, handler: RpcHandler) -> None:
        self._handler = handler

    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        self.runtime.enter()
        if self._closed:
            raise TransportError(f"the transport at {self._address} is closed")
        call = Call(self, peer.address, METHODS[type(request)])
        self._calls[call] = None
        call.send(request)
        try:
            call.answered.wait(timeout)
        finally:
            self._calls.pop(call, None)
        call.given_up = True
        if isinstance(call.outcome, RaftError):
            kind = NotDeliveredError if isinstance(call.outcome, NotDeliveredError) else TransportError
            raise kind(
                f"{type(request).__name__} to {peer.id} at {peer.address}: {call.outcome}"
            ) from call.outcome
        if call.outcome is None:
            raise TransportError(
                f"{type(request).__name__} to {peer.id} at {peer.address}: no answer in {timeout:g} s"
            )
        return call.outcome

    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        self.runtime.enter()
        if self._closed:
            raise TransportError(f"the transport at {self._address} is closed")
        stream = Stream(self, peer, on_reply, on_error)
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
        what = f"snapshot to {peer.id} at {peer.address}"
        if self._closed:
            raise TransportError(f"{what}: the transport at {self._address} is closed")
        chunk_bytes = self.network.snapshot_chunk_bytes
        stream: SnapshotStream | None = None

        def is_over_or_dead() -> bool:
            assert stream is not None
            stream.look()
            return is_over()

        sender = SnapshotSender(self.runtime, what, request, source, timeout, is_over_or_dead, chunk_bytes)
        stream = SnapshotStream(self, peer, request, sender)
        self._snapshots_out[stream] = None
        try:
            return stream.run()
        finally:
            self._snapshots_out.pop(stream, None)

    def close(self) -> None:
        self.runtime.enter()
        self._closed = True
        for call in list(self._calls):
            call.finish(TransportError(f"the transport at {self._address} was closed"))
        for stream in list(self._streams):
            stream.break_off(f"the transport at {self._address} was closed")
        for one in list(self._snapshots_out):
            one.break_at_sender(f"the transport at {self._address} was closed")
        for one in list(self._snapshots_in):
            one.break_at_receiver(f"the transport at {self._address} was closed")
        if self.network.is_taken_by(self):
            self.network.reset_connections(self._address)
        self.runtime.scheduler.switch()

    def receive(
        self,
        src: str,
        method: Method,
        payload: bytes,
        respond: Callable[[Request, Answer], None],
        is_abandoned: Callable[[], bool],
    ) -> None:
        """Decode a request that arrived and give it to the server.  On a task of this server."""
        self.runtime.enter()
        handler = self._handler
        if handler is None or self._closed:
            return
        request = self.network.decoded(method.decode_request, payload)
        handler.receive(IncomingRpc(request, partial(respond, request), len(payload), is_abandoned))

    def receive_snapshot(
        self, request: InstallSnapshotRequest, stream: SnapshotStream, receiver: SnapshotReceiver
    ) -> InstallSnapshotResponse | RaftError | None:
        """Let the server read a snapshot, and return its answer.  On a task of this server."""
        self.runtime.enter()
        handler = self._handler
        if handler is None or self._closed:
            return None
        self._snapshots_in[stream] = None
        try:
            return handler.receive_snapshot(request, receiver)
        except RaftError as error:
            return error
        finally:
            self._snapshots_in.pop(stream, None)

    def connections_to(self, address: str) -> list[Callable[[], None]]:
        """What resets each connection that this end has to ``address``."""
        reason = "the connection was reset"
        resets: list[Callable[[], None]] = [
            partial(call.finish, TransportError(reason)) for call in self._calls if call.dst == address
        ]
        resets += [partial(stream.break_off, reason) for stream in self._streams if stream.dst == address]
        resets += [partial(one.break_at_sender, reason) for one in self._snapshots_out if one.dst == address]
        resets += [partial(one.break_at_receiver, reason) for one in self._snapshots_in if one.src == address]
        return resets

    @property
    def is_sending_in_vain(self) -> bool:
        """Whether a connection is dead that this end sends a snapshot over."""
        return self.is_serving and any(not stream.is_alive for stream in self._snapshots_out)

    def forget_stream(self, stream: Stream) -> None:
        """The stream has ended."""
        self._streams.pop(stream, None)
