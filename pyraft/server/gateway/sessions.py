"""What the leader does for clients with sessions: open, commands in order, signs of life, end."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from ...errors import CommandTooLargeError, ConfigError, NotAppliedError, RaftError, SessionEndedError
from ...futures import RaftFuture
from ...log import Log
from ...raft import Raft
from ...runtime import Runtime
from ...store import Sessions, check_command, extensions, pack_answer, pack_refusal
from ...store.codec import pack, unpack_request, was_not_admitted
from .proposals import ANSWERED, MOVED, REFUSED, UNKNOWN, WRONG_COMMAND, Order, Outcome, outcome_of
from .session_expiry import Keeper

VERSION = 1
SHORTEST_TTL, LONGEST_TTL = 0.1, 86_400.0
MOST_COMMANDS = 1024
MOST_BYTES = 1 << 20
"""Of the commands that are under way for a session, unless there is only one."""
EXTENSION_BYTES = 64
"""What a session adds to a command, at most."""

Done = Callable[[Outcome], None]


class Opened(NamedTuple):
    """A new session."""

    id: int
    most_command_bytes: int


@dataclass(frozen=True, slots=True)
class Answers:
    """Stored answers, for ``read_answer``, and the index that they may be of."""

    index: int
    answers: list[bytes]


class _Request(NamedTuple):
    """Commands with numbers from ``number`` on; each has the ttl of a session of its own, or 0."""

    number: int
    answered_below: int
    commands: list[tuple[bytes, float]]
    session_ttl: float = 0.0
    """With which the client opened its session; 0: it does not say."""

    @property
    def size(self) -> int:
        return sum(len(command) for command, _ in self.commands)


def pack_request(number: int, answered_below: int, commands: Sequence[bytes | tuple[bytes, float]]) -> bytes:
    """As clients send it."""
    return pack([VERSION, number, answered_below, list(commands)])


class SessionOrders:
    """Carries them out; its methods are called on any thread, and never block."""

    def __init__(self, raft: Raft, sessions: Sessions, runtime: Runtime, index: Callable[[], int]) -> None:
        """Start the keeper.

        Args:
            index: up to where the state machine may be.
        """
        self._raft = raft
        self._sessions = sessions
        self._keeper = Keeper(raft, sessions, runtime)
        self._index = index
        self._lock = runtime.lock()
        self._under_way: dict[int, tuple[int, int]] = {}

    def stop(self) -> None:
        """End the keeper."""
        self._keeper.stop()

    def begin(self, order: Order, done: Done) -> list[RaftFuture[bytes]]:
        """Carry out ``order``, and call ``done`` later, once.

        Returns:
            the commands that it has become.

        Raises:
            RaftError: nothing was begun.
        """
        match order:
            case ["open", float(ttl), *_]:
                self._open(ttl, done)
            case ["do", int(session), b"", *_]:
                self._hear(session, _Request(0, 0, []), done)
            case ["do", int(session), bytes(body), *_]:
                request = _read(body)
                if not request.commands:
                    self._hear(session, request, done)
                elif self._is_its_own(session, request.session_ttl):
                    return self._apply(session, request, done)
                else:
                    self._refuse(session, request.session_ttl, done)
            case ["end", int(session), float(ttl), *_] if not self._is_its_own(session, ttl):
                self._refuse(session, ttl, done)
            case ["end", int(session), *_]:
                self._end(session, done)
            case _:
                raise ConfigError("this member does not know that order: is it of an older version?")
        return []

    def _open(self, ttl: float, done: Done) -> None:
        if not SHORTEST_TTL <= ttl <= LONGEST_TTL:
            raise ConfigError(f"ttl={ttl!r} is no number of seconds from {SHORTEST_TTL:g} to {LONGEST_TTL:g}")
        self._propose(extensions.open_session(ttl), done)

    def _end(self, session: int, done: Done) -> None:
        def ended(outcome: Outcome) -> None:
            was_open = outcome.kind != ANSWERED or outcome.data != pack_answer(False)
            done(outcome if was_open else _over(session))

        self._propose(extensions.end_session(session), ended)

    def _propose(self, extension: bytes, done: Done) -> None:
        future = self._raft.apply_log(Log(extensions=extension), 0)
        future.add_done_callback(lambda _: done(outcome_of(future, is_stored_answer=True)))

    # -- a sign of life --------------------------------------------------------------------------

    def _hear(self, session: int, request: _Request, done: Done) -> None:
        if self._is_its_own(session, request.session_ttl):
            self._keeper.hear(session)

        def answer(is_alive: bool) -> None:
            done(Outcome(ANSWERED, pack_answer([self._index(), []])) if is_alive else _over(session))

        # At least 1, so that a session without a client is reported as ended even for an empty keepalive.
        self._look(session, max(request.answered_below, 1), request.session_ttl, done, answer)

    def _is_its_own(self, session: int, ttl: float) -> bool:
        """Whether the session is here, and that of a client who opened it with ``ttl``; True for who does not say."""
        return not ttl or self._sessions.is_open(session, ttl=ttl)

    def _refuse(self, session: int, ttl: float, done: Done) -> None:
        """It is not here, or another client's.  Nothing may get into the log: another one may get its id soon."""

        def answer(is_alive: bool) -> None:
            done(
                Outcome(MOVED, "the session was not known here yet: ask again")
                if is_alive
                else _over(session)
            )

        self._look(session, 0, ttl, done, answer)

    def _look(
        self, session: int, answered_below: int, ttl: float, done: Done, answer: Callable[[bool], None]
    ) -> None:
        """Call ``answer`` once it is sure whether the session goes on; else tell ``done`` to ask again."""
        confirmed = self._raft.verify_leader()

        def judge(_: Any) -> None:
            error = confirmed.exception()
            if error is not None:  # nothing was changed, so asking the next leader is right in any case
                done(Outcome(MOVED, str(error)))
                return
            is_alive = self._keeper.is_alive(session, answered_below, ttl)
            if is_alive is None:
                done(Outcome(MOVED, "it is not decided yet whether the session goes on: ask again"))
            else:
                answer(is_alive)

        confirmed.add_done_callback(judge)

    # -- commands --------------------------------------------------------------------------------

    def _apply(self, session: int, request: _Request, done: Done) -> list[RaftFuture[bytes]]:
        wrong = self._wrong_command(session, request)
        if wrong is not None:
            done(wrong)
            return []
        self._take_room(session, request)
        self._keeper.hear(session)  # before: its end, if that is decided first, stands before them in the log
        futures: list[RaftFuture[bytes]] = []
        try:
            for number, (command, ttl) in enumerate(request.commands, request.number):
                extension = extensions.do(session, number, request.answered_below, ttl)
                futures.append(self._raft.apply_log(Log(data=command, extensions=extension), 0))
        except RaftError:  # it was shut down
            if not futures:
                self._give_room_back(session, request)
                raise

        def finish() -> None:
            self._give_room_back(session, request)
            done(self._outcome(futures))

        _when_all_done(futures, finish)
        return futures

    def _outcome(self, futures: list[RaftFuture[bytes]]) -> Outcome:
        """The answers up to the first command that has none; if that is the first one, why."""
        answers: list[bytes] = []
        size = 0
        for future in futures:
            outcome = outcome_of(future, is_stored_answer=True)
            if not _is_answer(outcome):
                if not answers:
                    return _of_all(outcome, futures)
                break
            size += len(outcome.data)
            if answers and size > MOST_BYTES:
                break  # they are kept, and the client asks again
            answers.append(outcome.data)
        return Outcome(ANSWERED, pack_answer([self._index(), answers]))

    def _wrong_command(self, session: int, request: _Request) -> Outcome | None:
        """Look at all before one gets into the log: a command with a number cannot be taken back."""
        most = self._raft.config.max_command_bytes - EXTENSION_BYTES
        for number, (command, _) in enumerate(request.commands, request.number):
            try:
                if len(command) > most:
                    raise CommandTooLargeError(f"it has {len(command)} bytes, and may have {most}")
                check_command(self._sessions, command)
            except (ConfigError, CommandTooLargeError) as error:
                if len(command) <= most and self._sessions.is_open(session, number + 1):
                    continue  # A retry of a command that an older leader admitted: it gets its stored result.
                is_too_large = isinstance(error, CommandTooLargeError)
                return Outcome(WRONG_COMMAND, [number, is_too_large, str(error)])
        return None

    def _take_room(self, session: int, request: _Request) -> None:
        with self._lock:
            count, size = self._under_way.get(session, (0, 0))
            new_count, new_size = count + len(request.commands), size + request.size
            if count and (new_count > MOST_COMMANDS or new_size > MOST_BYTES):
                raise NotAppliedError(
                    f"{count} commands of session {session} are under way already, and these were not applied: send "
                    f"them once those are answered"
                )
            self._under_way[session] = new_count, new_size

    def _give_room_back(self, session: int, request: _Request) -> None:
        with self._lock:
            count, size = self._under_way[session]
            if count == len(request.commands):
                del self._under_way[session]
            else:
                self._under_way[session] = count - len(request.commands), size - request.size


