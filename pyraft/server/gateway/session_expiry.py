"""Ends the sessions of clients that are silent, while this server leads.

The state machine has no clock.  Silence is judged here, in memory, in one term, by whoever could listen:

- A new leader gives every session its whole ttl, from when an entry of its own term is applied.
- That a session lives is said only if a majority confirmed, after the client had asked, that this server leads, and
  never while the end of the session is under way.
- Nothing is said from a state that was restored, until a read index has confirmed it: a backup may be refused yet.
- An end counts only in an entry of the term in which it was decided.
- Time in which this process stood still is nobody's silence.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from heapq import heappop, heappush
from typing import NamedTuple

from ...errors import AbortedByRestoreError, NotAppliedError, RaftError
from ...futures import RaftFuture
from ...log import Log
from ...raft import Raft
from ...runtime import Inbox, Runtime, Task
from ...store import Sessions, extensions

_log = logging.getLogger(__name__)

TICK_SECONDS = 0.2
"""Between two looks; a session ends that much late at most."""
_READY_SECONDS = 5.0


class ListeningClock:
    """Seconds in which this process could hear clients.  Under the keeper's lock."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._passed = 0.0
        self._woke = runtime.now()

    def now(self) -> float:
        """A look that comes late counts as one that came in time."""
        return self._passed + min(self._runtime.now() - self._woke, TICK_SECONDS)

    def tick(self) -> float:
        """A look begins."""
        self._passed = self.now()
        self._woke = self._runtime.now()
        return self._passed


class _Client:
    """Whom a session belongs to."""

    __slots__ = ("heard", "ttl")

    def __init__(self, ttl: float, heard: float) -> None:
        self.ttl = ttl
        self.heard = heard

    @property
    def until(self) -> float:
        """When it is silent."""
        return self.heard + self.ttl


class _Ready(NamedTuple):
    """An entry of that term is applied here, and the state of that epoch is committed, if there is no error."""

    term: int
    epoch: int
    future: RaftFuture[int]


class _Confirmed(NamedTuple):
    """Whether we led after these had become silent."""

    term: int
    silent: list[int]
    future: RaftFuture[None]


class _Ended(NamedTuple):
    """What became of the end of a session."""

    term: int
    session: int
    future: RaftFuture[bytes]


class _Stop:
    pass


