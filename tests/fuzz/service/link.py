"""The network between clients and servers, which loses, delays and duplicates requests and responses.

Each request has a connection of its own, which passes it to the server's ASGI application. Data arrives in
order within a connection, and in any order across connections. A request may arrive after its client has
given up.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any

from pyraft.client.http.retry import is_timeout
from pyraft.client.http.transport import (
    STREAM_START_SECONDS,
    Endpoint,
    HttpRequest,
    HttpResponse,
    HttpTransport,
    RequestExpiredError,
    StatusError,
    max_silence,
)
from pyraft.errors import NotDeliveredError, TransportError
from pyraft.server.http.watch import TRY_WRITE
from pyraft.testing.sim.runtime import SimRuntime, SimSignal

from .frontend import Frontend

_LATENCY = 0.0005  # mean virtual seconds in each direction on a healthy link
_CONNECT_TIMEOUT = 3.0


@dataclass(frozen=True)
class Attempt:
    """A request on its way through a link's proxies.

    Attributes:
        seconds: How long the client waits for the response.
        proxies: The proxies that the request has yet to pass.
    """

    transport: SimHttpTransport
    endpoint: Endpoint
    request: HttpRequest
    seconds: float
    proxies: tuple[Callable[[Attempt], HttpResponse], ...]

    def send(self, endpoint: Endpoint | None = None) -> HttpResponse:
        """Pass the request on, to ``endpoint`` if it is given, and return the response."""
        endpoint = endpoint or self.endpoint
        if not self.proxies:
            return self.transport._exchange(endpoint, self.request, self.seconds)
        return self.proxies[0](replace(self, endpoint=endpoint, proxies=self.proxies[1:]))

    def send_later(self, seconds: float) -> None:
        """Deliver the request after ``seconds``, and discard the response."""
        scheduler = self.transport._runtime.scheduler
        scheduler.call_at(
            scheduler.time + seconds, partial(self.transport._repeat, self.endpoint, self.request)
        )


@dataclass
class Link:
    """The conditions between one client and all servers. Faults change them.

    Attributes:
        loss: The probability that a request or a part of a response is lost, which breaks its connection.
        duplication: The probability that a request is delivered again later, as by a proxy that retries.
        stragglers: The probability that a message is delayed by seconds.
        request_delay: The seconds that are added to each request.
        response_delay: The seconds that are added to each part of a response.
        is_cut: Whether everything is lost.
        session_served: The time at which a server last responded to a request that keeps a session alive.
        proxies: The functions that handle each request other than a stream, by the fault that added them.
    """

    loss: float = 0.0
    duplication: float = 0.0
    stragglers: float = 0.0
    request_delay: float = 0.0
    response_delay: float = 0.0
    is_cut: bool = False
    session_served: float = -inf
    proxies: dict[object, Callable[[Attempt], HttpResponse]] = field(default_factory=dict)


class _Connection:
    """One request and its response."""

    def __init__(self, runtime: SimRuntime, link: Link, frontend: Frontend, request: HttpRequest) -> None:
        """Send ``request``."""
        self.status = 0
        self.headers: dict[str, str] = {}
        self._runtime = runtime
        self._scheduler = runtime.scheduler
        self._rng = runtime.random(f"link:{runtime.group.name}")
        self._link = link
        self._frontend = frontend
        self._request = request
        self._is_body_read = False
        self._is_broken = False  # A part of the response was lost, so no later part arrives.
        self._is_reset = False
        self._closed = asyncio.Event()
        self._last_arrival = 0.0
        self._received: deque[bytes | None] = deque()  # None marks the end of the response.
        self._signal = SimSignal(runtime)
        self._accepted_at = self._arrival(link.request_delay)
        if not self._is_lost():
            frontend.on_crash[self._break] = None
            self._on_server(self._accepted_at, self._accept)

    def _arrival(self, delay: float) -> float:
        if self._rng.random() < self._link.stragglers:
            delay += self._rng.expovariate(1.0)
        return self._scheduler.time + delay + self._rng.expovariate(1 / _LATENCY)

    def _is_lost(self) -> bool:
        if self._link.is_cut:
            self._is_broken = True
        elif self._rng.random() < self._link.loss:
            self._break()
        return self._is_broken

    def _break(self) -> None:
        """Break the connection. The client either receives a reset, or has to time out."""
        if not self._is_broken and self._rng.random() < 0.6:
            self._on_client(self.reset)
        self._is_broken = True

    def _on_server(self, instant: float, action: Callable[[], object]) -> None:
        def arrive() -> None:
            if not self._frontend.group.dead:
                self._frontend.loop.call_soon_threadsafe(action)

        self._scheduler.call_at(instant, arrive)

    def _on_client(self, action: Callable[[], None]) -> None:
        self._last_arrival = max(self._last_arrival, self._arrival(self._link.response_delay))
        self._scheduler.call_at(self._last_arrival, action)

    # -- the client's side -------------------------------------------------------------------------

    def wait_for_headers(self, deadline: float) -> None:
        """Wait until the response has started. Its headers arrive even if the first part of its body is late."""
        if not self._wait_for_part(deadline) and (self._is_broken or not self.status):
            raise TransportError("timed out") from TimeoutError()

    def read(self, deadline: float) -> bytes | None:
        """Return the next part of the body, or None at its end. ``deadline`` refers to the client's clock."""
        if not self._wait_for_part(deadline):
            raise TransportError("timed out") from TimeoutError()
        return self._received.popleft()

    def _wait_for_part(self, deadline: float) -> bool:
        while not self._received:
            if self._is_reset:
                raise TransportError("connection reset")
            self._signal = SimSignal(self._runtime)
            if not self._signal.wait(deadline - self._runtime.clock.read()):
                return False
        return True

    def read_body(self, deadline: float) -> HttpResponse:
        """Return the complete response."""
        body = b"".join(iter(partial(self.read, deadline), None))
        return HttpResponse(self.status, self.headers, body)

    def reset(self) -> None:
        """Make the client's reads fail."""
        self._is_reset = True
        self._signal.set_without_switch()

    def close(self) -> None:
        """Tell the server that the client has disconnected."""
        if self._break in self._frontend.on_crash:
            self._on_server(max(self._accepted_at, self._arrival(0.0)), self._closed.set)

    def _deliver(self, body: bytes, is_last: bool) -> None:
        self._received += [body, None] if is_last else [body]
        self._signal.set_without_switch()

    # -- the server's side -------------------------------------------------------------------------

    def _accept(self) -> None:
        self._frontend.loop.create_task(self._serve())

    async def _serve(self) -> None:
        request, app = self._request, self._frontend.app
        assert app is not None
        path, _, query = request.target.partition("?")
        headers = {"host": "localhost", "content-length": str(len(request.body)), **request.headers}
        scope = {
            "type": "http",
            "method": request.method,
            "path": path,
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            "extensions": {TRY_WRITE: self._try_write},
        }
        await app(scope, self._receive, self._send)
        del self._frontend.on_crash[self._break]

    async def _receive(self) -> dict[str, Any]:
        if self._is_body_read:
            await self._closed.wait()
            return {"type": "http.disconnect"}
        self._is_body_read = True
        return {"type": "http.request", "body": self._request.body}

    async def _send(self, message: dict[str, Any]) -> None:
        if message["type"] == "http.response.start":
            self.status = message["status"]
            if self._request.method == "POST" and self._request.target.startswith("/v1/sessions"):
                self._link.session_served = self._scheduler.time
            self.headers = {name.decode(): value.decode() for name, value in message["headers"]}
        else:
            self._write(message["body"], not message["more_body"])

    def _try_write(self, body: bytes) -> bool:
        has_room = self._rng.random() < 0.8
        if has_room:
            self._write(body, False)
        return has_room

    def _write(self, body: bytes, is_last: bool) -> None:
        if not self._is_lost():
            self._on_client(partial(self._deliver, body, is_last))


