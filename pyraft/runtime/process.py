"""Is this process the one that opened something, or a child that was forked off since?

What pyraft needs of the process that it runs in: threads of the operating system, one at a time in the interpreter.

Without them nothing fails at once.  A server waits for ever or holds elections without end, and says nothing.
"""

from __future__ import annotations

import _thread
import os
import queue
import select
import socket
import sys
import threading

from ..errors import ConfigError, ForkedProcessError

_forks = 0

_PATCHES = frozenset({"gevent", "eventlet"})

_INSTEAD = (
    "Use it where nothing is patched: with gunicorn the worker class gthread (-k gthread), elsewhere a process of its "
    "own"
)


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


class ForkGuard:
    """Remembers the process it was made in.  A forked child has its memory but not its threads."""

    __slots__ = ("_made_at",)

    def __init__(self) -> None:
        self._made_at = _forks

    @property
    def is_child(self) -> bool:
        """True in a process that was forked off after this was made."""
        return _forks != self._made_at

    def check(self, what: str) -> None:
        """Raise ForkedProcessError in a forked child."""
        if self.is_child:
            raise ForkedProcessError(
                f"{what} was opened before this process was forked off and belongs to its parent: "
                f"open it in the process that uses it (multiprocessing: start method 'spawn')"
            )


def refuse_patched_threads() -> None:
    """Raise ConfigError if gevent or eventlet has put its own threads in the place of Python's."""
    library = replaced_by(_thread.start_new_thread, threading.Lock, queue.SimpleQueue)
    if library is not None:
        raise ConfigError(
            f"{library} has replaced Python's threads in this process, and pyraft would hang with those. {_INSTEAD}"
        )


def refuse_patched_sockets() -> None:
    """Raise ConfigError if gevent or eventlet has put its own sockets in the place of Python's."""
    library = replaced_by(socket.socket, select.select)
    if library is not None:
        raise ConfigError(
            f"{library} has replaced Python's sockets in this process, and TcpTransport does not work with those. "
            f"{_INSTEAD}"
        )


def replaced_by(*originals: object) -> str | None:
    """The library that has replaced one of ``originals``, or None."""
    homes = [str(getattr(one, "__module__", "")).partition(".")[0] for one in originals]
    return next((home for home in homes if home in _PATCHES), None)


def refuse_free_threads() -> None:
    """Raise ConfigError where several threads are in the interpreter at once.

    Who finishes a future is settled by deleting a slot, and much else by single operations on dicts
    and lists.  That one thread wins is proven only with the interpreter's lock.
    """
    has_lock = getattr(sys, "_is_gil_enabled", None)  # Python 3.13 and later
    if has_lock is not None and not has_lock():
        raise ConfigError(
            "this Python runs without its global interpreter lock (a free-threaded build), and pyraft is not proven "
            "there: start it with PYTHON_GIL=1 in the environment or with -X gil=1, or use an ordinary build"
        )
