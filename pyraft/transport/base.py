"""The interface for carrying Raft RPCs between servers. Subclass ``Transport`` to add a transport."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Protocol

from .._util.addresses import check_new_address, check_new_id
from ..configuration import Configuration, Server
from ..errors import ConfigError, NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ..messages import (
    OTHER_CLUSTER,
    AnyResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    Request,
    Response,
)


class IncomingRpc:
    """A request from a peer that is waiting to be handled by this server's main thread.

    Attributes:
        request: The decoded request.
        size_bytes: The size of the request as received, used to account for the memory of queued requests.
    """

    __slots__ = ("_is_abandoned", "_respond", "request", "size_bytes")

    def __init__(
        self,
        request: Request,
        respond: Callable[[Response | RaftError], None],
        size_bytes: int = 0,
        is_abandoned: Callable[[], bool] | None = None,
    ) -> None:
        """Wrap ``request`` for delivery to an ``RpcHandler``.

        Args:
            request: The decoded request.
            respond: Sends the response. Called once, from any thread, and must not block.
            size_bytes: The size of the request as received.
            is_abandoned: Returns whether the peer has stopped waiting for the response.
        """
        self.request = request
        self.size_bytes = size_bytes
        self._respond = respond
        self._is_abandoned = is_abandoned

    def respond(self, answer: Response | RaftError) -> None:
        """Send a response, or an error whose message is passed to the peer.

        This method can be called from any thread and never blocks.
        """
        self._respond(answer)

    @property
    def abandoned(self) -> bool:
        """Whether the peer has stopped waiting, so that the request no longer needs a response."""
        return self._is_abandoned is not None and self._is_abandoned()


class SnapshotSource(Protocol):
    """The data of a snapshot that a peer is sending. Only one thread reads from it."""

    def read(self, max_bytes: int) -> bytes:
        """Block until data is available and return between 1 and ``max_bytes`` bytes.

        Return ``b""`` once the announced size has been read and no extra data has arrived.

        Raises:
            TransportError: The stream failed, timed out, ended early or exceeded the announced size. The
                caller must discard everything it has read.
        """


class RpcHandler(Protocol):
    """The server-side recipient of the requests that a transport receives."""

    def receive(self, rpc: IncomingRpc) -> None:
        """Accept ``rpc`` without blocking. The handler responds later, from any thread.

        The transport calls this method on its own threads.
        """

    def receive_snapshot(
        self, request: InstallSnapshotRequest, source: SnapshotSource
    ) -> InstallSnapshotResponse | RaftError:
        """Read the snapshot from ``source``, store it, and return the response for the sender.

        The transport calls this method on one of its own threads, and the call may block until the snapshot
        is stored. The handler may respond without reading ``source``. If it returns or raises a
        ``RaftError``, the sender receives the error message.
        """


class AppendPipeline(ABC):
    """A stream of AppendEntries requests to one peer, whose responses arrive in request order."""

    @abstractmethod
    def send(self, request: AppendEntriesRequest) -> None:
        """Send a request without waiting for the responses to earlier requests.

        Only one thread calls this method at a time, but not always the same one: the server's main thread
        sends small requests itself. An implementation must therefore never block on the network, and must
        queue data that it cannot write immediately.

        The requests must reach the peer's handler once each and in order. The rules of ``Transport.call`` for
        fields and sizes apply, also to a request without entries.

        Raises:
            TransportError: The pipeline has failed or is closed. The caller cannot assume that any request in
                flight was delivered.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the stream, release its resources and wake any thread blocked on it. Idempotent.

        A new pipeline to the same peer must work afterward.
        """


# ── Helpers with which the core calls a transport and checks its responses ──


@contextmanager
def transport_errors(transport: Transport) -> Iterator[None]:
    """Convert an ``OSError`` raised by ``transport`` to ``TransportError``.

    This keeps a network failure from being treated as a fatal error that shuts down the server.
    """
    try:
        yield
    except RaftError:  # Some RaftErrors are also TimeoutErrors, and therefore OSErrors.
        raise
    except OSError as error:
        raise of_network(transport, error) from error


def of_network(transport: Transport, error: OSError) -> TransportError:
    """Return the ``TransportError`` for a network ``error`` that ``transport`` raised.

    Hot paths call this directly, because the context manager ``transport_errors`` is too slow for them.
    """
    return TransportError(f"network error in {type(transport).__name__}: {error!r}")


class PossibleProtocolMismatchError(Exception):
    """A marker for failures that are typical of a peer with a different transport or TLS setting."""


class WrongServerError(TransportError):
    """A server with an unexpected ID, ``responder``, responded at a peer's address."""

    def __init__(self, message: str, responder: str = "") -> None:
        super().__init__(message)
        self.responder = responder


class OtherClusterError(WrongServerError, NotDeliveredError):
    """A server of another cluster responded at a peer's address, and did not handle the request."""


