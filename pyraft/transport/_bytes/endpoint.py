"""The threads and the shutdown signal that the sending and the receiving side of a ``BytesTransport`` share.

The *channel* is whatever the application's ``request`` method uses to move bytes. A *frame* is one encoded request or
response. If it exceeds the channel's limit, it travels in *parts* (``parts.py``).
"""

from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import suppress
from typing import Any

from ...errors import NotDeliveredError, TransportError
from ...runtime.executor import DaemonExecutor
from ...runtime.threads import ThreadRuntime, checked_timeout
from .frames import MAX_FRAME_BYTES
from .parts import PartSender, PartStore

_MAX_THREADS = 4096  # More than a server has requests in flight, so that a heartbeat never queues.
_JOIN_SECONDS = 1.0  # Short, because a thread may be in a request that nothing can interrupt.


def resolve(future: Future[Any], result: object = None) -> bool:
    """Set the result of ``future`` unless it has one, and return whether this call set it."""
    with suppress(InvalidStateError):
        future.set_result(result)
        return True
    return False


class Endpoint:
    """The state of one transport.

    Attributes:
        limit: Returns the most bytes that the channel carries at a time, or raises ``ConfigError``.
        closed: Resolved when the transport closes.
        parts: Holds the incomplete requests of peers, and the responses that they have yet to fetch.
        requests: Runs the application's ``request``, so that its callers can stop waiting for it.
        streams: Runs pipelines and snapshot transfers.
    """

    def __init__(self, request: Callable[[str, bytes, float], bytes], limit: Callable[[], int]) -> None:
        self._request = request
        self.limit = limit
        self.runtime = ThreadRuntime()
        self.closed: Future[None] = Future()
        self.parts = PartStore(self.runtime)
        self.requests = DaemonExecutor(self.runtime, "pyraft-bytes-request", _MAX_THREADS)
        self.streams = DaemonExecutor(self.runtime, "pyraft-bytes-stream", _MAX_THREADS)

    def request(self, address: str, frame: bytes, timeout: float, *stop: Future[None]) -> bytes:
        """Send ``frame`` with the application's ``request``, in parts if necessary, and return the response.

        No further part is sent after the timeout, or once the transport is closed or ``stop`` is resolved.
        """
        self.parts.expire()  # A leader may receive no requests for a long time.
        if (limit := self.limit()) == MAX_FRAME_BYTES:
            return self._request(address, frame, timeout)
        deadline = self.runtime.now() + timeout
        is_first = True

        def send(data: bytes) -> bytes:
            nonlocal is_first
            remaining = timeout if is_first else deadline - self.runtime.now()
            # Always send the first part, because a snapshot sender tells its peer to abort after the transport closes.
            if not is_first and (remaining <= 0 or any(future.done() for future in (self.closed, *stop))):
                raise TransportError("the request timed out or was canceled between two parts")
            is_first = False
            return self._request(address, data, remaining)

        return PartSender(send, limit).request(frame)

    def check_open(self) -> None:
        if self.closed.done():
            raise NotDeliveredError("the transport is closed")

    def start(self, executor: DaemonExecutor, job: Callable[..., Any], *args: Any) -> Future[Any]:
        """Run ``job(*args)`` on ``executor``, or raise ``NotDeliveredError``."""
        self.check_open()
        try:
            return executor.submit(job, *args)
        except RuntimeError as error:
            raise NotDeliveredError(f"failed to start a thread: {error}") from error

    def wait(self, timeout: float, *futures: Future[Any]) -> None:
        """Wait for one of ``futures``. Raise ``TransportError`` on timeout or if the transport closes."""
        done, _ = wait([self.closed, *futures], checked_timeout(timeout), FIRST_COMPLETED)
        if done.isdisjoint(futures):
            raise TransportError("the transport was closed" if done else f"no response within {timeout:g} s")

    def close(self, release: Callable[[], None]) -> None:
        """Fail everything in flight, and call the application's ``release``. Idempotent."""
        if not resolve(self.closed):
            return
        self.parts.close()
        self.requests.shutdown(wait=False)
        self.streams.shutdown(wait=False)
        try:
            # Join these first, because a snapshot sender needs the network to tell its peer to abort.
            self.streams.join(_JOIN_SECONDS)
        finally:
            release()
        self.requests.join(_JOIN_SECONDS)
