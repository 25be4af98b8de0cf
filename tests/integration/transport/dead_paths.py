"""Connections whose packets vanish, which no end is told."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress

import pytest

_MIN_TTL, _MIN_HOP_COUNT = 21, 73  # of linux/in.h and linux/in6.h
_LARGEST = 255

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere the system does not say")


def swallow(address: str) -> int:
    """From here on nothing arrives at either end of the connections to ``address``; the number of ends.

    With one end alone the other's system would give up in time, and reset the connection.
    """
    cut = 0
    for sock in _sockets():
        if _is_connected(sock) and _port_of(address) in (sock.getsockname()[1], sock.getpeername()[1]):
            swallow_what_comes_to(sock)
            cut += 1
    return cut


def swallow_what_comes_to(sock: socket.socket) -> None:
    """From here on nothing arrives at ``sock``, not even acknowledgements.

    It takes only packets that passed no router, whose time to live is the largest.  On the loopback it is 64.
    """
    with suppress(OSError):  # of one family or the other; and a socket of IPv6 may get packets of IPv4
        sock.setsockopt(socket.IPPROTO_IP, _MIN_TTL, _LARGEST)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _MIN_HOP_COUNT, _LARGEST)


def user_timeouts(address: str) -> list[int]:
    """Of the connections that this process made to ``address``, in milliseconds."""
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