def describe_other_cluster(peer: Server) -> str:
    return (
        f"expected {peer.id} at {peer.address}, but another cluster answers at this address. Check the "
        "address and what its host name resolves to"
    )


def check_sender(peer: Server, response: AnyResponse) -> None:
    """Raise ``WrongServerError`` if ``response`` came from a server other than ``peer``.

    If one server were counted under two IDs, a quorum could consist of too few disks. Responses without an ID
    are accepted, because Go servers omit it from some responses.
    """
    sender = response.header.id
    if peer.id and sender not in ("", peer.id):
        if sender == OTHER_CLUSTER.id or getattr(response, "foreign", False):
            raise OtherClusterError(describe_other_cluster(peer))
        raise WrongServerError(
            f"expected {peer.id} at {peer.address}, but {sender} responded. Correct the address of "
            f"{peer.id} (call add_voter with its ID) or of {sender}",
            sender,
        )


def check_answer(transport: Transport, peer: Server, response: AnyResponse) -> None:
    """Check that ``response`` came from ``peer``, and drop the connections to ``peer`` if it did not.

    Otherwise the transport would keep its connection to the wrong server indefinitely, even after the host
    name resolves to the right one. A response that reports a ``foreign`` log also drops the connections, but raises
    nothing, because the leader reports it.

    Raises:
        WrongServerError: A different server responded.
    """
    is_wrong = True
    try:
        check_sender(peer, response)
        is_wrong = getattr(response, "foreign", False)
    finally:
        if is_wrong:
            with transport_errors(transport):
                transport.forget(peer)


def ask_peer(
    transport: Transport, peer: Server, request: Request, timeout: float, cluster_id: bytes = b""
) -> Response:
    """Send ``request`` to ``peer`` in the cluster ``cluster_id``, verify the responder, and return the response.

    The call blocks for up to ``timeout`` seconds. A peer with an empty ID matches any server of any cluster.

    Raises:
        RaftError: ``Transport.call`` failed, or a different server responded (``WrongServerError``).
    """
    with transport_errors(transport):
        response = transport.call(peer, request.name_cluster(cluster_id if peer.id else b""), timeout)
    check_answer(transport, peer, response)
    return response


def check_newcomers(
    check_address: Callable[[str], None], configuration: Configuration, known: Configuration = Configuration()
) -> None:
    """Validate new server IDs and addresses before they become part of the cluster configuration.

    Args:
        check_address: The transport's ``check_address`` method.
        known: The current configuration. Its IDs and addresses are not checked, so that a working cluster can
            always change its membership.

    Raises:
        ConfigError: An ID contains invisible characters, or an address could never be reached.
    """
    for server in configuration.servers:
        existing = known.find(server.id)
        prefix = f"server {server.id!r} cannot be a member: "
        if existing is None:
            check_new_id(server.id, prefix)
        if existing is None or existing.address != server.address:
            check_new_address(server.address, prefix)
            try:
                check_address(server.address)
            except ConfigError as error:
                raise ConfigError(f"{prefix}{error}") from None


