"""The sending and receiving sides of a snapshot transfer, shared by all transports.

The transfer uses credit-based flow control, so neither side buffers more than a few chunks. The sender sends
one chunk per credit. The receiver queues chunks until its handler reads them. The transport delivers the
chunks in order and grants the sender a credit whenever there is capacity for another chunk.
"""

from collections.abc import Callable
from typing import BinaryIO

from ..errors import RaftError, TransportError
from ..messages import InstallSnapshotRequest, InstallSnapshotResponse
from ..runtime.threads import Inbox, Runtime

CHUNK_BYTES = 128 * 1024
"""The chunk size. Each chunk must be sent within the sender's timeout: at 10 s, a link needs 13 KB/s."""
CHUNKS_AHEAD = 4
"""The maximum number of chunks that have been sent but not yet consumed by the receiver."""
RECEIVE_TIMEOUT_SECONDS = 30.0
"""How long the receiver waits for the next chunk before it considers the sender dead."""
DEAD_SECONDS = 25.0
"""How long a connection may go without a TCP acknowledgment before it is considered dead.

A firewall may have dropped the connection's state, or a route may be discarding its packets, while heartbeats
still arrive on another connection. Without this limit, Linux would retransmit for 15 minutes, and the sender
would wait for its full timeout, which is long enough to allow for a slow disk.
"""

_POLL_SECONDS = 0.1
"""How often a waiting sender checks for cancellation."""
RESPONSE_TIMEOUT_FACTOR = 10
"""The response timeout as a multiple of the chunk timeout.

A Go server restores the snapshot before it responds.
"""


