"""Accept the connections of a listening socket without using up the process's file descriptors.

asyncio's server accepts a whole burst, and completes the TLS handshakes, before any protocol could reject a
connection. It also cannot pause. A *surplus* connection is one beyond ``descriptor_limit``. It is accepted
only to get a 503 or the response to a health check. While a few of them are open, further clients wait in
the kernel's queue.
"""

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

from .fork_safety import register_connection
from .overload import OVERLOAD, describe_shortage, descriptor_limit

_BATCH = 100
"""The connections to accept before the event loop serves the open ones again."""
_MAX_SURPLUS = 12
"""Two TCP ports together must not take the 32 descriptors that they leave for the operators' socket."""
_SURPLUS_SECONDS = 2.0
"""Seconds for which a surplus connection keeps its place against waiting clients, if it has begun to send."""
_PAUSE_SECONDS = 0.01
_KEEPALIVE = {"TCP_KEEPIDLE": 60, "TCP_KEEPALIVE": 60, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 6}
"""The kernel closes a connection two minutes after its peer has vanished. macOS calls the first option
TCP_KEEPALIVE.
"""


class _Surplus(NamedTuple):
    connection: socket.socket
    keeps_place_until: float


class Acceptor:
    """Accepts connections on the running event loop until ``close`` is called."""

    def __init__(
        self, listener: socket.socket, connect: Callable[[socket.socket, bool], Awaitable[object]]
    ) -> None:
        """``connect`` receives each connection, and whether it is a surplus one."""
        self._listener, self._connect = listener, connect
        self._descriptor, self._family = listener.fileno(), listener.family
        self._loop = asyncio.get_running_loop()
        self._handshakes: set[asyncio.Task[None]] = set()
        self._surplus: list[_Surplus] = []  # The oldest comes first.
        self._pause_timer: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        if self._family != socket.AF_UNIX:
            _enable_keepalive(listener)
        self._loop.add_reader(self._descriptor, self._accept)

    def close(self) -> None:
        """Stop accepting, end the unfinished handshakes, and close the listener."""
        self._loop.remove_reader(self._descriptor)
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        for handshake in self._handshakes:
            handshake.cancel()
        for each in self._surplus:
            _disconnect(each.connection)
        self._listener.close()

    def _accept(self) -> None:
        limit = descriptor_limit(self._family)
        for _ in range(_BATCH):
            try:
                connection, _address = self._listener.accept()
            except BlockingIOError, ConnectionError:
                return
            except OSError as error:  # The listener stays readable, so the loop would spin without a pause.
                is_shortage = error.errno == errno.EMFILE
                OVERLOAD.warn(describe_shortage() if is_shortage else f"failed to accept one: {error}")
                self._pause()
                return
            register_connection(connection)
            if self._family != socket.AF_UNIX:
                # asyncio sets this option only on sockets that it creates. Without it, a body is delayed by
                # 40 ms after its headers.
                with suppress(OSError):  # On macOS, this fails after a reset, which the first read reports.
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if is_surplus := connection.fileno() >= limit:
                OVERLOAD.count(describe_shortage())
                seconds = _SURPLUS_SECONDS if _has_sent(connection) else 0.0
                self._surplus.append(_Surplus(connection, self._loop.time() + seconds))
            # An eager task gives the socket to the loop at once, so even an early cancellation closes it.
            asyncio.Task(self._shake_hands(connection, is_surplus), loop=self._loop, eager_start=True)
            if is_surplus and self._is_full():
                self._pause()
                return

    async def _shake_hands(self, connection: socket.socket, is_surplus: bool) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._handshakes.add(task)
        try:
            await self._connect(connection, is_surplus)
        except OSError:  # Like asyncio's server, ignore a failed handshake.
            pass
        finally:
            self._handshakes.discard(task)

    def _is_full(self) -> bool:
        # Count only this port's own connections. Other code may hold its descriptors forever.
        self._surplus = [each for each in self._surplus if each.connection.fileno() >= 0]
        return len(self._surplus) >= _MAX_SURPLUS

    def _pause(self) -> None:
        self._loop.remove_reader(self._descriptor)
        self._pause_timer = self._loop.call_later(_PAUSE_SECONDS, self._resume_if_room)

    def _resume_if_room(self) -> None:
        if not self._is_full():
            self._loop.add_reader(self._descriptor, self._accept)
            return
        # Silent clients must not keep a health check waiting. Spare the newer half, because the request
        # of the newest connection may be on its way.
        for each in self._surplus[: _MAX_SURPLUS // 2]:
            if self._loop.time() >= each.keeps_place_until:
                _disconnect(each.connection)
        self._pause_timer = self._loop.call_later(_PAUSE_SECONDS, self._resume_if_room)


def _enable_keepalive(listener: socket.socket) -> None:
    """Let the kernel notice a peer that vanishes, as during an upload. Connections inherit this."""
    with suppress(OSError):
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _KEEPALIVE.items():
            if hasattr(socket, name):
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _has_sent(connection: socket.socket) -> bool:
    try:
        connection.setblocking(False)
        return bool(connection.recv(1, socket.MSG_PEEK))
    except OSError:
        return False


def _disconnect(connection: socket.socket) -> None:
    """End a connection. The event loop owns the socket, and closes it when it reads the end."""
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