class SimHttpTransport(HttpTransport):
    """A client's transport over a simulated link."""

    def __init__(self, runtime: SimRuntime, link: Link, resolve: Callable[[str], Frontend | None]) -> None:
        """Create a transport. ``resolve`` returns the frontend that listens on a host, if there is one."""
        self._runtime = runtime
        self._link = link
        self._resolve = resolve
        self._rng = runtime.random(f"transport:{runtime.group.name}")
        self._connection: _Connection | None = None
        self._stream_start_seconds = STREAM_START_SECONDS
        self._is_closed = False

    def request(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> HttpResponse:
        return Attempt(self, endpoint, request, seconds, tuple(self._link.proxies.values())).send()

    def _exchange(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> HttpResponse:
        deadline = self._runtime.clock.read() + seconds
        connection = self._connect(endpoint, request, seconds)
        is_rejected = False
        try:
            response = connection.read_body(deadline)
            is_rejected = response.status >= 300
            return response
        finally:
            connection.close()
            # A rejection speaks only for its own copy of the request. No protocol could report that a
            # command was not applied if the network were free to deliver another copy afterward.
            if not is_rejected and self._rng.random() < self._link.duplication:
                scheduler = self._runtime.scheduler
                delay = self._rng.random() * self._rng.choice([0.01, 3.0])
                scheduler.call_at(scheduler.time + delay, partial(self._repeat, endpoint, request))

    def _repeat(self, endpoint: Endpoint, request: HttpRequest) -> None:
        frontend = self._resolve(endpoint.host)
        if frontend is not None:
            _Connection(self._runtime, self._link, frontend, request)

    def stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> Iterator[bytes]:
        clock = self._runtime.clock
        connection = self._start_stream(endpoint, request, idle_timeout)
        try:
            while (chunk := connection.read(clock.read() + idle_timeout)) is not None:
                if connection.status != 200:
                    raise StatusError(HttpResponse(connection.status, connection.headers, chunk))
                idle_timeout = max_silence(connection.headers, idle_timeout)
                yield from chunk.splitlines(keepends=True)
        finally:
            connection.close()

    def _start_stream(self, endpoint: Endpoint, request: HttpRequest, idle_timeout: float) -> _Connection:
        """Wait for the headers as long as the real transport does, which doubles that limit after a timeout."""
        seconds = min(self._stream_start_seconds, idle_timeout)
        deadline = self._runtime.clock.read() + seconds
        self._stream_start_seconds = STREAM_START_SECONDS
        connection = None
        try:
            connection = self._connect(endpoint, request, seconds)
            connection.wait_for_headers(deadline)
        except TransportError as error:
            if is_timeout(error):
                self._stream_start_seconds = 2 * seconds
            if connection is not None:
                connection.close()
            raise
        return connection

    def _connect(self, endpoint: Endpoint, request: HttpRequest, seconds: float) -> _Connection:
        if self._link.is_cut and self._rng.random() < 0.5:  # Otherwise an open connection is reused.
            self._runtime.sleep(min(seconds, _CONNECT_TIMEOUT))
            raise NotDeliveredError(f"failed to connect to {endpoint}: timed out") from TimeoutError()
        frontend = self._resolve(endpoint.host)
        if frontend is None:
            raise NotDeliveredError(f"failed to connect to {endpoint}: connection refused")
        if not request.should_send():
            raise RequestExpiredError("the deadline passed before the request was sent")
        if self._is_closed:
            raise NotDeliveredError("the client is closed")
        self._connection = _Connection(self._runtime, self._link, frontend, request)
        return self._connection

    def interrupt(self) -> None:
        if self._connection is not None:
            self._connection.reset()

    def close(self) -> None:
        self._is_closed = True
        self.interrupt()