class Keeper:
    """Owns the thread that looks.  ``hear`` and ``is_alive`` may be called from any other one."""

    def __init__(self, raft: Raft, sessions: Sessions, runtime: Runtime) -> None:
        """Start the thread."""
        self._raft = raft
        self._sessions = sessions
        self._runtime = runtime
        self._lock = runtime.lock()
        self._clock = ListeningClock(runtime)
        self._term = 0  # the one in which we lead and judge; 0 = none
        self._is_ready = False
        self._epoch = -1  # of the sessions, the latest that is known to be committed
        self._clients: dict[int, _Client] = {}
        self._ending: set[int] = set()
        self._queue: list[tuple[float, int]] = []  # a heap: not before then a session is silent
        self._changes = -1  # of the sessions, when they were taken in last
        self._id = raft.status().id
        name = f"pyraft-{self._id}-keeper"
        self._inbox: Inbox = runtime.inbox(name)
        self._task: Task = runtime.spawn(name, self._run)

    def stop(self) -> None:
        """End the thread."""
        self._inbox.put(_Stop())
        self._task.join(5.0)

    # -- any thread ------------------------------------------------------------------------------

    def hear(self, session: int) -> None:
        """Its client has sent something.  Call it before you do what that asks for."""
        if not self._sessions.is_open(session, answered_below=1):
            return  # it has no client to keep it alive: a command owns it, or a restore closed it
        with self._lock:
            client = self._clients.get(session)
            if client is not None:
                client.heard = self._clock.now()

    def is_alive(self, session: int, answered_below: int = 0, ttl: float = 0.0) -> bool | None:
        """Whether the session goes on, as ``Sessions.is_open`` says; None: it is not decided yet, or not here.

        Only right once this server was confirmed as the leader, after the client had asked.
        """
        with self._lock:  # else its end could be sent off between two of these looks
            if not self._is_ready or self._term != self._raft.term or session in self._ending:
                return None
            is_open = self._sessions.is_open(session, answered_below, ttl)
            # Last: a restore may begin meanwhile.
            return is_open if self._sessions.epoch == self._epoch else None

    # -- the thread ------------------------------------------------------------------------------

    def _run(self) -> None:
        look_at = self._runtime.now()
        while True:
            match event := self._inbox.take(look_at):
                case _Stop():
                    return
                case _Ready():
                    self._begin(event)
                case _Confirmed():
                    self._judge(event)
                case _Ended():
                    self._forget(event)
            now = self._runtime.now()
            if now >= look_at:
                look_at = now + TICK_SECONDS
                self._look()

    def _look(self) -> None:
        with self._lock:
            now = self._clock.tick()
        raft = self._raft
        term = raft.term if raft.leader_id == self._id else 0
        if term != self._term:
            self._start_over(term)
        elif self._is_ready:
            if self._sessions.epoch != self._epoch:
                self._confirm_state()
            self._take_in()
            self._ask_about(self._silent(now))

    def _start_over(self, term: int) -> None:
        """What was heard in another term is no base for a judgement."""
        with self._lock:
            self._term, self._is_ready = term, False
            self._clients, self._ending, self._queue = {}, set(), []
        if term:
            self._confirm_state()

    def _confirm_state(self) -> None:
        term, epoch = self._term, self._sessions.epoch
        try:
            future = self._raft.read_index(_READY_SECONDS)
        except RaftError:  # it is shut down
            return
        future.add_done_callback(lambda _: self._inbox.put(_Ready(term, epoch, future)))

    def _begin(self, event: _Ready) -> None:
        if event.term != self._term:
            return
        if event.future.exception() is not None or self._raft.term != event.term:
            if not self._is_ready:  # else ends may be under way, which must not be forgotten
                self._start_over(0)
            return  # the next look asks again
        with self._lock:
            self._epoch = max(self._epoch, event.epoch)
            self._changes = -1
            self._is_ready = True
        self._take_in()

    def _take_in(self) -> None:
        """Follow which sessions there are; a new one has all of its ttl."""
        changes = self._sessions.changes
        if changes == self._changes:
            return
        self._changes = changes  # first: what changes from here on is seen by the next look
        there = self._sessions.open
        with self._lock:
            now = self._clock.now()
            for id in [id for id in self._clients if id not in there]:
                del self._clients[id]
            for id, ttl in there.items():
                # A restore can replace a session by another one with the same id.
                if id not in self._clients or self._clients[id].ttl != ttl:
                    client = self._clients[id] = _Client(ttl, now)
                    heappush(self._queue, (client.until, id))

    def _silent(self, now: float) -> list[int]:
        """Those that were not heard of for their ttl; they are out of the queue."""
        silent = []
        with self._lock:
            while self._queue and self._queue[0][0] <= now:
                _, id = heappop(self._queue)
                client = self._clients.get(id)
                if client is None:
                    continue
                if client.until <= now:
                    silent.append(id)
                else:
                    heappush(self._queue, (client.until, id))
        return silent

    def _ask_about(self, silent: list[int]) -> None:
        """Without a majority clients get no answers, and may have gone to look for some elsewhere."""
        if not silent:
            return
        try:
            future = self._raft.verify_leader()
        except RaftError:  # it is shut down
            return
        term = self._term
        future.add_done_callback(lambda _: self._inbox.put(_Confirmed(term, silent, future)))

    def _judge(self, event: _Confirmed) -> None:
        if event.term != self._term:
            return
        is_confirmed = event.future.exception() is None
        for id in event.silent:
            if not is_confirmed:
                self._forgive(id)
            elif (future := self._end(id)) is not None:
                future.add_done_callback(self._teller(event.term, id, future))

    def _end(self, id: int) -> RaftFuture[bytes] | None:
        """Send off the end of a session, unless its client was heard of meanwhile.

        What the client sends from here on stands behind that in the log.
        """
        log = Log(extensions=extensions.end_session(id, self._term))
        with self._lock:
            client = self._clients.get(id)
            if client is None:
                return None
            if client.until > self._clock.now():
                heappush(self._queue, (client.until, id))
                return None
            self._ending.add(id)
            try:
                return self._raft.apply_log(log, 0)
            except RaftError:  # it is shut down
                return None

    def _teller(self, term: int, id: int, future: RaftFuture[bytes]) -> Callable[[object], None]:
        return lambda _: self._inbox.put(_Ended(term, id, future))

    def _forget(self, event: _Ended) -> None:
        """The end was applied, or it never will be.

        The next looks decide anew in any case: a backup that was restored meanwhile may have brought the session back.
        """
        error = event.future.exception()
        is_known = error is None or isinstance(error, NotAppliedError | AbortedByRestoreError)
        if event.term != self._term or not is_known:
            return  # nobody knows: the session neither lives nor ends until the next term
        with self._lock:
            self._ending.discard(event.session)
        self._forgive(event.session)
        if error is None:
            _log.info("session %d is over: nothing was heard of its client", event.session)

    def _forgive(self, id: int) -> None:
        """Its silence may have been ours."""
        with self._lock:
            client = self._clients.get(id)
            if client is not None:
                client.heard = self._clock.now()
                heappush(self._queue, (client.until, id))
