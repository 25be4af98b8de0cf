"""What a transport must do: carry Raft's RPCs between servers.  Users may bring their own."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Protocol

from .._addresses import check_new_address, check_new_id
from ..configuration import Configuration, Server
from ..errors import ConfigError, RaftError, TransportError, UnsupportedProtocolError
from ..messages import (
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)


class IncomingRpc:
    """A request from another server, on its way to this server's main thread.

    Attributes:
        request: what was asked.
        size_bytes: what it weighs while it waits, as the transport received it.
    """

    __slots__ = ("_is_abandoned", "_respond", "request", "size_bytes")

    def __init__(
        self,
        request: Request,
        respond: Callable[[Response | RaftError], None],
        size_bytes: int = 0,
        is_abandoned: Callable[[], bool] | None = None,
    ) -> None:
        """Wrap ``request``; ``respond`` must be callable from any thread, once, without blocking."""
        self.request = request
        self.size_bytes = size_bytes
        self._respond = respond
        self._is_abandoned = is_abandoned

    def respond(self, answer: Response | RaftError) -> None:
        """Send the answer, or an error whose text the caller gets.  Any thread; never blocks."""
        self._respond(answer)

    @property
    def abandoned(self) -> bool:
        """True once the caller has given up, so that answering is a waste."""
        return self._is_abandoned is not None and self._is_abandoned()


class SnapshotSource(Protocol):
    """The bytes of a snapshot that another server is sending.  One thread reads it."""

    def read(self, max_bytes: int) -> bytes:
        """The next bytes, at least one; b"" once all that were announced have been read, and no more came.

        Blocks until there are some.

        Raises:
            TransportError: the stream broke, brought nothing for too long, ended early, or
                carries more than was announced.  What was read of it is worthless.
        """


class RpcHandler(Protocol):
    """The server behind a transport."""

    def receive(self, rpc: IncomingRpc) -> None:
        """Take ``rpc``; it is answered later from any thread.  Never blocks.

        Called on the transport's threads.
        """

    def receive_snapshot(
        self, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        """Read the snapshot from ``source``, store it, and return the answer to the sender.

        Called on a thread of the transport, which may block here until the snapshot is stored.
        Nothing needs to be read if the answer is known without.  A RaftError, returned or
        raised, reaches the sender as text.
        """


class AppendPipeline(ABC):
    """A stream of AppendEntries to one peer, answered in order."""

    @abstractmethod
    def send(self, request: AppendEntriesRequest) -> None:
        """Send one more request without waiting for the answers to earlier ones.

        Called by one thread at a time, though not always the same: the server's main thread sends
        small requests itself.  So never wait for the network here; queue what it does not take.

        Raises:
            TransportError: the pipeline is broken or closed; nothing of it can be trusted.
        """

    @abstractmethod
    def close(self) -> None:
        """End the stream and free what it holds.  Idempotent; wakes whoever is blocked in it."""


@contextmanager
def transport_errors(transport: Transport) -> Iterator[None]:
    """Turn an error of the network that ``transport`` lets out into TransportError: it must not end the server."""
    try:
        yield
    except RaftError:  # some are TimeoutErrors, too, which are OSErrors
        raise
    except OSError as error:
        raise of_network(transport, error) from error


def of_network(transport: Transport, error: OSError) -> TransportError:
    """What ``transport_errors`` makes of ``error``, for who cannot afford a context for each message."""
    return TransportError(f"{type(transport).__name__} could not do it: {error!r}")


class PossibleProtocolMismatchError(Exception):
    """Marks a failure that is typical of a peer with a different transport or TLS setting."""


class WrongServerError(TransportError):
    """Another server answers at the address of a peer."""


def check_sender(peer: Server, response: AnyResponse) -> None:
    """Raise WrongServerError if another server answers at the address of ``peer``.

    Two names for one server would make a majority out of fewer disks.  Some answers of Go servers name nobody.
    """
    sender = response.header.id
    if peer.id and sender not in ("", peer.id):
        raise WrongServerError(
            f"{sender} answers at {peer.address}, where {peer.id} should be. Correct the address of {peer.id} "
            f"(add_voter with its id) or of {sender}"
        )


def check_answer(transport: Transport, peer: Server, response: AnyResponse) -> None:
    """As ``check_sender``, and begin with new connections if it was another server.

    One that works is kept for ever, and the name may lead to the right server by now.
    """
    try:
        check_sender(peer, response)
    except TransportError:
        with transport_errors(transport):
            transport.forget(peer)
        raise


def ask_peer(transport: Transport, peer: Server, request: Request, timeout: float) -> Response:
    """Return the answer of ``peer`` itself.  Blocks for up to ``timeout`` seconds.

    Raises:
        RaftError: as ``Transport.call`` does; a TransportError also if somebody else answers.
    """
    with transport_errors(transport):
        response = transport.call(peer, request, timeout)
    check_answer(transport, peer, response)
    return response


def check_newcomers(
    check_address: Callable[[str], None], configuration: Configuration, known: Configuration = Configuration()
) -> None:
    """Refuse an id or an address with a slip in it, before it is the cluster's.

    ``check_address`` is the transport's.  What ``known`` has already passes: such a cluster works,
    and must be able to go on.

    Raises:
        ConfigError: an id has what nobody sees, or nobody could ever be reached at an address.
    """
    for server in configuration.servers:
        old = known.find(server.id)
        where = f"server {server.id!r} cannot be a member: "
        if old is None:
            check_new_id(server.id, where)
        if old is None or old.address != server.address:
            check_new_address(server.address, where)
            try:
                check_address(server.address)
            except ConfigError as error:
                raise ConfigError(f"{where}{error}") from None


class Transport(ABC):
    """Serves the RPCs of other servers and calls theirs.

    Methods may be called from any thread.  Constructing a transport may bind its address, but
    starts no thread; ``serve`` does.

    Attributes:
        in_use_by: id of the server that has it, or None.  Each server needs one of its own.
        carries_questions: whether ``call`` knows ``AskRequest``, with which programs talk to each other.
            Such a request arrives once or not at all, and ``call`` raises NotDeliveredError only if it did not.
        listens_there: whether it listens at ``local_address`` itself.  If it only says so, a copy of this server on
            another machine may say the same.
    """

    in_use_by: str | None = None
    carries_questions: bool = False
    listens_there: bool = True

    @property
    @abstractmethod
    def local_address(self) -> str:
        """The address under which other servers reach this one (the advertised one)."""

    def check_address(self, address: str) -> None:  # noqa: B027  (optional to override)
        """Raise ConfigError if ``address`` cannot be that of a server.  Asked before one becomes a member."""

    def attach(self, raft: Any) -> None:  # noqa: B027  (optional to override)
        """Learn whose transport this is: ``raft`` is the ``pyraft.Raft``, about to ``serve``.

        For a transport that lets operators control the server from afar.
        """

    @abstractmethod
    def serve(self, handler: RpcHandler) -> None:
        """Begin handing incoming requests to ``handler``.  Called once."""

    @abstractmethod
    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        """Send ``request`` to ``peer`` and wait for the answer, at most ``timeout`` seconds.

        Heartbeats and votes never queue behind bulk data.

        Raises:
            TransportError: no answer in time, no connection, or the peer answered an error.
            UnsupportedProtocolError: the peer does not know this call.
        """

    @abstractmethod
    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        """Open a stream of AppendEntries to ``peer``.

        ``on_reply`` gets the answers in the order of the requests; ``on_error`` is called at
        most once, when the stream breaks, and nothing is called after it.  Both run on a
        thread of the transport and must not block.  After ``close`` a late call is possible:
        the receiver tells streams apart.

        Raises:
            TransportError: the stream cannot even be begun.
        """

    def install_snapshot(
        self,
        peer: Server,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
    ) -> InstallSnapshotResponse:
        """Send a snapshot, ``request.size`` bytes of ``source``, and wait for the answer.

        Blocks the calling thread, which reads ``source`` piece by piece.  Heartbeats, votes and
        other calls to the peer do not queue behind it.  If it ends in an error before the last
        byte, the peer's handler cannot take what it got for a complete snapshot.

        Args:
            timeout: seconds without progress (the peer takes no more bytes) after which it
                fails, however long the whole takes.  The answer may come up to ten times as
                long after the last byte: the peer may load the snapshot before it answers.
            is_over: asked several times a second; once it says True the stream is cancelled.

        Raises:
            TransportError: no progress, no answer in time, no connection, the peer answered an
                error, ``is_over``, or ``source`` failed or ended early (see ``__cause__``).
            UnsupportedProtocolError: this transport, or the peer, cannot do it.
        """
        raise UnsupportedProtocolError(f"{type(self).__name__} cannot send snapshots")

    def problems(self) -> Sequence[str]:
        """What an operator should see to, in plain words: a certificate that ends soon.  Any thread; never blocks."""
        return ()

    def forget(self, peer: Server) -> None:  # noqa: B027  (optional to override)
        """Free connections and threads kept for ``peer``.  It may be called again later."""

    @abstractmethod
    def close(self) -> None:
        """Stop serving, fail every call in flight with TransportError, free everything.  Idempotent."""
