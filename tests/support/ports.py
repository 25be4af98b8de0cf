"""Ports for the servers of tests, of which no two test processes get the same one.

That nobody listens on a port says little: its server may not have started yet, or be down for a while.
"""

from __future__ import annotations

import fcntl
import itertools
import os
import socket
import tempfile
from pathlib import Path

PORTS = range(10_000, 25_000)
"""No system gives these to outgoing connections, and the demo takes its own from above them."""

_numbers = itertools.count(os.getpid() * 7919)  # test processes begin far from each other

# A byte for each port.  Locks end with their process, and also when it closes any descriptor of this file.
_claims = os.open(Path(tempfile.gettempdir(), f"pyraft-ports-{os.getuid()}"), os.O_RDWR | os.O_CREAT, 0o600)


def free_ports(count: int) -> list[int]:
    """Ports in a row that nobody has, and that no other test process gets while this one lives."""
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
    """``free_ports`` on the loopback interface."""
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def _claim(port: int) -> bool:
    try:
        # First the lock: a trial on the port of another process could keep its server from listening.
        fcntl.lockf(_claims, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True
