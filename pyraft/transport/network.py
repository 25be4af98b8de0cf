"""What transports on a real network have in common: an address, peers' connections, a handler, an end.

Addresses that servers are reached at.

Which streams of other servers a transport has open: only so many, and one for each sender.
"""

from __future__ import annotations

import logging
import socket
from abc import abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Generic, Protocol, TypeVar

from .._addresses import check_callable, is_everywhere, split_address
from ..configuration import Server
from ..errors import ConfigError, RaftError, TransportError
from ..messages import AppendEntriesRequest, InstallSnapshotRequest, InstallSnapshotResponse
from ..runtime.executor import Workers
from ..runtime.process import refuse_patched_threads
from ..runtime.threads import Runtime, ThreadRuntime
from .base import IncomingRpc, RpcHandler, SnapshotSource, Transport

_log = logging.getLogger(__name__)

CLOSE_SECONDS = 5.0
"""So long closing waits for the threads to end."""
UNUSED_SECONDS = 600.0
"""Connections that nobody has used for so long may belong to a server that was removed."""


class Connections(Protocol):
    """What a transport has open to one address."""

    used_at: float
    """When they were last asked for."""

    @property
    def is_in_use(self) -> bool:
        """Whether something is on its way, or a pipeline is open."""

    def close(self) -> None:
        """Fail what is going on, and free the rest."""

    def join(self, timeout: float) -> None:
        """Wait, at most ``timeout`` seconds each, until threads of its own have ended."""


C = TypeVar("C", bound=Connections)


