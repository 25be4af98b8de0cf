"""What members tell each other's gateways over ``Raft.ask``: orders for the leader, and what became of them.

``[1, "do", [order, ...]]`` is answered ``[outcome, ...]``, ``[1, "who"]`` with what the member says of itself.  All
of it is msgpack; unknown fields at the end are ignored.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from ...errors import (
    CommandTooLargeError,
    ConfigError,
    LeadershipTransferInProgressError,
    NotAppliedError,
    NotLeaderError,
    NotVoterError,
    OutcomeUnknownError,
    RaftError,
    RaftShutdownError,
    TransferFailedError,
)
from ...futures import ApplyFuture, RaftFuture
from ...store.codec import pack, pack_answer, pack_refusal, read_answer

VERSION = 1
MOST_ANSWER_BYTES = 15 << 20
"""Of the outcomes of several orders; ``Raft.ask`` carries a little more."""

Order = list[Any]
"""``["apply", command]``; ``["keep", command, ttl]`` for one with a session of its own; ``["open", ttl]``,
``["do", session, request]`` and ``["end", session, ttl]`` of clients with sessions;
``["members", verb, id, address]``."""

ANSWERED, MOVED, REFUSED, UNKNOWN, WRONG, FAILED, TOO_LARGE, WRONG_COMMAND, NOT_HANDED_OVER = range(9)
"""Kinds of outcomes: the state machine's answer; another server leads; safe to repeat; may still be done; the order
makes no sense; something else that says so; no entry of the log may be so large; ``[number, is_too_large, text]`` of
a command that makes no sense, and nothing was done; the leader is still the same."""


class NotFoundError(ConfigError):
    """There is no such member."""


class WrongCommandError(ConfigError):
    """A command of a session can never be applied, and nothing that came with it was.

    Attributes:
        number: its number in the session.
        is_too_large: else it makes no sense to the state machine.
    """

    def __init__(self, number: int, is_too_large: bool, text: str) -> None:
        super().__init__(f"command {number} can never be applied, and none that came with it was: {text}")
        self.number = number
        self.is_too_large = is_too_large


class Outcome(NamedTuple):
    """What became of an order, so that it can travel."""

    kind: int
    data: Any

    def result(self) -> Any:
        """The value; or the error that fits is raised, never one of ``MOVED``."""
        if self.kind == ANSWERED:
            return read_answer(self.data)
        if self.kind == WRONG_COMMAND:
            raise WrongCommandError(*self.data)
        error = _ERRORS.get(self.kind, RaftError)
        if self.kind == WRONG and str(self.data).startswith(_NO_MEMBER):
            error = NotFoundError
        raise error(str(self.data))


_ERRORS: dict[int, type[RaftError]] = {
    MOVED: NotAppliedError,
    REFUSED: NotAppliedError,
    UNKNOWN: OutcomeUnknownError,
    WRONG: ConfigError,
    TOO_LARGE: CommandTooLargeError,
    NOT_HANDED_OVER: TransferFailedError,
}
_NO_MEMBER = "there is no member "


def no_member(id: str) -> NotFoundError:
    """The error for an order about one that is not there."""
    return NotFoundError(f"{_NO_MEMBER}{id!r}")


def outcome_of(done: RaftFuture[Any], is_stored_answer: bool = False) -> Outcome:
    """What a finished future of the library's says, for whoever gave the order."""
    error = done.exception()
    if error is None and is_stored_answer:
        return Outcome(ANSWERED, done.result())
    if error is None:
        return Outcome(ANSWERED, pack_answer(done.result()))
    if isinstance(done, ApplyFuture) and done.has_raised:
        return Outcome(ANSWERED, pack_refusal(error))
    return Outcome(kind_of(error), str(error) or type(error).__name__)


def pack_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    """One answer for all.  What makes it too large is left out: clients with sessions ask for it again."""
    fitting: list[Outcome] = []
    size = 0
    for outcome in outcomes:
        more = len(outcome.data) if isinstance(outcome.data, bytes | str) else 0
        if size + more > MOST_ANSWER_BYTES:
            outcome, more = (
                Outcome(UNKNOWN, "it was done, and its answer is too large for the way here"),
                0,
            )
        size += more
        fitting.append(outcome)
    return pack(fitting)


def kind_of(error: BaseException) -> int:
    """What ``error`` of the library's means for an order that was given to this server."""
    match error:
        case NotLeaderError() | LeadershipTransferInProgressError():
            return MOVED
        case CommandTooLargeError():
            return TOO_LARGE
        case NotAppliedError():
            return REFUSED
        case OutcomeUnknownError():
            return UNKNOWN
        case RaftShutdownError():
            return UNKNOWN if error.outcome_unknown else MOVED
        case ConfigError():
            return WRONG
        case NotVoterError() | TransferFailedError():
            return NOT_HANDED_OVER
    return FAILED
