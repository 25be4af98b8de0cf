"""The ordered queue of a client's commands that have neither completed nor timed out.

Commands have consecutive sequence numbers, and the cluster applies them only in that order. A number that may
have reached a server cannot be reused or skipped. If its command times out, a no-op is sent under the same
number, so that later commands can still be applied.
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
from .http.codec import outcome_of

if TYPE_CHECKING:
    from opentelemetry.trace import SpanContext

    from ..runtime import Runtime
    from .futures import Alarms

MOST_COMMANDS = 1024
MOST_BYTES = 1 << 20
"""The size limit of a batch. A single command may exceed it."""
_MOST_WAITING = 100_000
_MOST_WAITING_BYTES = 256 << 20
_NOTHING = commands.write()

Done = Callable[[Any, BaseException | None], None]


class Command:
    """A command for the state machine, with its callbacks and delivery state."""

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
        """Create a command.

        Args:
            done: Called with the result or the error; it must not block. It is called exactly once if the
                command has a deadline.
            ttl: If set, the command's ephemeral keys belong to a separate session that expires after this
                many seconds.
            on_late_result: Called with a result that arrives after ``done`` has reported a timeout, to undo
                the command.
            flush_until: For a command without a deadline, the time until which closing the client waits for
                it.
            any_state_machine: Whether the command suits any state machine. Otherwise it requires a ``Store``.
            session: The path of the only session in which the command is valid, or empty for any session.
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
        self.span: SpanContext | None = None
        self.is_open = False  # Whether an earlier attempt may have been applied, or may still be.
        self.is_under_way = False
        self.is_told = False


class Outbox:
    """A client's pending commands. Thread-safe, except for the methods reserved for the session thread."""

    def __init__(self, runtime: Runtime, alarms: Alarms) -> None:
        self.trouble = ""  # The last error since a successful response, for error messages.
        self.has_store = True  # Whether the cluster's state machine is a ``Store``.
        self.session = ""  # The path of the open session.
        self._runtime = runtime
        self._alarms = alarms
        self._lock = runtime.lock()
        self._waiting: deque[Command] = deque()
        self._bytes = 0
        self._numbered: deque[Command] = deque()
        self._next = 1
        self._alarm_at = inf

    def put(self, command: Command) -> None:
        """Queue a command.

        A command without a deadline is always accepted, because it releases a grant that would otherwise
        block other clients.

        Raises:
            NotAppliedError: Too many commands are pending.
        """
        size = len(command.data)
        with self._lock:
            if (command.deadline < inf and self._waiting) and (
                len(self._waiting) >= _MOST_WAITING or self._bytes + size > _MOST_WAITING_BYTES
            ):
                raise NotAppliedError(
                    f"command rejected: this client already has {len(self._waiting)} pending commands. Wait "
                    f"for some of them to complete. {self.trouble}"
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
        """Whether no caller is waiting.

        Releases that no caller waits for do not count: closing the session has the same effect.
        """
        now = self._runtime.now()
        with self._lock:
            return all(
                one.is_told or (one.deadline == inf and one.until <= now)
                for one in (*self._numbered, *self._waiting)
            )

    def needs_session(self) -> bool:
        """Return whether an unsent command needs a session, after failing leading commands whose session has
        ended.
        """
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
        """Return whether the command's session has ended.

        In another session or cluster, it could affect the wrong grant.
        """
        return command.session not in ("", self.session)

    @property
    def next_number(self) -> int:
        """The next sequence number. If no command is in flight, all lower numbers have been applied."""
        return self._next

    # ── Session thread only ──

    def next_batch(self, most_command_bytes: int) -> list[Command]:
        """Assign sequence numbers and return the next batch, which starts with the commands to be retried."""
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
                    "the cluster runs a custom state machine without keys, locks or queues; use call() or "
                    "apply()"
                )
            else:
                text = (
                    f"the command has {len(command.data)} bytes, but the servers accept at most "
                    f"{most_command_bytes}"
                )
                error = CommandTooLargeError(f"{text}; split it into smaller commands")
            self.tell(command, None, error)
        return batch

    def begin(self, batch: Sequence[Command]) -> bool:
        """Mark ``batch`` as in flight and return True, or return False if it must no longer be sent."""
        with self._lock:
            if any(command.is_told and command.data is not _NOTHING for command in batch):
                return False  # The caller may have been notified that the command was not applied.
            for command in batch:
                command.is_under_way = True
            return True

    def end(self, batch: Sequence[Command], is_known: bool) -> None:
        """Finish an attempt, and requeue the trailing commands that cannot have been applied.

        Args:
            is_not_applied: Whether it is certain that no command of this attempt was or will be applied.
        """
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
        """Complete the leading commands of ``batch`` with their encoded results."""
        for command, answer in zip(batch, answers, strict=False):
            value, error = outcome_of(answer)
            # The command was out of order or over a limit, and will be retried.
            if isinstance(error, NotAppliedError):
                self.trouble = str(error)
                return
            with self._lock:
                self._numbered.popleft()
            if not self.tell(command, value, error) and error is None and command.late is not None:
                run_safely(partial(command.late, value))

    def refuse(self, batch: Sequence[Command], error: RaftError, may_change: bool = False) -> None:
        """Fail the commands in ``batch`` after a final rejection.

        Args:
            is_denial: Whether the servers denied access. They may grant it again while the session is still
                alive, so releases stay queued. Otherwise other clients would wait for those grants for as
                long as the session lasts.
        """
        for command in batch:
            heard = _unknown(command, str(error)) if command.is_open else error
            if may_change and command.deadline == inf:
                command.until = -inf
                run_safely(partial(command.done, None, heard))
            else:
                self.tell(command, None, heard)

    def leave_session(self, error: RaftError) -> None:
        """Fail the commands that may have reached the ended session. The others are sent in the next session."""
        with self._lock:
            over = [*self._numbered]
            self._numbered.clear()
            self._next = 1
            self.session = ""
        for command in over:
            self.tell(command, None, error)

    def refuse_waiting(self, error: RaftError) -> None:
        """Fail all unsent commands, because no session can be opened for them."""
        with self._lock:
            refused = [*self._waiting]
            self._waiting.clear()
            self._bytes = 0
        for command in refused:
            self.tell(command, None, error)

    @property
    def has_hole(self) -> bool:
        """Whether a sequence number is in use by a command that can be neither retried nor replaced with a
        no-op.
        """
        with self._lock:
            return any(command.is_told and not self._can_replace(command) for command in self._numbered)

    def _can_replace(self, command: Command) -> bool:
        """Return whether a no-op can be sent under the command's sequence number."""
        return self.has_store and _is_of_store(command.data)

    # ── Completion ──

    def tell(self, command: Command, value: Any, error: BaseException | None) -> bool:
        """Report the outcome of ``command`` to its caller. Return False if an outcome was already reported."""
        with self._lock:
            if command.is_told:
                return False
            command.is_told = True
        run_safely(partial(command.done, value, error))  # An exception would kill the session thread.
        return True

    def _expire(self) -> None:
        """Fail the commands whose deadline has passed, and set a timer for the next deadline."""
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
            "the request did not complete in time. It is safe to retry, because a late grant is released "
            f"automatically. {why}"
        )
    return OutcomeUnknownError(
        "the command did not complete in time, and may have been applied or may still be. Read the state "
        f"before retrying. {why}"
    )


def _not_applied(why: str) -> NotAppliedError:
    return NotAppliedError(f"no server accepted the command in time, and nothing was changed. {why}")