class NetworkTransport(Transport, Generic[C]):
    """Keeps the connections by address, and hands what comes in to the handler."""

    carries_questions = True

    def __init__(self, name: str, max_workers: int) -> None:
        """``name`` is for the threads; the subclass sets ``_address`` once it has one."""
        refuse_patched_threads()
        self._runtime: Runtime = ThreadRuntime()
        self._lock = self._runtime.lock()
        self._workers = Workers(self._runtime, name, max_workers)
        self._address = ""
        self._closed = False
        self._handler: RpcHandler | None = None
        self._peers: dict[str, C] = {}
        self._latest: tuple[AppendEntriesRequest | None, bytes] = (None, b"")

    @abstractmethod
    def _new_connections(self, address: str) -> C:
        """Connections to ``address``, none of them made yet.  Under the lock."""

    @abstractmethod
    def _stop(self, served: bool) -> None:
        """Stop serving; ``served``: it ever began to.  The connections to peers are closed already."""

    @property
    def local_address(self) -> str:
        return self._address

    def check_address(self, address: str) -> None:
        check_callable(address)

    def serve(self, handler: RpcHandler) -> None:
        with self._lock:
            if self._closed:
                raise TransportError(self._why_closed())
            self._handler = handler

    def forget(self, peer: Server) -> None:
        with self._lock:
            connections = self._peers.pop(peer.address, None)
        if connections is not None:
            connections.close()

    def close(self) -> None:
        with self._lock:
            if self._closed:
                return
            self._closed = True
            peers, self._peers = list(self._peers.values()), {}
        for connections in peers:
            connections.close()
        self._stop(self._handler is not None)
        self._workers.shutdown(wait=False)
        self._workers.join(CLOSE_SECONDS)
        for connections in peers:
            connections.join(CLOSE_SECONDS)

    def _connect(self, peer: Server) -> C:
        now = self._runtime.now()
        connections = self._peers.get(peer.address)
        if connections is not None:
            connections.used_at = now
            return connections
        with self._lock:
            if self._closed:
                raise TransportError(f"to {peer.id} at {peer.address}: {self._why_closed()}")
            connections = self._peers.get(peer.address)
            if connections is None:
                connections = self._peers[peer.address] = self._new_connections(peer.address)
            connections.used_at = now
            unused = self._take_unused(now)
        for each in unused:
            each.close()
        return connections

    def _take_unused(self, now: float) -> list[C]:
        """Connections to free: servers come and go, under new addresses, for as long as this one runs."""
        unused = [
            address
            for address, connections in self._peers.items()
            if connections.used_at < now - UNUSED_SECONDS and not connections.is_in_use
        ]
        return [self._peers.pop(address) for address in unused]

    def bytes_of(
        self, request: AppendEntriesRequest, encode: Callable[[AppendEntriesRequest], bytes]
    ) -> bytes:
        """What ``encode`` makes of ``request``, once where a leader gives the very same one to all its peers."""
        latest, data = self._latest
        if latest is not request:
            data = encode(request)
            self._latest = request, data
        return data

    def _why_closed(self, otherwise: str = "") -> str:
        """Why something that was open is not any more; ``otherwise``, unless the whole transport was closed."""
        if self._closed:
            return f"the transport at {self._address} is closed"
        return otherwise or "its connections were closed meanwhile"

    def _deliver(self, name: str, rpc: IncomingRpc) -> None:
        """Let the handler take ``rpc``, and answer it later; if it cannot, that is the answer."""
        try:
            self._present_handler().receive(rpc)
        except Exception as error:
            rpc.respond(_answer_of(error, name))

    def _deliver_snapshot(
        self, name: str, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        """Let the handler read the snapshot; its answer, or why there is none."""
        try:
            return self._present_handler().receive_snapshot(request, source)
        except Exception as error:
            return _answer_of(error, name)

    def _present_handler(self) -> RpcHandler:
        handler = self._handler
        if handler is None or self._closed:
            raise TransportError(f"the server at {self._address} is closing")
        return handler


def _answer_of(error: Exception, name: str) -> RaftError:
    if isinstance(error, RaftError):
        return error
    _log.error("the handler failed on %s", name, exc_info=error)
    return TransportError(f"the handler failed on {name}: {error!r}")


def check_advertised(bind: str, advertise: str | None) -> str:
    """The address under which others reach a server that listens on ``bind``; port 0 = as bound.

    Raises:
        ConfigError: others could not call it.
    """
    host, _ = split_address(bind, "bind")
    if advertise is None:
        if is_everywhere(host):
            raise ConfigError(
                f"bind={bind!r} means every address of this machine and none that others could call: "
                f"pass advertise= too, the address under which the other servers reach this one"
            )
        return bind
    host, _ = split_address(advertise, "advertise")
    if is_everywhere(host):
        raise ConfigError(
            f"advertise={advertise!r} is no address that others could call: use this machine's host name or IP"
        )
    return advertise


_GRPC_FILES = ("unix", "unix-abstract", "vsock", "external")
"""What grpc, asked to listen there, takes for something else than a host."""


def grpc_target(address: str) -> str:
    """``address`` for a grpc channel: without a scheme in front, a host called unix or dns would be taken for one."""
    host, colon, port = address.rpartition(":")
    if not host.isascii():
        with suppress(UnicodeError):  # certificates and name servers know it by that name, too
            host = host.encode("idna").decode()
    return f"dns:///{host}{colon}{port}"


def grpc_bind(bind: str, host: str, port: int) -> str:
    """``bind``, which is ``host`` and ``port``, for a grpc server.

    Raises:
        OSError: no name server knows the host.
    """
    if not host:
        return f"[::]:{port}"  # IPv4, too
    if host not in _GRPC_FILES:
        return bind
    family, *_, found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    return f"[{found[0]}]:{port}" if family is socket.AF_INET6 else f"{found[0]}:{port}"


class InboundStream(Protocol):
    """A stream that another server has opened."""

    def end(self) -> None:
        """Wake everybody who waits in it, so that they leave it."""

    def fail(self, error: RaftError) -> None:
        """End it, and tell the other side why."""


S = TypeVar("S", bound=InboundStream)


class Admission(Generic[S]):
    """The inbound streams of one kind, and whose they are."""

    def __init__(self, runtime: Runtime, limit: int) -> None:
        self._limit = limit
        self._lock = runtime.lock()
        self._senders: dict[S, str | None] = {}

    def __len__(self) -> int:
        return len(self._senders)

    def __iter__(self) -> Iterator[S]:
        return iter(list(self._senders))

    def admit(self, stream: S) -> bool:
        """Whether there is room for one more, at the price of one that has not said whose it is."""
        nameless = None
        with self._lock:
            if len(self._senders) >= self._limit:
                nameless = next((s for s, sender in self._senders.items() if sender is None), None)
                if nameless is None:
                    return False
                del self._senders[nameless]
            self._senders[stream] = None
        if nameless is not None:
            nameless.end()
        return True

    def name(self, stream: S, sender: str) -> None:
        """End the stream that ``sender`` had before: it has forgotten it, or will never know."""
        if self._senders.get(stream, sender) == sender:
            return  # known, or ended already
        with self._lock:
            older = [s for s, known in self._senders.items() if known == sender and s is not stream]
            for one in older:
                del self._senders[one]
            if stream in self._senders:
                self._senders[stream] = sender
        for one in older:
            one.fail(TransportError(f"a newer stream of {sender} took over"))

    def drop(self, stream: S) -> None:
        """It has ended."""
        with self._lock:
            self._senders.pop(stream, None)
