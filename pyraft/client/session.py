"""A client's session, which applies commands in order and exactly once despite failures and retries.

The session runs on one thread. It does all I/O through an ``HttpTransport`` and reads the time from a
``Runtime``, so it can run in the simulator.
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
from .http.codec import fields_of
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
"""The fraction of the ttl that the client relies on, because its clock may run slower than the servers'."""
_SIGNS = 5
_LEAST_PATIENCE = 0.5
_LONGEST_PATIENCE = 30.0
_GRACE = 0.5
"""Seconds allowed for the response to arrive after the server's own timeout has expired."""
_FAREWELL_SECONDS = 1.0
_ENDED = (200, 204, 410)
_NO_HEADERS: Mapping[str, str] = {}


class Conversation:
    """The write path of a client. It opens sessions, keeps them alive, and sends commands through them.

    Attributes:
        id: The id of the open session, or 0 if there is none.
        session_ttl: The ttl with which the session was opened. It is unique, even across clusters.
        path: The session's URL path, which includes the ttl and is therefore unique too.
        alive_until: The time on ``Runtime.through_sleep`` before which the session cannot expire, so no other
            client can receive its grants.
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
        """Create the session object. Nothing is sent before the first command.

        Args:
            on_alive: Called whenever the cluster confirms that the session is alive. It must not block.
            on_end: Called with the id of a session that has ended. It must not block.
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
        self._to_end: list[str] = []  # The paths of abandoned sessions that must still be closed.
        tracer = find_tracer()
        self._tracing = None if tracer is None else ClientTracing(tracer)

    def send(self, command: Command) -> None:
        """Queue ``command`` for sending. Thread-safe.

        Raises:
            NotAppliedError: The client is closed, or too many commands are pending.
        """
        if self._is_closing:
            raise _closed()
        if self._tracing is not None:
            command.span = self._tracing.here()
        self._outbox.put(command)
        if self._task is None:
            self._start()
        self._news.poke()
        # The thread may have drained the outbox for the last time before the command was added.
        if self._is_over:
            self._outbox.refuse_waiting(_closed())

    def say_something(self) -> None:
        """Request an early keepalive to find out whether the session is alive. Thread-safe."""
        self._must_sign = True
        self._news.poke()

    def _start(self) -> None:
        with self._lock:
            if self._task is None and not self._is_over:
                self._task = self._runtime.spawn("pyraft-client-commands", self._run)

    def close(self) -> None:
        """Reject new commands, and close the session once the pending ones finish.

        Thread-safe and non-blocking.
        """
        self._is_closing = True
        if self._outbox.is_empty:
            self._wire.interrupt()
        self._news.poke()

    def join(self, timeout: float | None) -> None:
        """Wait for the session thread to exit."""
        with self._lock:
            task = self._task
            self._is_over = self._is_over or task is None  # Prevent a thread from starting later.
        if task is None:
            self._wire.close()
        else:
            task.join(timeout)

    # ── Session thread ──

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
        """Whether the client is closed and no caller is waiting for a command."""
        return self._is_closing and self._outbox.is_empty

    def _step(self) -> bool:
        """Send at most one request, and return whether there was work to do."""
        if self._outbox.has_hole:
            self._to_end.append(self.address)
            self._lose(
                OutcomeUnknownError(
                    "an earlier command timed out, so the outcome of this one is unknown too; it may have "
                    "been applied"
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
        """Open a session. If the response is lost, the orphaned session expires on its own."""
        now = self._runtime.through_sleep()
        ttl = _of_its_own(self._ttl, self._rng)
        try:
            reply = self._ask("POST", f"/v1/sessions?ttl={ttl!r}")
            if reply.status != 200:
                self._take_refusal(reply, [], self._outbox.refuse_waiting)
                return
            _, session, most, *_ = fields_of(self._retry.place, reply, 3)
        except Exception as error:  # No error may kill the session thread.
            self._pause(error)
            return
        self._most_command_bytes = most
        self._outbox.has_store = reply.headers.get("pyraft-state") != "other"
        self.session_ttl = ttl
        # Set the path before the id: a thread that sees the id goes on to read the path.
        self.address = f"/v1/sessions/{session}?ttl={ttl!r}"
        self._outbox.session = self.address
        self.session = session
        self._is_alive(now)

    def _say(self, batch: list[Command]) -> None:
        """Send a batch of commands. An empty batch is a keepalive."""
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
            _, index, answers, *_ = fields_of(place, reply, 3)
        except TooLateError:
            self._outbox.end(batch, is_known=True)
            return
        except Exception as error:  # No error may kill the session thread.
            self._outbox.end(batch, is_known=isinstance(error, NotDeliveredError))
            self._pause(error)
            return
        self._servers.see(place, index)
        self._is_alive(now)
        self._outbox.answer(batch, answers)
        self._outbox.end(batch, is_known=False)  # The outcome of commands without a result is unknown.
        if batch and not answers:
            self._pause(OutcomeUnknownError(self._outbox.trouble))

    def _take_refusal(self, reply: Reply, batch: list[Command], refuse: Callable[[RaftError], None]) -> None:
        """Fail the affected commands if the rejection is final, and switch to the next server."""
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

    # ── Session state ──

    def _is_alive(self, since: float) -> None:
        """Record that a quorum confirmed the session after ``since``, the time at which the request was sent.

        ``since`` comes from the suspend-aware clock, because the servers' clocks keep running while this
        machine is suspended.
        """
        self._retry.record_success()
        self._outbox.trouble = ""
        passed = self._runtime.through_sleep() - since
        self.alive_until = max(self.alive_until, since + self._ttl * _CLOCKS_AGREE)
        self._sign_at = self._runtime.now() + self._ttl / _SIGNS - passed
        self._on_life()

    def _lose(self, error: RaftError) -> None:
        """Stop using the session, which may still be open on the servers, and fail the commands sent in it."""
        session, self.session = self.session, 0
        self.alive_until = -inf
        self._sign_at = inf
        self._outbox.leave_session(error)
        self._on_end(session)

    def _end_one(self) -> None:
        """Close an abandoned session, so that none of its delayed commands can be applied after newer ones."""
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
        """Try briefly to close a session and release its grants.

        If that fails, the session expires on its own.
        """
        deadline = self._runtime.now() + _FAREWELL_SECONDS
        while (left := deadline - self._runtime.now()) > 0:
            try:
                reply = self._ask("DELETE", address, most=left)
                if not is_for_another(reply) and not reply.is_closed_to_us:
                    return
                self._pause(error_of(self._retry.place, reply))
            except TransportError as error:
                self._pause(error)

    # ── Requests ──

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
        """Send one request to the leader, or to the next server if the leader is unknown."""
        # Limit the attempt to half the ttl, so that an unresponsive server cannot make the session expire.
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
        """Record a failed attempt, switch to the next server, and back off."""
        self._outbox.trouble = self._retry.explain(error)
        self._retry.rotate()


def _closed() -> NotAppliedError:
    return NotAppliedError("the client is closed; create a new one")


def _of_its_own(ttl: float, rng: random.Random) -> float:
    """Return ``ttl`` changed by a random factor of less than 1e-7, which makes it a unique tag for the
    session.

    Session ids are log indexes, so they repeat in a cluster that was recreated at the same addresses or that
    lost the end of its log in a recovery. There, a client must not mistake another client's session for its
    own. The ttl serves as the tag because every version stores it with the session, in the log and in
    snapshots.
    """
    return ttl + (1 if ttl < 1 else -1) * ttl * rng.random() * 1e-7