def _over(session: int) -> Outcome:
    return Outcome(ANSWERED, pack_refusal(SessionEndedError(session)))


def _is_answer(outcome: Outcome) -> bool:
    return outcome.kind == ANSWERED and not was_not_admitted(outcome.data)


def _of_all(first: Outcome, futures: list[RaftFuture[bytes]]) -> Outcome:
    """Why the first command has no answer; unless that says that nothing was done, and something was.

    One that was applied before can be refused now, and make way for the next one.
    """
    if first.kind not in (MOVED, REFUSED):
        return first
    others = [outcome_of(future, is_stored_answer=True) for future in futures[1:]]
    if any(_is_answer(other) or other.kind == UNKNOWN for other in others):
        return Outcome(UNKNOWN, "some of the commands may have been applied: send them again")
    return first


def _when_all_done(futures: list[RaftFuture[bytes]], call: Callable[[], None]) -> None:
    """The last one first: nearly always it is the last to be done."""

    def look(_: Any = None) -> None:
        for future in reversed(futures):
            if not future.done():
                future.add_done_callback(look)
                return
        call()

    look()


def _read(body: bytes) -> _Request:
    """Understand what a client sent.

    Raises:
        ConfigError, CommandTooLargeError: it makes no sense, or is too much.
    """
    fields = unpack_request(body)
    match fields:
        case [1, int(number), int(below), list(commands), *more] if 0 <= below <= number < 1 << 62:
            ttl = more[0] if more and isinstance(more[0], float) else 0.0
        case _:
            raise ConfigError(
                "the body is no [1, number, answered_below, [command, ...]] in msgpack, where answered_below is up "
                "to number"
            )
    if commands and not below:
        raise ConfigError("commands are numbered from 1 on, and the first answered_below is 1")
    request = _Request(number, below, [_command(one) for one in commands], ttl)
    if len(commands) > 1 and (len(commands) > MOST_COMMANDS or request.size > MOST_BYTES):
        raise CommandTooLargeError(
            f"{len(commands)} commands with {request.size} bytes came at once: send {MOST_COMMANDS} with {MOST_BYTES} "
            f"bytes at most, or a single one"
        )
    return request


def _command(field: Any) -> tuple[bytes, float]:
    match field:
        case bytes():
            return field, 0.0
        case [bytes(data), float() | int() as ttl] if (
            not isinstance(ttl, bool) and 0 < ttl <= extensions.LONGEST_TTL
        ):
            return data, float(ttl)
    raise ConfigError(f"{type(field).__name__} is no command: send bytes, or [bytes, ttl in seconds]")
