"""Close the server's sockets in a forked child.

While a child holds a copy of a socket, the port stays bound after the server exits. Clients of the dead
server then get neither "connection refused" nor a closed connection, so they hang.
"""

import os
import socket
from contextlib import suppress
from weakref import WeakSet

_listening: WeakSet[socket.socket] = WeakSet()
_accepted: set[int] = set()  # File descriptors, because asyncio does not expose a socket that can be closed.


def register_listener(listener: socket.socket) -> None:
    _listening.add(listener)


def register_connection(descriptor: int) -> None:
    """Register a connection's file descriptor to be closed in forked children.

    Unregister it before closing it, because its number may then be reused for another file.
    """
    _accepted.add(descriptor)


def unregister_connection(descriptor: int) -> None:
    _accepted.discard(descriptor)


def _close_in_child() -> None:
    for listener in list(_listening):
        listener.close()
    for descriptor in _accepted:
        with suppress(OSError):
            os.close(descriptor)
    _listening.clear()
    _accepted.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