class SnapshotSender:
    def __init__(
        self,
        runtime: Runtime,
        what: str,
        request: InstallSnapshotRequest,
        source: BinaryIO,
        timeout: float,
        is_over: Callable[[], bool],
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        """Prepare the transfer, which ``run`` starts.

        Args:
            what: A description of the transfer, such as "snapshot to n2 at 10.0.0.2:7000", used as the prefix
                of error messages.
            source, timeout: See ``Transport.install_snapshot``.
            is_over: Polled while the sender waits. The transfer is canceled when it returns True.
        """
        self.what = what
        self._runtime = runtime
        self._request = request
        self._source = source
        self._timeout = self.credit_timeout = timeout  # A transport may increase credit_timeout.
        self.has_stalled = False  # Whether the transfer failed because no credit arrived in time.
        self._is_canceled = is_over
        self.chunk_bytes = chunk_bytes
        self._inbox: Inbox = runtime.inbox(what)
        self._outcome: InstallSnapshotResponse | RaftError | None = None

    def grant_credit(self) -> None:
        """Allow one more chunk to be sent. Thread-safe."""
        self._inbox.put(_CREDIT)

    def finish(self, outcome: InstallSnapshotResponse | RaftError) -> None:
        """Set the response that ``run`` returns, or the error that it raises.

        This method is thread-safe. Only the first call has an effect.
        """
        self._inbox.put(outcome)

    def fail(self, reason: str) -> None:
        """Fail the transfer with a ``TransportError``. Thread-safe."""
        self.finish(TransportError(f"{self.what}: {reason}"))

    def run(self, send_chunk: Callable[[bytes], None], close: Callable[[], None]) -> InstallSnapshotResponse:
        """Pass each chunk to ``send_chunk``, then call ``close``, and return the peer's response.

        Raises:
            TransportError: The transfer failed. If ``close`` was not called, the data sent is incomplete.
            RaftError: The error that was passed to ``finish``.
        """
        remaining = self._request.size
        while remaining > 0:
            chunk = self._read(min(remaining, self.chunk_bytes))
            if not self._wait_for_credit():
                break  # The peer responded without reading the rest.
            send_chunk(chunk)
            remaining -= len(chunk)
        else:
            close()
        return self._wait_for_response()

    def _read(self, max_bytes: int) -> bytes:
        try:
            chunk = self._source.read(max_bytes)
        except Exception as error:
            raise TransportError(f"{self.what}: failed to read the snapshot: {error!r}") from error
        if not chunk:
            raise TransportError(
                f"{self.what}: the snapshot is shorter than its declared size of {self._request.size} bytes"
            )
        return bytes(chunk)  # Copy, because the source may reuse its buffer.

    def _wait_for_credit(self) -> bool:
        if not self._wait(self.credit_timeout):
            self.has_stalled = True
            raise TransportError(f"{self.what}: the peer accepted no data for {self.credit_timeout:g} s")
        return self._outcome is None

    def _wait_for_response(self) -> InstallSnapshotResponse:
        timeout = self._timeout * RESPONSE_TIMEOUT_FACTOR
        while self._outcome is None:
            if not self._wait(timeout):
                raise TransportError(f"{self.what}: no response within {timeout:g} s after the last byte")
        if isinstance(self._outcome, RaftError):
            raise self._outcome
        return self._outcome

    def _wait(self, timeout: float) -> bool:
        """Wait for a credit or the outcome, and return False on timeout."""
        deadline = self._runtime.now() + timeout
        while True:
            if self._is_canceled():
                raise TransportError(f"{self.what}: the transfer was canceled")
            next_poll = min(self._runtime.now() + _POLL_SECONDS, deadline)
            event = self._inbox.take(next_poll)
            if event is None:
                if next_poll >= deadline:
                    return False
                continue
            if event is not _CREDIT and self._outcome is None:
                self._outcome = event
            return True


class SnapshotReceiver:
    """The receiving side of a snapshot transfer, which the handler reads as a ``SnapshotSource``."""

    def __init__(
        self,
        runtime: Runtime,
        size: int,
        on_consumed: Callable[[], None],
        timeout: float = RECEIVE_TIMEOUT_SECONDS,
    ) -> None:
        """Prepare to receive ``size`` bytes.

        Args:
            on_consumed: Called once for each chunk, when the handler starts to read it.
            timeout: Seconds without data from the sender after which the stream fails.
        """
        self._runtime = runtime
        self._size = size
        self._on_consumed = on_consumed
        self._timeout = timeout
        self._inbox: Inbox = runtime.inbox("snapshot")
        self._unread = memoryview(b"")
        self._received = 0
        self._complete = False
        self._failure = ""

    def put(self, data: bytes) -> None:
        """Queue the next chunk without blocking. Thread-safe, but the caller must preserve chunk order."""
        self._inbox.put(data)

    def close(self) -> None:
        """Mark the end of the stream. Thread-safe."""
        self._inbox.put(_END)

    def fail(self, reason: str) -> None:
        """Mark the stream as failed. Thread-safe."""
        self._inbox.put(_StreamFailed(reason))

    def read(self, max_bytes: int) -> bytes:
        """See ``SnapshotSource.read``."""
        if max_bytes < 1:
            raise ValueError(f"max_bytes must be at least 1, got {max_bytes}")
        while not self._unread and not self._complete:
            self._next_chunk()
        data, self._unread = bytes(self._unread[:max_bytes]), self._unread[max_bytes:]
        return data

    def _next_chunk(self) -> None:
        if self._failure:
            raise TransportError(self._failure)
        event = self._inbox.take(self._runtime.now() + self._timeout)
        if event is None:
            raise self._record_failure(f"no data received for {self._timeout:g} s")
        if isinstance(event, _StreamFailed):
            raise self._record_failure(event.reason)
        if event is _END:
            if self._received < self._size:
                raise self._record_failure("short read")
            self._complete = True
            return
        self._on_consumed()
        self._received += len(event)
        if self._received > self._size:
            raise self._record_failure("received more data than the declared size")
        self._unread = memoryview(event)

    def _record_failure(self, reason: str) -> TransportError:
        self._failure = f"snapshot stream failed after {self._received} of {self._size} bytes: {reason}"
        return TransportError(self._failure)


_CREDIT = object()
_END = object()


class _StreamFailed:
    __slots__ = ("reason",)

    def __init__(self, reason: str) -> None:
        self.reason = reason
