"""Checks on the current process: whether it was forked, and whether its threading model is supported.

pyraft needs operating system threads and the GIL. Without these checks, an unsupported environment would not
fail immediately. The server would hang or hold elections indefinitely without reporting an error.
"""

import _thread
import mmap
import os
import queue
import select
import socket
import sys
import threading
from contextlib import suppress

from ..errors import ConfigError, ForkedProcessError

try:
    import fcntl  # noqa: F401
except ImportError:
    IS_UNIX = False
else:
    IS_UNIX = True

_forks = 0
_MADV_WIPEONFORK = 18  # From <sys/mman.h> of Linux 4.14 or later. The mmap module lacks it.

_PATCHING_LIBRARIES = frozenset({"gevent", "eventlet"})

_UNPATCHED_ADVICE = (
    "Use pyraft.embed(), which runs the member in its own process, or avoid monkey patching: with gunicorn, "
    "use the gthread worker class (-k gthread)"
)


class _UncachedIdentity:
    """The substitute for ``process_identity`` where the kernel cannot clear memory in a forked child."""

    def __getitem__(self, position: int) -> int:
        return _read_identity()

    def __setitem__(self, position: int, value: int) -> None:
        pass


def _read_identity() -> int:
    # A descendant may reuse the PID, and the count misses the forks of uWSGI, which runs no hooks. So use both.
    return _forks << 32 | os.getpid()


def _new_identity_cache() -> memoryview | _UncachedIdentity:
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            return memoryview(page).cast("q")
    return _UncachedIdentity()


process_identity = _new_identity_cache()
"""Item 0 caches the number that identifies this process, on a memory page that Linux zeroes in a forked child.

A ``ForkGuard`` keeps a copy of the number, so the two are equal only in the process that created the guard. Reading
the item takes neither a system call nor a function call, so every command can afford the comparison.
"""


def _count_fork() -> None:
    global _forks
    _forks += 1
    process_identity[0] = 0  # An emulator may accept MADV_WIPEONFORK and ignore it.


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


class ForkGuard:
    """A detector for use after ``fork``. A child process inherits an object's memory but not its threads."""

    __slots__ = ("_identity",)

    def __init__(self) -> None:
        self._identity = process_identity[0] = _read_identity()

    @property
    def is_child(self) -> bool:
        """Whether the current process was forked after this guard was created."""
        return process_identity[0] != self._identity

    def check(self, what: str) -> None:
        """Raise ForkedProcessError in a forked child. ``what`` names the guarded object in the message."""
        if self.is_child:
            raise ForkedProcessError(
                f"{what} was opened before this process was forked and belongs to the parent. Open it in "
                "the process that uses it (with multiprocessing, use the start method 'spawn'). To share one "
                "member among worker processes, use pyraft.embed()"
            )


def is_before_uwsgi_fork() -> bool:
    """Return whether uWSGI is going to fork workers from this process without telling Python.

    Such a process should run no other thread. If one holds or awaits the GIL at the fork, the worker hangs.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() != 0:
        return False
    # Mules and spoolers have no worker ID either. Without a master, the first worker forks the others.
    return bool(uwsgi.masterpid() == os.getpid() if uwsgi.masterpid() else uwsgi.numproc > 1)


def check_unix() -> None:
    """Raise ConfigError if the platform lacks the file locks and socket options that a server needs."""
    if not IS_UNIX:
        raise ConfigError(
            "a server requires Unix and is not supported on Windows. Run it on Linux, for example in WSL or a "
            "container. Windows programs can use a cluster through pyraft.Client"
        )


def check_threads_not_patched() -> None:
    """Raise ConfigError if gevent or eventlet has monkey-patched Python's threads."""
    library = patching_library(_thread.start_new_thread, threading.Lock, queue.SimpleQueue)
    if library is not None:
        raise ConfigError(
            f"{library} has replaced Python's threads in this process, which would make pyraft hang. "
            f"{_UNPATCHED_ADVICE}"
        )


def check_sockets_not_patched() -> None:
    """Raise ConfigError if gevent or eventlet has monkey-patched Python's sockets."""
    library = patching_library(socket.socket, select.select)
    if library is not None:
        raise ConfigError(
            f"{library} has replaced Python's sockets in this process, which TcpTransport does not support. "
            f"{_UNPATCHED_ADVICE}"
        )


def patching_library(*originals: object) -> str | None:
    """Return the name of the library that has monkey-patched any of ``originals``, or None."""
    packages = [str(getattr(original, "__module__", "")).partition(".")[0] for original in originals]
    return next((package for package in packages if package in _PATCHING_LIBRARIES), None)


def check_gil_enabled() -> None:
    """Raise ConfigError if the interpreter runs without the GIL.

    pyraft resolves races with single operations on slots, dicts and lists; for example, a thread claims a
    future by deleting a slot. Only the GIL is known to guarantee that exactly one thread wins.
    """
    if not sys._is_gil_enabled():
        raise ConfigError(
            "pyraft does not support running without the global interpreter lock (a free-threaded build). "
            "Start Python with PYTHON_GIL=1 in the environment or with -X gil=1, or use a standard build"
        )
