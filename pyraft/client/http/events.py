"""Streams of server-sent events that resume on another server after a failure."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ...errors import NotDeliveredError, RaftError, TransportError
from .endpoints import EndpointPool
from .retry import RetryPolicy, response_error
from .transport import Endpoint, HttpRequest, HttpTransport, StatusError, parse_events

if TYPE_CHECKING:
    from ...runtime import Runtime, Task

_IDLE_TIMEOUT = 15.0
"""The idle timeout in seconds. Servers send a keepalive every 5 seconds."""


class EventStream(ABC):
    """A thread that reads server-sent events and reconnects until it is stopped."""

    def __init__(
        self, runtime: Runtime, transport: HttpTransport, endpoints: EndpointPool, name: str
    ) -> None:
        self._runtime = runtime
        self._transport = transport
        self._endpoints = endpoints
        self._name = name
        self._retry = RetryPolicy(endpoints, runtime, name)
        self._is_stopped = False
        self._task: Task | None = None

    @abstractmethod
    def next_request(self) -> tuple[str, Mapping[str, str]]:
        """Return the target and the headers for the next connection."""

    @abstractmethod
    def on_event(self, id: str, data: dict[str, Any]) -> None:
        """Handle an event."""

    @abstractmethod
    def on_rejection(self, error: RaftError) -> bool:
        """Handle a final rejection, and return whether to keep retrying anyway."""

    def start(self) -> None:
        """Start the thread."""
        self._task = self._runtime.spawn(self._name, self._run)

    def stop(self) -> None:
        """Stop the stream. Thread-safe and non-blocking."""
        if self._runtime.is_forked():
            return  # A forked child shares the connection with its parent.
        self._is_stopped = True
        self._transport.close()

    def _run(self) -> None:
        while not self._is_stopped:
            error = self._listen(self._retry.endpoint)
            if error is not None and not self.on_rejection(error):
                break
            self._retry.rotate()
        self._transport.close()

    def _listen(self, endpoint: Endpoint) -> RaftError | None:
        """Read events from ``endpoint`` until the stream ends.

        Return the error if the request was rejected and other servers would reject it too, or else None.
        """
        target, headers = self.next_request()
        try:
            lines = self._transport.stream(endpoint, HttpRequest("GET", target, b"", headers), _IDLE_TIMEOUT)
            for id, data in parse_events(self._tracking_members(endpoint, lines)):
                self._retry.record_success()
                self.on_event(id, data)
        except StatusError as rejection:
            if self._retry.is_final(endpoint, rejection.response):
                return response_error(endpoint, rejection.response)
        except NotDeliveredError:
            self._retry.record_unreachable(endpoint)
        except (TransportError, ValueError, KeyError, TypeError, AttributeError):
            pass  # The connection broke, or the peer is not a pyraft server. Try the next one.
        return None

    def _tracking_members(self, endpoint: Endpoint, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yield ``lines``, and let each of them trigger member discovery if it is due.

        A client that only watches receives no other responses that could trigger it.
        """
        for line in lines:
            if line.startswith(b"members: "):
                self._endpoints.record_members_version(line.removeprefix(b"members: ").decode().strip())
            self._endpoints.record_response(endpoint)
            yield line
