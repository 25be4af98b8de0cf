"""A client's session: commands go to the cluster in order and count once, whatever happens on the way.

One thread, no socket and no clock of its own: it asks a ``Wire``, and takes its time from a ``Runtime``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from math import inf
from typing import TYPE_CHECKING

from ..errors import (
    NotAppliedError,
    NotDeliveredError,
    OutcomeUnknownError,
    RaftError,
    SessionEndedError,
    TransportError,
)
from ..runtime import NotifyChannel
from ..store.codec import pack
from .http import retry
from .http.endpoints import Servers
from .http.retry import Patience, RetryPolicy, error_of, is_for_another, not_yet
from .http.transport import Question, Reply, TooLateError, Wire
from .outbox import Command, Outbox
from .tracing import ClientTracing, find_tracer

if TYPE_CHECKING:
    import random

    from ..runtime import Runtime, Task
    from .futures import Alarms

_CLOCKS_AGREE = 0.95
"""So much of the ttl is ours: clocks may run so much slower than the servers'."""
_SIGNS = 5
"""In one ttl."""
_LEAST_PATIENCE = 0.5
_LONGEST_PATIENCE = 30.0
_GRACE = 0.5
"""Seconds for the way back, when a server has used up its time."""
_FAREWELL_SECONDS = 1.0
_ENDED = (200, 204, 410)
_NO_HEADERS: Mapping[str, str] = {}


