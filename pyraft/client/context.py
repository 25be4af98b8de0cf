"""The parts of a client that its threads keep alive: the ``Client`` itself can be forgotten, and ends with them."""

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
    """Wakes each caller by itself: the lanes of a server need a thread that looks after them."""

    def caller_signal(self, is_command: bool = False) -> Signal:
        return self.signal()


class Closeable(Protocol):
    """An event stream that is closed together with the client."""

    def close(self) -> None:
        """Stop the stream without blocking."""


class Core:
    """Threads and what they share.  Each begins when it is needed.

    Attributes:
        runtime: where clock and threads come from.
        timeout: after which every call ends.
        conversation: what changes something.
        alarms: calls at their time.
        changer: runs what users pass to ``update``.
        is_closed: nothing more is taken.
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
        """Check the settings; nothing is sent yet.

        Raises:
            ConfigError: one of them makes no sense.
        """
        if not isinstance(follow, bool):
            raise ConfigError(f"follow={follow!r:.80} is neither True nor False")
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
        """Raise ForkedProcessError in a forked child, and NotAppliedError once the client is closed."""
        self.check_process()
        self._check_open()

    def _check_open(self) -> None:
        if self.is_closed:
            raise NotAppliedError("this client is closed: make another one")

    def check_process(self) -> None:
        """Raise ForkedProcessError in a forked child."""
        self._guard.check("the client")

    def promise(self, what: str) -> Promise[Any]:
        """A future for the program; ``what`` is for people."""
        return Promise(self.runtime, self.callbacks, what)

    def deadline(self, timeout: float | None = None) -> float:
        """When a call ends that begins now."""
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
        """Have the cluster apply ``data``, and call ``done`` with the value or the error.

        Args:
            is_for_any: it is for whatever state machine there is; else for a Store.
        """
        self.check()
        deadline = self.deadline() if deadline is None else deadline
        self.conversation.send(Command(data, deadline, done, ttl=ttl, late=late, is_for_any=is_for_any))

    def read(self, read: list[Any], max_age: float, done: Done, deadline: float | None = None) -> None:
        """Have a server answer a question."""
        self.check()
        is_local = max_age == float("inf")  # needs no majority, and must not stand behind those that do
        with self._lock:
            self._check_open()  # again: ``close`` ends the readers that are there then
            reader = self._readers.get(is_local)
            if reader is None:
                reader = Reader(self.runtime, self._new_wire(), self.servers, self.alarms)
                self._readers[is_local] = reader
        reader.ask(Reading(read, max_age, self.deadline() if deadline is None else deadline, done))

    def end_with_us(self, listener: Closeable) -> None:
        """Stop it when the client is closed, or at once if it is."""
        self.alarms.start()  # for the end, should the client be forgotten
        with self._lock:
            self._listeners.add(listener)
            is_closed = self.is_closed
        if is_closed:
            listener.close()

    def new_wire(self) -> Wire:
        """One more connection."""
        return self._new_wire()

    # ── the end ──

    def will_go_on(self, promise: Promise[Any]) -> None:
        """It takes several steps, and all are to be taken before the client ends.  Call it after the first one."""
        with self._lock:
            self._chains.add(promise)

    def finish_chains(self) -> None:
        """Wait until they are; but no longer than for one, should a function of the program's not return."""
        if self.is_closed or self._guard.is_child:
            return
        with self._lock:  # not while they are waited for
            chains = [*self._chains]
        until = self.deadline(self.timeout + 1.0)
        for promise in chains:
            promise.wait(max(until - self.runtime.now(), 0.0))

    def close(self) -> None:
        """Take nothing more; what is under way is finished.  Any thread; returns at once."""
        if self._guard.is_child or self.is_closed:
            return  # a child's connections are its parent's
        with self._lock:
            self.is_closed = True
            readers, listeners = [*self._readers.values()], [*self._listeners]
        for listener in listeners:
            listener.close()
        self.conversation.close()
        for reader in readers:
            reader.close()

    def join(self, patience: float | None = None) -> None:
        """Wait until all is finished, and end the rest."""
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
        """The client was forgotten, and all that needs it, as what is lent.  Takes no lock."""
        self.alarms.soon(self.end)

    def end(self) -> None:
        """Close the client on a thread that waits for it."""
        if not self._guard.is_child and not self.is_closed:
            self.runtime.spawn_for_program("pyraft-client-end", self.finish)

    def finish(self) -> None:
        """Close the client, and wait for it."""
        self.finish_chains()
        self.close()
        self.join()

    # ── members ──

    def _session_lives(self) -> None:
        for tell in self.on_life:
            run_safely(tell)  # else nothing would be sent any more

    def _session_ended(self, session: int) -> None:
        for tell in self.on_end:
            run_safely(partial(tell, session))

    def _look(self, place: Place) -> None:
        """Learn where the other members are."""
        wire = self._new_wire()
        try:
            reply = wire.ask(place, Question("GET", "/v1/members?timeout=1"), _LOOK_SECONDS)
            if not self.servers.note_members(reply.headers.get("pyraft-members")):
                self.servers.look_soon()  # that one is behind, or was removed
            elif reply.status == 200:
                members = json.loads(reply.body).get("members")
                self.servers.learn(self._meeting.without_strangers(members, wire))
        except TransportError:
            self.servers.look_soon()
        except (ValueError, AttributeError):
            pass  # it is asked for again
        finally:
            wire.close()


def checked_ttl(ttl: Any, most: float = _LONGEST_TTL) -> float:
    """``ttl`` in seconds.

    Args:
        most: a client has less than a key.

    Raises:
        ConfigError: it is none that servers take.
    """
    return _seconds("ttl", ttl, _LEAST_TTL, most)


def _seconds(name: str, value: Any, least: float, most: float) -> float:
    try:
        seconds = checked_timeout(value)
    except RaftError:
        seconds = None
    if not seconds or not least <= seconds <= most:
        raise ConfigError(f"{name}={value!r:.80} is no number of seconds from {least:g} to {most:.10g}")
    return seconds
