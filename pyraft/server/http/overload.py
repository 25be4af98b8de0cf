"""The file descriptors that client connections may use, and the report that a port has reached a limit.

Descriptors belong to the process, so all of its ports share one count and one warning.
"""

import socket
from math import inf
lazy import resource

from ...runtime import ThreadRuntime
from ...runtime.logs import GuardedLogger

_log = GuardedLogger(__name__)
_now = ThreadRuntime().now

_SPARE_FILES = 32
"""File descriptors reserved for snapshots and for connections to other members. TCP clients leave twice as
many, so that operators still reach the Unix socket.
"""
_WARNING_SECONDS = 60.0


def descriptor_limit(family: int) -> int:
    """Return the lowest file descriptor that client connections may not use.

    The OS always assigns the lowest free number, so a high descriptor means that few are left.
    """
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    spare = _SPARE_FILES if family == socket.AF_UNIX else 2 * _SPARE_FILES
    return 1 << 31 if limit == resource.RLIM_INFINITY else limit - min(spare, limit // 2)


def describe_shortage() -> str:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return (
        f"few of this process's {limit} file descriptors remain. Raise the limit on open files (ulimit -n), "
        "or spread the clients over more members"
    )


class _Overload:
    """The connections that have arrived while a port was at its limit."""

    def __init__(self) -> None:
        self.connections = 0
        self._warned_at = -inf

    def count(self, reason: str) -> None:
        self.connections += 1
        self.warn(reason)

    def warn(self, reason: str) -> None:
        """Log why connections are rejected, at most once a minute."""
        if (now := _now()) >= self._warned_at + _WARNING_SECONDS:
            self._warned_at = now
            _log.warning("rejecting new client connections: %s", reason)


OVERLOAD = _Overload()
