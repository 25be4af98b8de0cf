"""Unix domain sockets that only their owner can use, at paths of any length."""

import errno
import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
lazy from tempfile import TemporaryDirectory

_MAX_PATH_BYTES = 103
"""The longest path that fits into ``sockaddr_un`` on both Linux and macOS."""


def connect_unix(path: str, timeout: float) -> socket.socket:
    """Connect to the socket at ``path``, or raise ``OSError``."""
    if not hasattr(socket, "AF_UNIX"):
        raise OSError(errno.EAFNOSUPPORT, "this platform has no Unix sockets; use a host:port address")
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout)
        with _short_path(path) as name:
            sock.connect(name)
    except BaseException:
        sock.close()
        raise
    return sock


def listen_unix(path: str) -> socket.socket:
    """Listen at ``path`` with mode 0600, replacing a socket that a dead process left behind.

    Raises:
        OSError: Another process listens there, the path is another kind of file, or it cannot be created.
    """
    with suppress(FileNotFoundError):
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(errno.EEXIST, "the file exists and is not a socket", path)
        try:
            connect_unix(path, 1.0).close()
        except ConnectionRefusedError:
            os.unlink(path)
    sock = socket.socket(socket.AF_UNIX)
    try:
        with _short_path(path) as name:
            sock.bind(name)
        os.chmod(path, 0o600)  # No process can connect before ``listen``, whatever the umask allowed.
        sock.listen(1024)
    except BaseException:
        sock.close()
        raise
    return sock


@contextmanager
def _short_path(path: str) -> Iterator[str]:
    """Yield another name for ``path`` if it is too long for a socket address."""
    directory, name = os.path.split(path)
    if len(os.fsencode(path)) <= _MAX_PATH_BYTES:
        yield path
    elif os.path.isdir("/proc/self/fd"):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{descriptor}/{name}"
        finally:
            os.close(descriptor)
    else:
        with TemporaryDirectory(prefix="pyraft-") as temporary:
            os.symlink(directory, f"{temporary}/d")
            yield f"{temporary}/d/{name}"
