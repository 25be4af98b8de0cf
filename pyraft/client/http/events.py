"""Events that servers send for as long as somebody listens; another server goes on where one stops."""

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
"""Seconds.  A sign of life comes every 5."""


class Follower(ABC):
    """Listens on a thread of its own."""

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
        """Where to listen from now on, and with which headers."""

    @abstractmethod
    def take(self, id: str, data: dict[str, Any]) -> None:
        """An event has come."""

    @abstractmethod
    def fail(self, error: RaftError) -> bool:
        """No server will tell us anything.  Return whether to ask again all the same."""

    def start(self) -> None:
        """Begin to listen."""
        self._task = self._runtime.spawn(self._name, self._run)

    def stop(self) -> None:
        """Listen no more.  Any thread; returns at once."""
        if self._runtime.is_forked():
            return  # the connection is our parent's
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
        """Take what comes from ``place``; an error if it would be the same elsewhere."""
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
            pass  # it broke off, or is no server of pyraft's: the next one
        return None

    def _noting_members(self, place: Place, lines: Iterable[bytes]) -> Iterator[bytes]:
        """``lines``, out of which we learn of other members: a program may do nothing but listen."""
        for line in lines:
            if line.startswith(b"members: "):
                self._servers.note_members(line[9:].decode().strip())
            self._servers.see(place)
            yield line
