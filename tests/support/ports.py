"""Port allocation that never gives the same port to two test processes.

Checking that a port is unused is not enough: its server may not have started yet, or may be restarting.
"""

import fcntl
import itertools
import os
import socket
import tempfile
from pathlib import Path

PORTS = range(10_000, 25_000)
"""A range below the ephemeral ports of common systems and below the demo's ports."""

_numbers = itertools.count(os.getpid() * 7919)  # test processes start far apart


def _open_claims() -> int:
    """Open the file that all users share, as they share the ports.

    A file for each user ID would not separate them anyway, because every user is 0 in a user namespace.
    """
    path = Path(tempfile.gettempdir(), "pyraft-ports")
    umask = os.umask(0)
    try:
        return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:  # In /tmp, Linux may refuse O_CREAT for another user's file.
        return os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    finally:
        os.umask(umask)


# Each port is reserved by locking one byte of this file. The locks are released when the process exits or
# closes any descriptor of the file.
_claims = _open_claims()


def free_ports(count: int) -> list[int]:
    """Return ``count`` consecutive unused ports, reserved until this process exits."""
    ports: list[int] = []
    for number in itertools.islice(_numbers, len(PORTS) + count):
        port = PORTS[number % len(PORTS)]
        if not _claim(port):
            ports = []
            continue
        ports = [port] if port == PORTS.start else [*ports, port]
        if len(ports) == count:
            return ports
    raise AssertionError(f"there are no {count} free ports in a row from {PORTS[0]} to {PORTS[-1]}")


def free_addresses(count: int) -> list[str]:
    """Return ``count`` loopback addresses with reserved ports."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def _claim(port: int) -> bool:
    try:
        # Lock first: a test bind on another process's port could make that process fail to listen.
        fcntl.lockf(_claims, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def free_base() -> int:
    """Return the first of 13 consecutive free ports."""
    return free_ports(13)[0]
