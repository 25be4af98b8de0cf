"""The threads and the shutdown signal that both sides of a ``BytesTransport`` share."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import suppress
from typing import Any

from ...errors import NotDeliveredError, TransportError
from ...runtime.executor import DaemonExecutor
from ...runtime.threads import ThreadRuntime, checked_timeout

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
        closed: Resolved when the transport closes.
        requests: Runs the application's ``request``, so that its callers can stop waiting for it.
        streams: Runs pipelines and snapshot transfers.
    """

    def __init__(self, request: Callable[[str, bytes, float], bytes]) -> None:
        self.request = request
        self.runtime = ThreadRuntime()
        self.closed: Future[None] = Future()
        self.requests = DaemonExecutor(self.runtime, "pyraft-bytes-request", _MAX_THREADS)
        self.streams = DaemonExecutor(self.runtime, "pyraft-bytes-stream", _MAX_THREADS)

    def check_open(self) -> None:
        """Raise ``NotDeliveredError`` if the transport is closed."""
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
        self.requests.shutdown(wait=False)
        self.streams.shutdown(wait=False)
        try:
            # Join these first, because a snapshot sender needs the network to tell its peer to abort.
            self.streams.join(_JOIN_SECONDS)
        finally:
            release()
        self.requests.join(_JOIN_SECONDS)
