"""Observers of server events, and subscriptions to leadership changes.

A slow consumer never blocks a pyraft thread. A full observer drops new observations and counts them, and a
leadership subscription keeps only the latest change.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from .configuration import Server
from .errors import ConfigError, RaftError, WouldDeadlockError
from .runtime.threads import Runtime, checked_timeout
from .runtime.waiters import Waiters

Observation = Any
"""An event that an observer receives.

It is a ``RaftState`` if the role changed, an instance of one of the classes below, or an incoming
``RequestVoteRequest`` or ``RequestPreVoteRequest``.
"""


@dataclass(frozen=True, slots=True)
class LeaderObservation:
    """The known leader has changed. Both fields are None if no leader is known."""

    leader_id: str | None
    leader_address: str | None


@dataclass(frozen=True, slots=True)
class PeerObservation:
    """The leader has started replicating to ``peer``, or has stopped if ``removed`` is true."""

    peer: Server
    removed: bool = False


@dataclass(frozen=True, slots=True)
class FailedHeartbeatObservation:
    """A peer did not respond to a heartbeat.

    ``last_contact`` is the number of seconds since the last successful heartbeat.
    """

    peer_id: str
    last_contact: float


@dataclass(frozen=True, slots=True)
class ResumedHeartbeatObservation:
    """A peer is responding to heartbeats again."""

    peer_id: str


class Observer:
    """A bounded queue of events from one or more servers.

    Register it with ``Raft.register_observer``, then call ``get`` or iterate over it.

    Attributes:
        observed_total: The number of observations that were queued.
        dropped_total: The number of observations that were dropped because the queue was full.
    """

    def __init__(self, filter: Callable[[Observation], bool] | None = None, capacity: int = 1000) -> None:
        """Create an observer that is not yet registered with any server.

        Args:
            filter: A function that returns whether to keep an observation. It runs on the server's notify
                thread and must return quickly. By default, all observations are kept.
            capacity: The maximum number of queued observations. Further observations are dropped.
        """
        if type(capacity) is not int or capacity < 1:
            raise ConfigError(f"capacity must be an integer of at least 1, got {capacity!r}")
        self.observed_total = 0
        self.dropped_total = 0
        self._filter = filter
        self._capacity = capacity
        self._queue: deque[Observation] = deque()
        self._waiters: Waiters | None = None
        self._servers: set[object] = set()  # the servers with which this observer is registered

    def get(self, timeout: float | None = None) -> Observation:
        """Remove and return the oldest observation, blocking until one is available.

        Raises:
            TimeoutError: If no observation arrived within ``timeout`` seconds.
            WouldDeadlockError: If the call would block a pyraft thread or an asyncio event loop.
            RaftError: If the queue is empty and the observer is not registered with any server.
        """
        waiters = self._waiters
        if waiters is None:
            raise RaftError("this observer is not registered: pass it to Raft.register_observer() first")
        timeout = checked_timeout(timeout)
        dequeued: list[Observation] = []

        def dequeued_or_closed() -> bool:
            # Read this first, so that observations queued just before deregistration are still returned.
            is_closed = not self._servers
            try:
                dequeued.append(self._queue.popleft())
            except IndexError:  # the queue is empty, possibly because another thread took the item
                return is_closed
            return True

        if not waiters.wait_until(dequeued_or_closed, timeout):
            raise TimeoutError(f"no observation arrived within {timeout:g} s")
        if not dequeued:
            raise RaftError("this observer is no longer registered")
        return dequeued[0]

    def __iter__(self) -> Iterator[Observation]:
        """Yield observations as they arrive, until the observer is no longer registered with any server."""
        while True:
            try:
                yield self.get()
            except WouldDeadlockError:
                raise
            except RaftError:
                return

    # Internal methods that the server calls

    def begin(self, server: object, runtime: Runtime) -> None:
        """Record that the observer is registered with ``server``. Applications do not call this method."""
        self._servers.add(server)
        if self._waiters is None:
            self._waiters = Waiters(runtime)

    def offer(self, observation: Observation) -> None:
        """Queue ``observation`` if it passes the filter and the queue is not full.

        Only the server's notify thread calls this method; applications do not.
        """
        if self._filter is not None and not self._filter(observation):
            return
        if len(self._queue) >= self._capacity:
            self.dropped_total += 1
            return
        self._queue.append(observation)
        self.observed_total += 1
        if self._waiters is not None:
            self._waiters.notify()

    def end(self, server: object) -> None:
        """Record that the observer is no longer registered with ``server``, and wake blocked ``get`` calls.

        Applications do not call this method; use ``Raft.deregister_observer``.
        """
        self._servers.discard(server)
        if self._waiters is not None:
            self._waiters.notify()


class LeadershipCounter:
    """A count of the times that this server gained or lost leadership. Only the main thread updates it."""

    def __init__(self, runtime: Runtime) -> None:
        self.waiters = Waiters(runtime)
        self.count = 0  # odd while this server is the leader
        self.is_closed = False

    def record(self, is_leader: bool) -> None:
        """Record whether this server is the leader, and wake the subscribers if that has changed."""
        if is_leader != bool(self.count % 2):
            self.count += 1
            self.waiters.notify()

    def close(self) -> None:
        self.is_closed = True
        self.waiters.notify()


class LeadershipChanges:
    """A subscription that yields True when this server becomes the leader and False when it steps down.

    Only the latest change is kept, so two consecutive True values mean that the server lost leadership and
    regained it in between. Iteration ends when the server stops.
    """

    def __init__(self, leaderships: LeadershipCounter) -> None:
        self._leaderships = leaderships
        self._seen = leaderships.count

    def get(self, timeout: float | None = None) -> bool:
        """Wait for a leadership change since the previous call, and return whether this server now leads.

        Raises:
            TimeoutError: If nothing changed within ``timeout`` seconds.
            WouldDeadlockError: If the call would block a pyraft thread or an asyncio event loop.
            RaftError: If the server has stopped.
        """
        timeout = checked_timeout(timeout)
        leaderships, changes = self._leaderships, list[int]()

        def changed_or_closed() -> bool:
            is_closed, count = leaderships.is_closed, leaderships.count
            if count == self._seen:
                return is_closed
            self._seen = count
            changes.append(count)
            return True

        if not leaderships.waiters.wait_until(changed_or_closed, timeout):
            raise TimeoutError(f"leadership did not change within {timeout:g} s")
        if not changes:
            raise RaftError("the server has stopped, so there will be no more leadership changes")
        return bool(changes[0] % 2)

    def __iter__(self) -> LeadershipChanges:
        return self

    def __next__(self) -> bool:
        try:
            return self.get()
        except WouldDeadlockError:
            raise
        except RaftError:
            raise StopIteration from None
