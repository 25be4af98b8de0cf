"""Disconnect clients that have stopped reading, but not those that read slowly.

A client holds up the server while writing to it is paused, and while its connection is closing, because a
close first sends all buffered data. Such a client is *stalled* if two reviews see the same progress.
"""

import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

_STALLED_SECONDS = 30.0
"""Seconds between two reviews, and so the time that a client may go without reading."""
_BYTES_ACKED = slice(120, 128)
"""The position of ``tcpi_bytes_acked`` in Linux's ``struct tcp_info``."""


class StallMonitor:
    """Reviews the connections of one server, which are uvicorn's protocols for HTTP and for WebSockets."""

    def __init__(self) -> None:
        self._reviewed_at = 0.0
        self._progress: dict[Any, object] = {}

    def review_if_due(self, connections: Iterable[Any], now: float) -> None:
        if now < self._reviewed_at + _STALLED_SECONDS:
            return
        self._reviewed_at, earlier, self._progress = now, self._progress, {}
        for connection in [*connections]:
            # A WebSocket has no such attribute. uvicorn closes it if the client does not answer a ping.
            pause, transport = getattr(connection, "write_pause", None), connection.transport
            if pause is not None or transport.is_closing():
                self._progress[connection] = progress = pause, _progress_of(transport)
                if progress == earlier.get(connection):
                    transport.abort()


def _progress_of(transport: Any) -> tuple[int, bytes]:
    """Return a value that changes when the client reads.

    The size of the buffer is too coarse, because the kernel takes no more data until a third of its own
    buffer is free, which can be a megabyte. Linux also tells how much the client has acknowledged.
    """
    buffered, acknowledged = 0, b""
    # A Unix socket raises OSError. asyncio's TLS transport raises AttributeError after a second close.
    with suppress(OSError, AttributeError):
        buffered = transport.get_write_buffer_size()
        if sys.platform == "linux":
            connection = transport.get_extra_info("socket")
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
            acknowledged = info[_BYTES_ACKED]
    return buffered, acknowledged
