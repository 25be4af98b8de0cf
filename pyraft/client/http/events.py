"""Streams of server-sent events that resume on another server after a failure."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from ...errors import NotDeliveredError, RaftError, TransportError
from .endpoints import Servers
from .retry import RetryPolicy, error_of
from .transport import Place, Question, Refused, Wire, parse_events

if TYPE_CHECKING:
    from ...runtime import Runtime, Task

_SILENCE = 15.0
"""The idle timeout in seconds. Servers send a keepalive every 5 seconds."""


class Follower(ABC):
    """A thread that reads server-sent events and reconnects until it is stopped."""

    def __init__(self, runtime: Runtime, wire: Wire, servers: Servers, name: str) -> None:
        self._runtime = runtime
        self._wire = wire
        self._servers = servers
        self._name = name
        self._retry = RetryPolicy(servers, runtime, name)
        self._is_over = False
        self._task: Task | None = None

    @abstractmethod
    def question(self) -> tuple[str, Mapping[str, str]]:
        """Return the target and the headers for the next connection."""

    @abstractmethod
    def take(self, id: str, data: dict[str, Any]) -> None:
        """Handle an event."""

    @abstractmethod
    def fail(self, error: RaftError) -> bool:
        """Handle a final rejection, and return whether to keep retrying anyway."""

    def start(self) -> None:
        """Start the thread."""
        self._task = self._runtime.spawn(self._name, self._run)

    def stop(self) -> None:
        """Stop the stream. Thread-safe and non-blocking."""
        if self._runtime.is_forked():
            return  # A forked child shares the connection with its parent.
        self._is_over = True
        self._wire.close()

    def _run(self) -> None:
        while not self._is_over:
            error = self._listen(self._retry.place)
            if error is not None and not self.fail(error):
                break
            self._retry.rotate()
        self._wire.close()

    def _listen(self, place: Place) -> RaftError | None:
        """Read events from ``endpoint`` until the stream ends.

        Return an error if other servers would reject it too.
        """
        target, headers = self.question()
        try:
            lines = self._wire.follow(place, Question("GET", target, b"", headers), _SILENCE)
            for id, data in parse_events(self._noting_members(place, lines)):
                self._retry.record_success()
                self.take(id, data)
        except Refused as refused:
            if self._retry.is_final(place, refused.reply):
                return error_of(place, refused.reply)
        except NotDeliveredError:
            self._retry.record_unreachable(place)
        except (TransportError, ValueError, KeyError, TypeError, AttributeError):
            pass  # The connection broke, or the peer is not a pyraft server. Try the next one.
        return None

    def _noting_members(self, place: Place, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yield ``lines`` while driving member discovery, because a client that only watches gets no other
        responses.
        """
        for line in lines:
            if line.startswith(b"members: "):
                self._servers.note_members(line[9:].decode().strip())
            self._servers.see(place)
            yield line
