"""The state that a client's threads share.

The threads refer to the context and never to the ``Client``, so an unreferenced ``Client`` can be garbage
collected. Its finalizer then stops the threads.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from ..errors import ConfigError, NotAppliedError, RaftError, TransportError
from ..runtime import ForkGuard, Signal, ThreadRuntime, checked_timeout
from ..store.extensions import LONGEST_TTL
from .futures import Alarms, Promise, Worker, run_safely
from .http.endpoints import Meeting, Servers
from .http.transport import Place, Question, Wire
from .outbox import Command, Done
from .reads import Reader, Reading
from .session import Conversation

if TYPE_CHECKING:
    from ..runtime import Runtime

_LEAST_TTL = 0.1
_LONGEST_TTL = 86_400.0
_LOOK_SECONDS = 5.0


class ClientRuntime(ThreadRuntime):
    """A runtime that wakes each caller directly. A server's wake-up chain needs a thread that a client lacks."""

    def caller_signal(self, is_command: bool = False) -> Signal:
        return self.signal()


class Closeable(Protocol):
    """An event stream that is closed together with the client."""

    def close(self) -> None:
        """Stop the stream without blocking."""


class Core:
    """A client's threads and shared state. Each thread starts on first use.

    Attributes:
        runtime: The source of time, randomness and threads.
        timeout: The default timeout of a call, in seconds.
        session: The session through which all writes are sent.
        timers: The timers that enforce deadlines.
        updater: The worker that runs the functions passed to ``Client.update``.
        callbacks: The worker that runs the done callbacks of futures.
        is_closed: Whether new calls are rejected.
    """

    def __init__(
        self,
        servers: str | Iterable[str],
        runtime: Runtime,
        new_wire: Callable[[], Wire],
        *,
        ttl: float,
        timeout: float,
        follow: bool,
    ) -> None:
        """Validate the settings without contacting a server.

        Raises:
            ConfigError: A setting is invalid.
        """
        if not isinstance(follow, bool):
            raise ConfigError(f"follow must be True or False, got {follow!r:.80}")
        self.runtime = runtime
        self.timeout = _seconds("timeout", timeout, 0.001, LONGEST_TTL)
        self.ttl = checked_ttl(ttl)
        self.servers = Servers(servers, follow, runtime)
        self._scout = Worker(runtime, "pyraft-client-members")
        self._meeting = Meeting()
        self.servers.scout = lambda place: self._scout.put(partial(self._look, place))
        self.alarms = Alarms(runtime)
        self.on_life: list[Callable[[], None]] = []
        self.on_end: list[Callable[[int], None]] = []
        self.conversation = Conversation(
            runtime, new_wire(), self.servers, self.alarms, self.ttl, self._session_lives, self._session_ended
        )
        self.changer = Worker(runtime, "pyraft-client-update")
        self._new_wire = new_wire
        self._guard = ForkGuard()
        self.callbacks = Worker(runtime, "pyraft-client-callbacks", may_wait=True)
        self._lock = runtime.lock()
        self._readers: dict[bool, Reader] = {}
        self._listeners: WeakSet[Closeable] = WeakSet()
        self._chains: WeakSet[Promise[Any]] = WeakSet()
        self.is_closed = False

    def check(self) -> None:
        """Raise ``ForkedProcessError`` in a forked child, or ``NotAppliedError`` if the client is closed."""
        self.check_process()
        self._check_open()

    def _check_open(self) -> None:
        if self.is_closed:
            raise NotAppliedError("the client is closed; create a new one")

    def check_process(self) -> None:
        """Raise ``ForkedProcessError`` in a forked child."""
        self._guard.check("the client")

    def promise(self, what: str) -> Promise[Any]:
        """Return a future for the application. ``description`` names the operation in log messages."""
        return Promise(self.runtime, self.callbacks, what)

    def deadline(self, timeout: float | None = None) -> float:
        """Return the deadline of a call that starts now."""
        return self.runtime.now() + (self.timeout if timeout is None else timeout)

    def send(
        self,
        data: bytes,
        done: Done,
        *,
        deadline: float | None = None,
        ttl: float = 0.0,
        late: Callable[[Any], None] | None = None,
        is_for_any: bool = False,
    ) -> None:
        """Submit the command ``data``, and call ``done`` with its result or error.

        See ``Command`` for the other arguments.
        """
        self.check()
        deadline = self.deadline() if deadline is None else deadline
        self.conversation.send(Command(data, deadline, done, ttl=ttl, late=late, is_for_any=is_for_any))

    def read(self, read: list[Any], max_age: float, done: Done, deadline: float | None = None) -> None:
        """Submit a read, and call ``done`` with its result or error."""
        self.check()
        # Local reads have their own reader, so that they never queue behind reads that wait for a quorum.
        is_local = max_age == float("inf")
        with self._lock:
            # Check again under the lock: ``close`` stops only the readers that exist when it runs.
            self._check_open()
            reader = self._readers.get(is_local)
            if reader is None:
                reader = Reader(self.runtime, self._new_wire(), self.servers, self.alarms)
                self._readers[is_local] = reader
        reader.ask(Reading(read, max_age, self.deadline() if deadline is None else deadline, done))

    def end_with_us(self, listener: Closeable) -> None:
        """Close ``listener`` when the client closes, or immediately if it is already closed."""
        self.alarms.start()  # The finalizer of an unreferenced client needs the timer thread to be running.
        with self._lock:
            self._listeners.add(listener)
            is_closed = self.is_closed
        if is_closed:
            listener.close()

    def new_wire(self) -> Wire:
        """Return a new transport, which has its own connection."""
        return self._new_wire()

    # ── Shutdown ──

    def will_go_on(self, promise: Promise[Any]) -> None:
        """Register a multi-step operation that must complete before the client closes.

        Call this after submitting the first step.
        """
        with self._lock:
            self._chains.add(promise)

    def finish_chains(self) -> None:
        """Wait for the multi-step operations, but for only one timeout in total: a user function may never
        return.
        """
        if self.is_closed or self._guard.is_child:
            return
        with self._lock:  # Copy the set, so that the lock is not held while waiting.
            chains = [*self._chains]
        until = self.deadline(self.timeout + 1.0)
        for promise in chains:
            promise.wait(max(until - self.runtime.now(), 0.0))

    def close(self) -> None:
        """Reject new calls and let those in flight finish. Thread-safe and non-blocking."""
        if self._guard.is_child or self.is_closed:
            return  # A forked child shares its connections with the parent.
        with self._lock:
            self.is_closed = True
            readers, listeners = [*self._readers.values()], [*self._listeners]
        for listener in listeners:
            listener.close()
        self.conversation.close()
        for reader in readers:
            reader.close()

    def join(self, patience: float | None = None) -> None:
        """Wait for the requests in flight, then stop the remaining threads."""
        if self._guard.is_child:
            return
        patience = self.timeout + 5.0 if patience is None else patience
        self.conversation.join(patience)
        for reader in self._readers.values():
            reader.join(patience)
        self.changer.stop()
        self._scout.stop()
        self.callbacks.stop()
        self.alarms.stop()

    def forget(self) -> None:
        """Schedule the shutdown of a client that was garbage collected, together with its grants and watches.

        This runs in a finalizer, so it must not take a lock.
        """
        self.alarms.soon(self.end)

    def end(self) -> None:
        """Close the client on a new thread."""
        if not self._guard.is_child and not self.is_closed:
            self.runtime.spawn_for_program("pyraft-client-end", self.finish)

    def finish(self) -> None:
        """Close the client, and wait until its requests have finished."""
        self.finish_chains()
        self.close()
        self.join()

    # ── Session events and member discovery ──

    def _session_lives(self) -> None:
        for tell in self.on_life:
            run_safely(tell)  # An exception would kill the session thread.

    def _session_ended(self, session: int) -> None:
        for tell in self.on_end:
            run_safely(partial(tell, session))

    def _look(self, place: Place) -> None:
        """Fetch the member list from ``endpoint``, and update the endpoint pool."""
        wire = self._new_wire()
        try:
            reply = wire.ask(place, Question("GET", "/v1/members?timeout=1"), _LOOK_SECONDS)
            if not self.servers.note_members(reply.headers.get("pyraft-members")):
                self.servers.look_soon()  # The server is lagging or was removed.
            elif reply.status == 200:
                members = json.loads(reply.body).get("members")
                self.servers.learn(self._meeting.without_strangers(members, wire))
        except TransportError:
            self.servers.look_soon()
        except (ValueError, AttributeError):
            pass  # The response is malformed; a later discovery tries again.
        finally:
            wire.close()


def checked_ttl(ttl: Any, most: float = _LONGEST_TTL) -> float:
    """Validate ``ttl`` and return it in seconds.

    Args:
        maximum: The upper limit, which is lower for a session than for a key.

    Raises:
        ConfigError: ``ttl`` is not a number in the range that servers accept.
    """
    return _seconds("ttl", ttl, _LEAST_TTL, most)


def _seconds(name: str, value: Any, least: float, most: float) -> float:
    try:
        seconds = checked_timeout(value)
    except RaftError:
        seconds = None
    if not seconds or not least <= seconds <= most:
        raise ConfigError(f"{name} must be between {least:g} and {most:.10g} seconds, got {value!r:.80}")
    return seconds
