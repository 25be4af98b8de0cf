"""Sockets that a forked child lets go.

As long as it has a copy, the port is taken after the server's end, and clients of a dead server are neither refused nor
told that it hung up: they wait.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from weakref import WeakSet

_listening: WeakSet[socket.socket] = WeakSet()
_accepted: set[int] = set()  # descriptors: asyncio gives out no socket that one could close


def note_listening(one: socket.socket) -> None:
    """A child closes it, unless it is closed by then."""
    _listening.add(one)


def note_accepted(descriptor: int) -> None:
    """A child closes it.  Before it is closed here it has to be forgotten: the number may be another file's then."""
    _accepted.add(descriptor)


def forget_accepted(descriptor: int) -> None:
    """It is about to be closed here."""
    _accepted.discard(descriptor)


def _close_in_child() -> None:
    for one in list(_listening):
        one.close()
    for descriptor in _accepted:
        with suppress(OSError):
            os.close(descriptor)
    _listening.clear()
    _accepted.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_in_child)
