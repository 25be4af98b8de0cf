"""Close the server's sockets in a forked child.

While a child holds a copy of a socket, the port stays bound after the server exits. Clients of the dead
server then get neither "connection refused" nor a closed connection, so they hang.
"""

import os
import socket
from contextlib import suppress
from weakref import WeakSet

_sockets: WeakSet[socket.socket] = WeakSet()


def register_listener(listener: socket.socket) -> None:
    _sockets.add(listener)


def register_connection(connection: socket.socket) -> None:
    _sockets.add(connection)


def _close_in_child() -> None:
    for each in list(_sockets):
        with suppress(OSError):
            each.close()
    _sockets.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
