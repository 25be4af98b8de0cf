"""Helpers that silently drop the packets of a connection, without notifying either end."""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

_MIN_TTL, _MIN_HOP_COUNT = 21, 73  # from linux/in.h and linux/in6.h
_LARGEST = 255

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux socket options")


def swallow(address: str) -> int:
    """Drop all packets at both ends of the connections to ``address``, and return the number of sockets.

    If only one end dropped packets, the other end's kernel would eventually time out and reset the
    connection.
    """
    cut = 0
    for sock in _sockets():
        if _is_connected(sock) and _port_of(address) in (sock.getsockname()[1], sock.getpeername()[1]):
            swallow_what_comes_to(sock)
            cut += 1
    return cut


def swallow_what_comes_to(sock: socket.socket) -> None:
    """Drop all packets that arrive at ``sock``, including acknowledgments.

    The socket is set to accept only packets with the maximum TTL of 255. Loopback packets have a TTL of 64.
    """
    # Try the IPv4 option on both families, because an IPv6 socket can receive IPv4 packets.
    with suppress(OSError):
        sock.setsockopt(socket.IPPROTO_IP, _MIN_TTL, _LARGEST)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _MIN_HOP_COUNT, _LARGEST)


def user_timeouts(address: str) -> list[int]:
    """Return ``TCP_USER_TIMEOUT``, in milliseconds, for each connection from this process to ``address``."""
    return [
        sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)
        for sock in _sockets()
        if _is_connected(sock) and sock.getpeername()[1] == _port_of(address)
    ]


def _sockets() -> Iterator[socket.socket]:
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as sock:
                    if sock.family in (socket.AF_INET, socket.AF_INET6):
                        yield sock


def _is_connected(sock: socket.socket) -> bool:
    with suppress(OSError):
        sock.getpeername()
        return True
    return False


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2])