class Conversation:
    """What a client says that changes something.

    Attributes:
        session: its id; 0 = none is open.
        session_ttl: with which it was opened; no other session's is the same, of another cluster's neither.
        address: where servers have it, which is as unique.
        alive_until: until then nobody else can have what was lent to this session; by ``Runtime.through_sleep``.
    """

    def __init__(
        self,
        runtime: Runtime,
        wire: Wire,
        servers: Servers,
        alarms: Alarms,
        ttl: float,
        on_life: Callable[[], None],
        on_end: Callable[[int], None],
    ) -> None:
        """Nothing is sent before there is a command.

        Args:
            on_life: called when servers have said that the session lives.  Neither may block.
            on_end: called with the id of one that is over.
        """
        self.session = 0
        self.address = ""
        self.alive_until = -inf
        self._runtime = runtime
        self._wire = wire
        self._servers = servers
        self._ttl = ttl
        self._rng = runtime.random("client-session")
        self.session_ttl = 0.0
        self._on_life = on_life
        self._on_end = on_end
        self._outbox = Outbox(runtime, alarms)
        self._inbox = runtime.inbox("pyraft-client-commands")
        self._news = NotifyChannel(self._inbox, True)
        self._lock = runtime.lock()
        self._task: Task | None = None
        self._is_closing = False
        self._retry = RetryPolicy(servers, runtime, "client-commands")
        self._patience = Patience(max(ttl / _SIGNS, _LEAST_PATIENCE), _LONGEST_PATIENCE, runtime)
        self._sign_at = inf
        self._must_sign = False
        self._is_over = False
        self._most_command_bytes = 0
        self._to_end: list[str] = []  # their addresses
        tracer = find_tracer()
        self._tracing = None if tracer is None else ClientTracing(tracer)

    def send(self, command: Command) -> None:
        """Have the cluster apply ``command``.  Any thread.

        Raises:
            NotAppliedError: the client is closed, or too many commands wait.
        """
        if self._is_closing:
            raise _closed()
        if self._tracing is not None:
            command.span = self._tracing.here()
        self._outbox.put(command)
        if self._task is None:
            self._start()
        self._news.poke()
        if self._is_over:  # the thread may have looked before we came
            self._outbox.refuse_waiting(_closed())

    def say_something(self) -> None:
        """Find out soon whether the session lives.  Any thread."""
        self._must_sign = True
        self._news.poke()

    def _start(self) -> None:
        with self._lock:
            if self._task is None and not self._is_over:
                self._task = self._runtime.spawn("pyraft-client-commands", self._run)

    def close(self) -> None:
        """Take no more commands, and end the session once all are done.  Any thread; returns at once."""
        self._is_closing = True
        if self._outbox.is_empty:
            self._wire.interrupt()
        self._news.poke()

    def join(self, timeout: float | None) -> None:
        """Wait for the end."""
        with self._lock:
            task = self._task
            self._is_over = self._is_over or task is None  # from here on none begins
        if task is None:
            self._wire.close()
        else:
            task.join(timeout)

    # ── the thread ──

    def _run(self) -> None:
        while not self._is_done:
            if not self._step() and not self._is_done:
                self._inbox.take(None if self._sign_at == inf else self._sign_at)
                self._news.clear()
        if self.session:
            self._to_end.append(self.address)
            self._lose(SessionEndedError(self.session))
        self._is_over = True
        self._outbox.refuse_waiting(_closed())
        for address in self._to_end:
            self._say_farewell(address)
        self._wire.close()

    @property
    def _is_done(self) -> bool:
        """Whether the client is closed, and nobody waits for anything any more."""
        return self._is_closing and self._outbox.is_empty

    def _step(self) -> bool:
        """Do one thing, and return whether there was any."""
        if self._outbox.has_hole:
            self._to_end.append(self.address)
            self._lose(
                OutcomeUnknownError(
                    "an earlier command was not answered in time, so that nobody knows about this one either: it may "
                    "have been applied"
                )
            )
        if self._to_end:
            self._end_one()
        elif not self.session:
            if not self._outbox.needs_session():
                return False
            self._open()
        else:
            batch = self._outbox.next_batch(self._most_command_bytes)
            if not batch and self._runtime.now() < self._sign_at and not self._must_sign:
                return False
            self._must_sign = False
            self._say(batch)
        return True

    def _open(self) -> None:
        """Open a session.  If the answer is lost, that one dies of silence."""
        now = self._runtime.through_sleep()
        ttl = _of_its_own(self._ttl, self._rng)
        try:
            reply = self._ask("POST", f"/v1/sessions?ttl={ttl!r}")
            if reply.status != 200:
                self._take_refusal(reply, [], self._outbox.refuse_waiting)
                return
            _, session, most, *_ = retry.fields_of(self._retry.place, reply, 3)
        except Exception as error:  # whatever it is: this thread goes on
            self._pause(error)
            return
        self._most_command_bytes = most
        self._outbox.has_store = reply.headers.get("pyraft-state") != "other"
        self.session_ttl = ttl
        self.address = f"/v1/sessions/{session}?ttl={ttl!r}"  # first: who sees the session needs it
        self._outbox.session = self.address
        self.session = session
        self._is_alive(now)

    def _say(self, batch: list[Command]) -> None:
        """Send commands, or a sign of life if there is none."""
        now, place = self._runtime.through_sleep(), self._retry.place
        number = batch[0].number if batch else self._outbox.next_number
        data = [[one.data, one.ttl] if one.ttl else one.data for one in batch]
        body = pack([1, number, number, data, self.session_ttl])
        try:
            reply = self._ask_traced(
                batch, f"/v1/sessions/{self.session}", body, lambda: not batch or self._outbox.begin(batch)
            )
            if reply.status != 200:
                self._take_refusal(
                    reply, batch, lambda error: self._outbox.refuse(batch, error, reply.is_closed_to_us)
                )
                return
            _, index, answers, *_ = retry.fields_of(place, reply, 3)
        except TooLateError:
            self._outbox.end(batch, is_known=True)
            return
        except Exception as error:  # whatever it is: this thread goes on
            self._outbox.end(batch, is_known=isinstance(error, NotDeliveredError))
            self._pause(error)
            return
        self._servers.see(place, index)
        self._is_alive(now)
        self._outbox.answer(batch, answers)
        self._outbox.end(batch, is_known=False)  # of the rest nobody said anything
        if batch and not answers:
            self._pause(OutcomeUnknownError(self._outbox.trouble))

    def _take_refusal(self, reply: Reply, batch: list[Command], refuse: Callable[[RaftError], None]) -> None:
        """Go on elsewhere, or tell those who wait that it is of no use."""
        place = self._retry.place
        error = error_of(place, reply, self.session)
        if isinstance(error, SessionEndedError):
            self._lose(error)
            return
        self._outbox.end(batch, is_known=not isinstance(error, OutcomeUnknownError))
        if self._retry.is_final(place, reply):
            number = reply.details.get("number")
            wrong = [command for command in batch if command.number == number]
            if wrong:
                self._outbox.refuse(wrong, error)
            else:
                refuse(error)
        self._pause(error)

    # ── what becomes of the session ──

    def _is_alive(self, since: float) -> None:
        """A majority knew it after ``since``, when the question was sent.

        The servers' clocks go on while this machine sleeps, so ours for this has to.
        """
        self._retry.record_success()
        self._outbox.trouble = ""
        passed = self._runtime.through_sleep() - since
        self.alive_until = max(self.alive_until, since + self._ttl * _CLOCKS_AGREE)
        self._sign_at = self._runtime.now() + self._ttl / _SIGNS - passed
        self._on_life()

    def _lose(self, error: RaftError) -> None:
        """The session is over, for us at least."""
        session, self.session = self.session, 0
        self.alive_until = -inf
        self._sign_at = inf
        self._outbox.leave_session(error)
        self._on_end(session)

    def _end_one(self) -> None:
        """End an older session for good, lest a command of it still comes through behind newer ones."""
        try:
            place = self._retry.place
            reply = self._ask("DELETE", self._to_end[0])
            if reply.status not in _ENDED:
                if reply.is_closed_to_us:
                    self._servers.avoid(place)
                raise error_of(place, reply)
        except RaftError as error:
            self._pause(error)
            return
        del self._to_end[0]

    def _say_farewell(self, address: str) -> None:
        """Free what was lent, if that is quickly done; else the session dies of silence."""
        deadline = self._runtime.now() + _FAREWELL_SECONDS
        while (left := deadline - self._runtime.now()) > 0:
            try:
                reply = self._ask("DELETE", address, most=left)
                if not is_for_another(reply) and not reply.is_closed_to_us:
                    return
                self._pause(error_of(self._retry.place, reply))
            except TransportError as error:
                self._pause(error)

    # ── asking ──

    def _ask_traced(self, batch: list[Command], path: str, body: bytes, may_go: Callable[[], bool]) -> Reply:
        if self._tracing is None:
            return self._ask("POST", path, body, may_go)
        with self._tracing.sending(batch) as headers:
            return self._ask("POST", path, body, may_go, headers)

    def _ask(
        self,
        method: str,
        path: str,
        body: bytes = b"",
        may_go: Callable[[], bool] = lambda: True,
        headers: Mapping[str, str] = _NO_HEADERS,
        most: float = inf,
    ) -> Reply:
        """Ask the leader, or whoever is next.  Not for long: that one may be dead, and our session must not be."""
        # One that is silent must not cost us the session.
        seconds = min(self._patience.begin(self._ttl / 2 if self.session else inf), most)
        mark = "&" if "?" in path else "?"
        question = Question(
            method, f"{path}{mark}timeout={seconds:.3f}", body, headers, may_go, wants_receipt=True
        )
        place = self._retry.place
        self._outbox.trouble = self._outbox.trouble or not_yet(place)
        try:
            reply = self._wire.ask(place, question, seconds + _GRACE)
        except TooLateError:
            raise
        except TransportError:
            self._patience.miss()
            self._retry.record_unreachable(place)
            raise
        self._patience.reset()
        self._servers.note_members(reply.headers.get("pyraft-members"))
        if "pyraft-leader" in reply.headers:
            self._servers.note_leader(reply.headers["pyraft-leader"])
        if reply.status == 200:
            self._retry.prefer_leader()
        return reply

    def _pause(self, error: Exception) -> None:
        """It did not work: the next one, after a while."""
        self._outbox.trouble = self._retry.explain(error)
        self._retry.rotate()


def _closed() -> NotAppliedError:
    return NotAppliedError("this client is closed: make another one")


def _of_its_own(ttl: float, rng: random.Random) -> float:
    """``ttl`` but for less than a ten millionth, which no other session has.

    Ids are log indexes, and another cluster has the same: one that was set up anew at the same addresses, or that
    lost the end of its log in a recovery.  There a client must not take another one's session for its own.  The
    ttl is what log and snapshots of every version keep with a session.
    """
    return ttl + (1 if ttl < 1 else -1) * ttl * rng.random() * 1e-7
