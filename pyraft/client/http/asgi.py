"""The transport of ``Server.client``, which calls the server's ASGI application directly, without a socket."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ...errors import NotDeliveredError, TransportError
from ...runtime.logs import without_loop_announcement
from .transport import Endpoint, HttpRequest, HttpResponse, HttpTransport, RequestExpiredError, StatusError

AsgiApp = Callable[[dict[str, Any], Callable[[], Any], Callable[[Any], Any]], Awaitable[None]]


class AsgiTransport(HttpTransport):
    """A transport that runs an ASGI application on the calling thread, one request at a time."""

    def __init__(self, new_app: Callable[[], AsgiApp]) -> None:
        """Create a transport. An application is tied to one event loop, so ``new_app`` must return a new one."""
        self._app = new_app()
        self._created_loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._is_closed = False
        # The thread that pops this item owns the loop. A lock could deadlock, because the garbage collector
        # may call ``close`` at any point.
        self._loop_token = [True]

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        if self._created_loop is None:  # gevent's selector works only on the thread that has created it.
            with without_loop_announcement():
                self._created_loop = asyncio.new_event_loop()
        return self._created_loop

    def request(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> HttpResponse:
        with self._using_loop():
            if not request.should_send():
                raise RequestExpiredError("the deadline passed before the request was sent")
            exchange = _Exchange(request)
            self._run(lambda: self._app(exchange.scope, exchange.receive, exchange.send), seconds)
            return exchange.response()

    def stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> Iterator[bytes]:
        with self._using_loop():
            exchange = _Exchange(request)
            running = self._loop.create_task(_run_app(self._app, exchange))
            try:
                rest = b""
                while (chunk := self._run(exchange.chunks.get, idle_timeout)) is not None:
                    *lines, rest = (rest + chunk).split(b"\n")
                    if exchange.status == 200:
                        yield from (line + b"\n" for line in lines)
                if exchange.status != 200:
                    raise StatusError(exchange.response())
            finally:
                running.cancel()
                self._loop.run_until_complete(asyncio.wait([running]))

    def interrupt(self) -> None:
        task = self._task
        if task is not None:
            try:
                self._loop.call_soon_threadsafe(task.cancel)
            except RuntimeError:
                pass  # The loop is already closed.

    def close(self) -> None:
        self._is_closed = True  # Set this first: the loop's owner releases the loop and then reads the flag.
        self.interrupt()
        self._close_loop()

    @contextmanager
    def _using_loop(self) -> Iterator[None]:
        try:
            self._loop_token.pop()
        except IndexError:
            raise NotDeliveredError("the client is closed") from None
        try:
            yield
        finally:
            self._loop_token.append(True)
            if self._is_closed:
                self._close_loop()

    def _close_loop(self) -> None:
        """Close the loop to free its file descriptors. If the loop is in use, its owner closes it on release."""
        with suppress(IndexError):
            self._loop_token.pop()
            if self._created_loop is not None:
                self._created_loop.close()

    def __del__(self) -> None:
        if self._created_loop is not None and not self._created_loop.is_running():
            self._created_loop.close()

    def _run(self, work: Callable[[], Awaitable[Any]], seconds: float) -> Any:
        async def limited() -> Any:
            self._task = asyncio.current_task()
            if self._is_closed:
                raise asyncio.CancelledError
            async with asyncio.timeout(seconds):
                return await work()

        try:
            return self._loop.run_until_complete(limited())
        except (TimeoutError, asyncio.CancelledError) as error:
            raise TransportError("the in-process server did not respond in time") from error
        finally:
            self._task = None


class _Exchange:
    """The ASGI side of one request and its response."""

    def __init__(self, request: HttpRequest) -> None:
        path, _, query = request.target.partition("?")
        headers = {"host": "localhost", "content-length": str(len(request.body)), **request.headers}
        self.scope = {
            "type": "http",
            "method": request.method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        }
        self.status = 0
        self.chunks: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._headers: dict[str, str] = {}
        self._body: list[bytes] = []
        self._request: HttpRequest | None = request

    async def receive(self) -> dict[str, Any]:
        """Return the request body on the first call, and block until canceled on later calls."""
        if self._request is None:
            await asyncio.Event().wait()
        assert self._request is not None
        body, self._request = self._request.body, None
        return {"type": "http.request", "body": body, "more_body": False}

    async def send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            self._headers = {
                name.decode().lower(): value.decode("latin-1") for name, value in message["headers"]
            }
            return
        body = message.get("body", b"")
        if self.status != 200 or "text/event-stream" not in self._headers.get("content-type", ""):
            self._body.append(body)
        self.chunks.put_nowait(body)
        await asyncio.sleep(0)

    def response(self) -> HttpResponse:
        return HttpResponse(self.status, self._headers, b"".join(self._body))


async def _run_app(app: AsgiApp, exchange: _Exchange) -> None:
    """Run the application, then mark the end of the response."""
    try:
        await app(exchange.scope, exchange.receive, exchange.send)
    finally:
        exchange.chunks.put_nowait(None)
