"""The check of whether the leader's process has exited, so that a follower need not wait for its election timer.

``NetworkTransport`` runs it when the leader's connection closes. If the leader's address refuses a new connection, the
leader has probably exited. The check sends no data, so it works for every protocol over TCP.
"""

import errno
from collections.abc import Callable
from typing import Any

from ...runtime.resolver import Resolver
from ...runtime.threads import Runtime
from .connection import TcpConnection, resolve

_TIMEOUT = 1.0  # seconds
_DELAYS = (0.0, 0.0, 0.01, 0.05, 0.2, 0.5)
"""The seconds before each attempt. A stopping gRPC server accepts and closes connections for a moment, and a
proxy in front of a dead server does so forever."""


class ExitProbe:
    """One check of an address. ``close`` interrupts it from any thread."""

    def __init__(
        self, runtime: Runtime, resolver: Resolver, submit: Callable[[Callable[[], None]], Any], address: str
    ) -> None:
        self._runtime = runtime
        self._resolver = resolver
        self._address = address
        self._connections = [TcpConnection(runtime, submit, _TIMEOUT) for _ in _DELAYS]
        self._closed = runtime.signal()

    def is_refused(self) -> bool:
        """Return whether the address refuses connections, now or as soon as it has closed one. Blocks."""
        for delay, connection in zip(_DELAYS, self._connections, strict=True):
            if self._closed.wait(delay):
                break
            deadline = self._runtime.now() + _TIMEOUT
            try:
                connection.connect(*resolve(self._resolver, self._address, deadline), deadline)
                # An exiting process may close its listener last. Wait for it to end this connection, and try again.
                while connection.receive(_TIMEOUT) and self._runtime.now() < deadline:
                    pass  # A gRPC server sends its settings first.
            except OSError as error:
                # An early reset causes ENOTCONN on Linux, and EINVAL on macOS.
                if error.errno not in (errno.ECONNRESET, errno.ENOTCONN, errno.EINVAL):
                    return isinstance(error, ConnectionRefusedError)
            finally:
                connection.close()
        return False

    def close(self) -> None:
        self._closed.set()
        for connection in self._connections:
            connection.abort()
