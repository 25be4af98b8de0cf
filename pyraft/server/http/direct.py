"""Run the application for a completely received request without an asyncio task.

Most requests arrive in one piece, wait for one future and get a short response. For these, a task, its timers
and a separate write for the response head cost more than the handler itself. A ``DirectCycle`` runs the same
application as uvicorn does, so authentication, limits, validation, metrics and tracing are shared.

The handlers of the routes in ``DIRECT_TARGET`` may await futures, but must not use anything that needs a
current task, such as ``asyncio.timeout``.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Coroutine, Mapping
from contextvars import copy_context
from http import HTTPStatus
from typing import Any

from .messages import SHARED_READS, SharedReads

_log = logging.getLogger(__name__)

DIRECT_TARGET = re.compile(rb"/v1/(?:keys/|(?:keys|apply|read|sessions|sessions/[0-9]+)(?:\?|\Z))")
"""The request targets whose handlers need no task and send a response of known length."""

_POLL_SECONDS = 0.1
_STATUS_LINES = {int(status): f"HTTP/1.1 {status:d} {status.phrase}\r\n".encode() for status in HTTPStatus}

_batches: dict[asyncio.AbstractEventLoop, list[tuple[DirectCycle, dict[str, Any]]]] = {}
"""The requests that each event loop has received in its current iteration, with their ASGI scopes."""


class DirectCycle:
    """A request and its response.

    To uvicorn, this object is the connection's current ``RequestResponseCycle`` and also its task. uvicorn
    therefore queues pipelined requests behind it, and waits for it or cancels it during a shutdown.
    """

    __slots__ = (
        "_connection",
        "_context",
        "_coroutine",
        "_head",
        "_waiter",
        "disconnected",
        "keep_alive",
        "response_complete",
        "response_started",
    )
    _coroutine: Coroutine[Any, None, None]
    more_body = False
    message_event = asyncio.Event()  # uvicorn sets it when the connection is lost. Nothing waits for it.

    def __init__(self, connection: Any, scope: dict[str, Any]) -> None:
        """Schedule the request on ``connection``, an ``HttpProtocol``, for the loop's next iteration."""
        self._connection = connection
        self._context = copy_context()  # Keeps the current span apart from those of other requests.
        self._head = b""
        self._waiter: Any = None
        self.keep_alive = True
        self.disconnected = self.response_started = self.response_complete = False
        connection.tasks.add(self)
        loop = connection.loop
        batch = _batches.get(loop)
        if batch is None:
            batch = _batches[loop] = []
            loop.call_soon(self._start_batch, loop)
        batch.append((self, scope))

    @staticmethod
    def _start_batch(loop: asyncio.AbstractEventLoop) -> None:
        """Start the requests of one iteration.

        No socket is read between them, so their commands reach the leader loop together. All of them arrived
        before the first one starts, so a read index that one of them requests is valid for the others.
        """
        reads: SharedReads = {}
        for cycle, scope in _batches.pop(loop):
            scope["extensions"][SHARED_READS] = reads
            cycle._coroutine = cycle._connection.app(scope, cycle._receive, cycle._send)
            cycle._context.run(cycle._step)

    def cancel(self, msg: str | None = None) -> None:
        """Raise ``CancelledError`` in the handler if it is waiting."""
        if self._waiter is not None:
            self._waiter.cancel(msg)

    def _step(self, woken_by: object = None) -> None:
        """Run the application until it waits for a future or returns."""
        try:
            waiter = self._coroutine.send(None) if woken_by is None else self._resume()
            waiter._asyncio_future_blocking = False
            waiter.add_done_callback(self._step, context=self._context)
            self._waiter = waiter
            return
        except (StopIteration, asyncio.CancelledError):
            pass
        except BaseException:  # No exception may keep the rest of a batch from starting.
            _log.exception("failed to handle a request")
        self._waiter = None
        del self._coroutine
        self._connection.tasks.discard(self)
        if not self.response_complete:
            self._connection.transport.abort()  # The client learns that the outcome is unknown.

    def _resume(self) -> Any:
        try:
            self._waiter.result()
        except (Exception, asyncio.CancelledError) as error:
            return self._coroutine.throw(error)
        return self._coroutine.send(None)

    async def _receive(self) -> Mapping[str, Any]:
        """Wait until the client has disconnected, which is the only message, as the scope has the whole body."""
        # Only slow requests wait here, so polling is cheaper than an event for every request.
        while not self._connection.transport.is_closing():
            await asyncio.sleep(_POLL_SECONDS)
        return {"type": "http.disconnect"}

    async def _send(self, message: dict[str, Any]) -> None:
        """Send an ASGI message. The head is held back and written together with the start of the body."""
        connection = self._connection
        if message["type"] == "http.response.start":
            headers = connection.server_state.default_headers + message["headers"]
            if (b"connection", b"close") in headers:
                self.keep_alive = False
            elif not self.keep_alive:
                headers.append((b"connection", b"close"))
            lines = b"\r\n".join(map(b": ".join, headers))
            self._head = b"%b%b\r\n\r\n" % (_STATUS_LINES[message["status"]], lines)
            self.response_started = True
            return
        transport = connection.transport
        if connection.flow.write_paused:
            await connection.flow.drain()
        if transport.is_closing():
            return
        transport.write(self._head + message["body"])
        self._head = b""
        if not message["more_body"]:
            self.response_complete = True
            if not self.keep_alive:
                transport.close()
            connection.on_direct_response()
