"""The replicators' requests for a snapshot of an on-disk state, which is written only on demand.

A replicator whose peer needs a snapshot blocks in ``wait``, until the snapshot thread has obtained one in ``serve``.
After a failure, all requests get the same error for a while, and the server reports it among its problems.
"""

from collections import deque
from collections.abc import Callable

from ...errors import RaftError, RaftShutdownError, StorageError, StoreFullError
from ..services import NodeServices
from ..state.leadership import PeerReplication
from .peer_streams import PeerSnapshot
from .retention import LogRetention

_TOPIC = "snapshot for a peer"  # The key of the failure in ``Problems``.

_Obtain = Callable[[PeerReplication, Callable[[], None]], PeerSnapshot]


class _PeerGoneError(StorageError):
    """Nobody is waiting for the snapshot any longer."""


class _Request:
    """A replicator's request for a snapshot. ``result`` is set before ``done``."""

    def __init__(self, replication: PeerReplication, node: NodeServices) -> None:
        self.replication = replication
        self.result: PeerSnapshot | RaftError | None = None
        self.done = node.runtime.signal()


class PeerSnapshots:
    """The queue of peers that need a snapshot. Snapshot thread only, except for ``wait``."""

    def __init__(self, node: NodeServices, retention: LogRetention, wake: Callable[[], None]) -> None:
        """Initialize the queue. ``wake`` makes the snapshot thread call ``serve``."""
        self._node = node
        self._retention = retention
        self._wake = wake
        self._requests: deque[_Request] = deque()  # accessed from any thread
        self._failure: tuple[RaftError, float] | None = None  # the latest error, and when to try again

    @property
    def has_requests(self) -> bool:
        return bool(self._requests)

    def wait(self, replication: PeerReplication, is_stopping: Callable[[], bool]) -> PeerSnapshot:
        """Request a snapshot for the peer and wait for it. Runs on the peer's replicator thread.

        Raises:
            StorageError: If no snapshot could be written, or replication ended.
        """
        request = _Request(replication, self._node)
        self._requests.append(request)
        self._wake()
        while not request.done.wait(self._node.config.heartbeat_timeout / 10):
            if not replication.alive or is_stopping():
                raise StorageError("replication ended while a snapshot was being written")
        if not isinstance(request.result, PeerSnapshot):
            raise StorageError(f"no snapshot can be sent to it: {request.result}")
        return request.result

    def serve(self, obtain: _Obtain) -> None:
        """Give each waiting peer a snapshot.

        Args:
            obtain: Finds, captures or writes a snapshot for a peer. While it writes, it calls its second
                argument, which raises once no peer is waiting any longer.
        """
        for _ in range(len(self._requests)):
            request = self._requests.popleft()
            result = self._attempt(request, obtain)
            if isinstance(result, PeerSnapshot):
                self._retention.add(request.replication, result.meta)
            request.result = result
            request.done.set()

    def _attempt(self, request: _Request, obtain: _Obtain) -> PeerSnapshot | RaftError:
        node = self._node

        def check_wanted() -> None:
            # The other waiting peers can use a written snapshot too.
            waiting = [request, *self._requests.copy()]
            if not any(self._retention.is_responding(other.replication) for other in waiting):
                raise _PeerGoneError("it is not responding")

        started_at = node.runtime.now()
        if self._failure is not None and started_at < self._failure[1]:
            return self._failure[0]
        try:
            check_wanted()
            snapshot = obtain(request.replication, check_wanted)
        except (_PeerGoneError, RaftShutdownError) as error:
            return error
        except RaftError as error:
            now = node.runtime.now()
            # An attempt may write gigabytes, so leave the disk to the log for most of the time.
            self._failure = error, now + max(node.config.election_timeout, 4 * (now - started_at))
            cause = "there is no room for" if isinstance(error, StoreFullError) else "failed to write"
            node.problems.set_problem(_TOPIC, f"{cause} the snapshot that a peer is waiting for: {error}")
            return error
        self._clear_failure()
        return snapshot

    def expire_failure(self) -> bool:
        """Stop reporting a failure if no peer has asked again, and return whether one is still reported."""
        node = self._node
        if self._failure and node.runtime.now() > self._failure[1] + 4 * node.config.election_timeout:
            self._clear_failure()
        return self._failure is not None

    def _clear_failure(self) -> None:
        self._failure = None
        self._node.problems.set_problem(_TOPIC, None)
