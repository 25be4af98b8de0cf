"""Commands on their way: in order, each with its number, until it is answered or its time is over.

Who waits for a command is told once.  A number that was sent is used up: if nobody waits for it any more, a command
that changes nothing takes its place, so that those behind it can be applied.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from ..errors import (
    CommandTooLargeError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    SessionEndedError,
    UnsupportedProtocolError,
)
from ..store import commands
from .futures import run_safely
from .http.retry import outcome_of

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

    from ..runtime import Runtime
    from .futures import Alarms

MOST_COMMANDS = 1024
MOST_BYTES = 1 << 20
"""In one request; a single command may be larger."""
_MOST_WAITING = 100_000
_MOST_WAITING_BYTES = 256 << 20
_NOTHING = commands.write()

Done = Callable[[Any, BaseException | None], None]


class Command:
    """Bytes for the state machine, and who waits for their answer."""

    __slots__ = (
        "data",
        "deadline",
        "done",
        "is_for_any",
        "is_open",
        "is_told",
        "is_under_way",
        "late",
        "number",
        "session",
        "span",
        "ttl",
        "until",
    )

    def __init__(
        self,
        data: bytes,
        deadline: float,
        done: Done,
        *,
        ttl: float = 0.0,
        late: Callable[[Any], None] | None = None,
        until: float = -inf,
        is_for_any: bool = False,
        session: str = "",
    ) -> None:
        """Make one.

        Args:
            done: called with the value or with the error, on a thread that it must not hold up; once, if there is a
                deadline.
            ttl: what it binds belongs to a session of its own, that ends after so many seconds.
            late: called with the value if that comes after ``done`` was told of a timeout; it undoes what was done.
            until: so long the end of the client waits for it, if it has no deadline.
            is_for_any: it is for whatever state machine there is; else for a Store.
            session: the address of the only one in which it means something; empty = any.
        """
        self.data = data
        self.deadline = deadline
        self.done = done
        self.ttl = ttl
        self.late = late
        self.until = until
        self.is_for_any = is_for_any
        self.session = session
        self.number = 0
        self.span: SpanContext | None = None  # for tracing
        self.is_open = False  # it may have been applied, or may still be
        self.is_under_way = False
        self.is_told = False


class Outbox:
    """All commands of a client that were not answered yet.  Any thread, but where it says otherwise."""

    def __init__(self, runtime: Runtime, alarms: Alarms) -> None:
        self.trouble = ""  # the latest since a server answered, for the texts of errors
        self.has_store = True  # the cluster's state machine is one
        self.session = ""  # the address of the one that is open
        self._runtime = runtime
        self._alarms = alarms
        self._lock = runtime.lock()
        self._waiting: deque[Command] = deque()
        self._bytes = 0
        self._numbered: deque[Command] = deque()
        self._next = 1
        self._alarm_at = inf

    def put(self, command: Command) -> None:
        """Take in a command.  One without a deadline always: it gives back what nobody else could have otherwise.

        Raises:
            NotAppliedError: too many wait.
        """
        size = len(command.data)
        with self._lock:
            if (command.deadline < inf and self._waiting) and (
                len(self._waiting) >= _MOST_WAITING or self._bytes + size > _MOST_WAITING_BYTES
            ):
                raise NotAppliedError(
                    f"{len(self._waiting)} commands of this client wait already, and it was not taken: wait for "
                    f"some of their futures first. {self.trouble}"
                )
            self._waiting.append(command)
            self._bytes += size
            is_earlier = command.deadline < self._alarm_at
            if is_earlier:
                self._alarm_at = command.deadline
        if is_earlier:
            self._alarms.at(command.deadline, self._expire)

    @property
    def is_empty(self) -> bool:
        """Whether nobody waits for anything; what else gives back loans is not needed once the session ends."""
        now = self._runtime.now()
        with self._lock:
            return all(
                one.is_told or (one.deadline == inf and one.until <= now)
                for one in (*self._numbered, *self._waiting)
            )

    def needs_session(self) -> bool:
        """Whether there is one that was never sent; those of an earlier session are told that it is over."""
        over = []
        with self._lock:
            while self._waiting and (self._waiting[0].is_told or self._is_too_late(self._waiting[0])):
                over.append(self._waiting.popleft())
                self._bytes -= len(over[-1].data)
            is_needed = bool(self._waiting)
        for command in over:
            self.tell(command, None, SessionEndedError())
        return is_needed

    def _is_too_late(self, command: Command) -> bool:
        """Whether it is of a session that is over: in another one, or another cluster, it would hit something else."""
        return command.session not in ("", self.session)

    @property
    def next_number(self) -> int:
        """That of the next command; if none is under way, all before it were applied."""
        return self._next

    # ── for the thread that sends ──

    def next_batch(self, most_command_bytes: int) -> list[Command]:
        """What is to be sent next, with numbers; those of before are among them."""
        refused = []
        with self._lock:
            for command in self._numbered:
                if command.is_told and self._can_replace(command):
                    command.data, command.ttl = _NOTHING, 0.0
            size = sum(len(command.data) for command in self._numbered)
            while self._waiting and len(self._numbered) < MOST_COMMANDS:
                command = self._waiting[0]
                size += len(command.data)
                is_sendable = not command.is_told and len(command.data) <= most_command_bytes
                is_sendable = is_sendable and not self._is_too_late(command)
                is_sendable = is_sendable and (self.has_store or command.is_for_any)
                if is_sendable and self._numbered and size > MOST_BYTES:
                    break
                self._waiting.popleft()
                self._bytes -= len(command.data)
                if is_sendable:
                    command.number = self._next
                    self._next += 1
                    self._numbered.append(command)
                    continue
                size -= len(command.data)
                refused.append(command)
            batch = list(self._numbered)
        for command in refused:
            error: RaftError
            if self._is_too_late(command):
                error = SessionEndedError()
            elif not self.has_store and not command.is_for_any:
                error = UnsupportedProtocolError(
                    "the cluster has a state machine of its own, and no keys, locks or queues: use call() or apply()"
                )
            else:
                text = f"the command has {len(command.data)} bytes, and the servers take {most_command_bytes} at most"
                error = CommandTooLargeError(f"{text}: divide it")
            self.tell(command, None, error)
        return batch

    def begin(self, batch: Sequence[Command]) -> bool:
        """Whether ``batch`` may be sent now; then all of it may get through."""
        with self._lock:
            if any(command.is_told and command.data is not _NOTHING for command in batch):
                return False  # its caller heard that it was not applied
            for command in batch:
                command.is_under_way = True
            return True

    def end(self, batch: Sequence[Command], is_known: bool) -> None:
        """The attempt is over.  ``is_known``: nothing of it was applied, or ever will be."""
        with self._lock:
            for command in batch:
                command.is_open |= command.is_under_way and not is_known
                command.is_under_way = False
            while self._numbered and not self._numbered[-1].is_open:
                command = self._numbered.pop()
                self._next = command.number
                self._waiting.appendleft(command)
                self._bytes += len(command.data)

    def answer(self, batch: Sequence[Command], answers: Sequence[bytes]) -> None:
        """The first commands of ``batch`` were answered so."""
        for command, answer in zip(batch, answers, strict=False):
            value, error = outcome_of(answer)
            if isinstance(error, NotAppliedError):  # out of order, or too many: it is sent again
                self.trouble = str(error)
                return
            with self._lock:
                self._numbered.popleft()
            if not self.tell(command, value, error) and error is None and command.late is not None:
                run_safely(partial(command.late, value))

    def refuse(self, batch: Sequence[Command], error: RaftError, may_change: bool = False) -> None:
        """The servers will not take ``batch``.

        Args:
            may_change: they may let us in again, and know our session then.  What gives back loans is sent until it is
                answered, or others would wait for them as long as we live.
        """
        for command in batch:
            heard = _unknown(command, str(error)) if command.is_open else error
            if may_change and command.deadline == inf:
                command.until = -inf
                run_safely(partial(command.done, None, heard))
            else:
                self.tell(command, None, heard)

    def leave_session(self, error: RaftError) -> None:
        """The session is over: those that may have got through fail with ``error``, and the others go with the next."""
        with self._lock:
            over = [*self._numbered]
            self._numbered.clear()
            self._next = 1
            self.session = ""
        for command in over:
            self.tell(command, None, error)

    def refuse_waiting(self, error: RaftError) -> None:
        """There will be no session for those that wait."""
        with self._lock:
            refused = [*self._waiting]
            self._waiting.clear()
            self._bytes = 0
        for command in refused:
            self.tell(command, None, error)

    @property
    def has_hole(self) -> bool:
        """Whether a number was sent whose command is not to be sent again, and nothing can take its place."""
        with self._lock:
            return any(command.is_told and not self._can_replace(command) for command in self._numbered)

    def _can_replace(self, command: Command) -> bool:
        """Whether the command that changes nothing can take its place."""
        return self.has_store and _is_of_store(command.data)

    # ── telling ──

    def tell(self, command: Command, value: Any, error: BaseException | None) -> bool:
        """Tell who waits for ``command``, unless that was done; return whether it was not."""
        with self._lock:
            if command.is_told:
                return False
            command.is_told = True
        run_safely(partial(command.done, value, error))  # else nothing would be sent any more
        return True

    def _expire(self) -> None:
        """End those whose time is over, and come again for the next one."""
        now = self._runtime.now()
        with self._lock:
            alive = [command for command in (*self._numbered, *self._waiting) if not command.is_told]
            over = [(one, one.is_open or one.is_under_way) for one in alive if one.deadline <= now]
            for command, _ in over:
                command.is_told = True
            self._alarm_at = min((one.deadline for one in alive if one.deadline > now), default=inf)
            next_at = self._alarm_at
        for command, is_unknown in over:
            command.done(None, _unknown(command, self.trouble) if is_unknown else _not_applied(self.trouble))
        if next_at < inf:
            self._alarms.at(next_at, self._expire)


def _is_of_store(data: bytes) -> bool:
    try:
        commands.check(data)
    except RaftError:
        return False
    return True


def _unknown(command: Command, why: str) -> OutcomeUnknownError:
    if command.late is not None:
        return OutcomeUnknownError(
            f"no answer came in time. If one comes later, what it brings is given back: ask again. {why}"
        )
    return OutcomeUnknownError(
        f"no answer came in time, and the command may have been applied, or may still be: read the state before you "
        f"repeat it. {why}"
    )


def _not_applied(why: str) -> NotAppliedError:
    return NotAppliedError(f"no server took the command in time, and nothing was changed. {why}")