class Transport(ABC):
    """The base class for transports, which serve RPCs from peers and send RPCs to them.

    Methods may be called from any thread. The constructor may bind the address, but must not start threads;
    ``serve`` starts them.

    Attributes:
        in_use_by: The ID of the server that uses this transport, or None. Servers cannot share a transport.
        carries_questions: Whether ``call`` supports ``AskRequest``, the application-level RPC behind
            ``Raft.ask``. Such a request must be delivered at most once, and ``call`` may raise
            ``NotDeliveredError`` only if it was certainly not delivered.
        listens_there: Whether the transport is bound to ``local_address`` itself. If it only advertises the
            address, a copy of this server on another machine could advertise the same one.
    """

    in_use_by: str | None = None
    carries_questions: bool = False
    listens_there: bool = True

    @property
    @abstractmethod
    def local_address(self) -> str:
        """The advertised address, at which peers reach this server.

        It must be unique, not empty, and known before ``serve`` is called.
        """

    def check_address(self, address: str) -> None:  # noqa: B027  (optional to override)
        """Raise ``ConfigError`` if ``address`` is not a valid server address for this transport.

        Raft calls this method before it adds a member. The default accepts every address.
        """

    def attach(self, raft: Any) -> None:  # noqa: B027  (optional to override)
        """Receive the ``pyraft.Raft`` instance that owns this transport, just before ``serve`` is called.

        Override this method in a transport that offers remote administration.
        """

    @abstractmethod
    def serve(self, handler: RpcHandler) -> None:
        """Start passing incoming requests to ``handler``. Called once.

        The handler may respond later and from another thread, so keep delivering requests in the meantime.
        Give each ``IncomingRpc`` a ``size_bytes`` of at least the total size of its commands. Its
        ``abandoned`` must be False while the caller waits, and become True once the call has timed out; a
        transport without connections can send the timeout with the request. A late response must be harmless.
        """

    @abstractmethod
    def call(self, peer: Server, request: Request, timeout: float) -> Response:
        """Send ``request`` to ``peer`` and wait up to ``timeout`` seconds for the response.

        Heartbeats and vote requests must never queue behind bulk data. Opening a connection may take
        additional time.

        Every field of the request and the response must arrive intact. A request may have an entry of 3 MiB,
        4,096 entries, and unsigned 64-bit indexes. Concurrent calls each receive their own response, and
        never wait for another call or a pipeline.

        If no response arrives, raise when the timeout expires. The call may fail earlier only if the peer is
        known to be unreachable or closed. The error for an unreachable peer must contain its address, and the
        error for a ``RaftError`` response must contain its message. Later calls must still work.

        Raises:
            TransportError: The call timed out, the connection failed, or the peer returned an error.
            UnsupportedProtocolError: The peer does not support this RPC.
        """

    @abstractmethod
    def pipeline(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline:
        """Open a stream of AppendEntries requests to ``peer``.

        Both callbacks run on a transport thread and must not block. A callback may still run after the
        pipeline is closed, so the caller must be able to recognize callbacks from an old pipeline.

        Each request gets exactly one response until the stream fails. The first ``RaftError`` response fails
        the stream, after the earlier responses were delivered. If the peer closes, the stream may fail or
        stay silent, because the leader has its own timeout.

        Args:
            peer: The server to send to.
            on_reply: Called with each response, in request order.
            on_error: Called at most once, when the stream fails. No callback runs after it.

        Raises:
            TransportError: The stream could not be opened.
        """

    def allows_second_pipeline(self, peer: Server) -> bool:
        """Return whether a second pipeline to ``peer`` would work independently of the first.

        If so, the leader confirms linearizable reads on it, which is faster than using ``call``. It then calls
        ``send`` on the threads that read, and from ``on_reply``. The default is False.
        """
        return False

    def _pipeline_for_reads(
        self,
        peer: Server,
        on_reply: Callable[[AppendEntriesResponse], None],
        on_error: Callable[[RaftError], None],
    ) -> AppendPipeline | None:
        """Open a pipeline on which the leader confirms reads, one heartbeat at a time, or return None."""
        return self.pipeline(peer, on_reply, on_error) if self.allows_second_pipeline(peer) else None

    def install_snapshot(
        self,
        peer: Server,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
    ) -> InstallSnapshotResponse:
        """Send a snapshot to ``peer`` and wait for the response.

        The calling thread blocks and reads ``source`` in chunks. Heartbeats, vote requests and other RPCs to
        the peer must not queue behind the snapshot. If the transfer fails before the last byte, the peer's
        handler must not be able to mistake the partial data for a complete snapshot.

        Every field and every byte must arrive intact, even if the snapshot is empty or ``source`` returns
        short reads. Read at most 64 MiB ahead of the peer's handler. If the handler responds before the last
        byte, stop sending and return that response. If it returns or raises a ``RaftError``, include that
        message in the error.

        If the transfer fails or is canceled, or either transport closes, the handler's ``read`` must raise
        ``TransportError`` within 10 seconds. The sender may notice a closed peer only when ``timeout``
        expires.

        Args:
            peer: The server to send to.
            request: The snapshot's metadata.
            source: The snapshot's data, of which ``request.size`` bytes are sent.
            timeout: Seconds for which the peer may accept no data before the transfer fails. The total
                duration is not limited. After the last byte, the peer has ten times as long to respond,
                because it may restore the snapshot first.
            is_over: Polled several times per second. The transfer is canceled when it returns True.

        Raises:
            TransportError: The transfer stalled, timed out or was canceled, the connection failed, the peer
                returned an error, or ``source`` failed (see ``__cause__``) or ended early.
            UnsupportedProtocolError: This transport or the peer does not support snapshots.
        """
        raise UnsupportedProtocolError(f"{type(self).__name__} cannot send snapshots")

    def problems(self) -> Sequence[str]:
        """Return descriptions of problems that need an operator's attention, such as an expiring certificate.

        This method can be called from any thread and must not block.
        """
        return ()

    def _look_up_members(self, configuration: Configuration) -> None:  # noqa: B027  (optional to override)
        """Learn the members' IP addresses before they are needed. Called periodically; never blocks."""

    def forget(self, peer: Server) -> None:  # noqa: B027  (optional to override)
        """Release the connections and threads kept for ``peer``. A later RPC to the peer reconnects.

        An unknown peer is not an error.
        """

    @abstractmethod
    def close(self) -> None:
        """Stop serving, fail all RPCs in flight with ``TransportError`` and release all resources.

        Calling this method again has no effect.

        Do not wait for timeouts: calls and snapshot transfers raise at once, and open pipelines call
        ``on_error``. Every thread that the transport has started must end within 10 seconds. Afterward,
        ``call``, ``pipeline`` and ``install_snapshot`` raise ``TransportError``. The method may be called
        before ``serve``.
        """
