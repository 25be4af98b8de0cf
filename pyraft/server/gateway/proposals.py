"""The proposals that gateways forward to the leader over ``Raft.ask``, and their outcomes.

The response to ``[1, "do", [proposal, ...]]`` is ``[outcome, ...]``, and the response to ``[1, "who"]`` is
the member's description of itself. All messages are msgpack. Receivers ignore unknown trailing fields.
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
"""Limit on the total size of the outcomes in one response. The limit of ``Raft.ask`` is slightly higher."""

Order = list[Any]
"""A request for the leader, in its wire format:

- ``["apply", command]``: a command without a session.
- ``["keep", command, ttl]``: a command with a session of its own.
- ``["open", ttl]``, ``["do", session, request]`` and ``["end", session, ttl]``: requests of a client session.
- ``["members", verb, id, address]``: a membership change or a leadership transfer.
"""

ANSWERED, MOVED, REFUSED, UNKNOWN, WRONG, FAILED, TOO_LARGE, WRONG_COMMAND, NOT_HANDED_OVER = range(9)
"""The kinds of outcome. The numbers are part of the wire format:

0. Success. The data is the state machine's encoded result.
1. This server is not the leader, and nothing was applied.
2. The proposal was not applied and is safe to retry.
3. The proposal may have been applied, or may still be.
4. The proposal is invalid.
5. Any other failure.
6. The command exceeds the maximum size of a log entry.
7. A session command is invalid, and nothing was applied. The data is ``[number, is_too_large, text]``.
8. The leadership transfer failed, and the leader is unchanged.
"""


class NotFoundError(ConfigError):
    """The request names a server that is not a member."""


class WrongCommandError(ConfigError):
    """A session command can never be applied, so its entire batch was rejected.

    Attributes:
        number: The command's sequence number in the session.
        is_too_large: True if the command is too large, False if the state machine considers it invalid.
    """

    def __init__(self, number: int, is_too_large: bool, text: str) -> None:
        super().__init__(f"command {number} can never be applied, so its entire batch was rejected: {text}")
        self.number = number
        self.is_too_large = is_too_large


class Outcome(NamedTuple):
    """The result of a proposal, in a form that can be sent to another member."""

    kind: int
    data: Any

    def result(self) -> Any:
        """Return the decoded result, or raise the error that corresponds to ``kind``.

        ``NOT_LEADER`` is raised as ``NotAppliedError``, never as ``NotLeaderError``.
        """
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
    """Return the error for an unknown member.

    The text is part of the protocol: the forwarding member recognizes it and responds with 404.
    """
    return NotFoundError(f"{_NO_MEMBER}{id!r}")


def outcome_of(done: RaftFuture[Any], is_stored_answer: bool = False) -> Outcome:
    """Convert a completed future to an outcome. ``is_stored_answer`` means that its result is already
    encoded.
    """
    error = done.exception()
    if error is None and is_stored_answer:
        return Outcome(ANSWERED, done.result())
    if error is None:
        return Outcome(ANSWERED, pack_answer(done.result()))
    if isinstance(done, ApplyFuture) and done.has_raised:
        return Outcome(ANSWERED, pack_refusal(error))
    return Outcome(kind_of(error), str(error) or type(error).__name__)


def pack_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    """Encode outcomes as one response.

    A result that exceeds the size limit is replaced by ``UNKNOWN``. A client with a session retries and
    receives the stored result.
    """
    fitting: list[Outcome] = []
    size = 0
    for outcome in outcomes:
        more = len(outcome.data) if isinstance(outcome.data, bytes | str) else 0
        if size + more > MOST_ANSWER_BYTES:
            outcome, more = (
                Outcome(
                    UNKNOWN, "the command was applied, but its result is too large to forward from the leader"
                ),
                0,
            )
        size += more
        fitting.append(outcome)
    return pack(fitting)


def kind_of(error: BaseException) -> int:
    """Return the kind of outcome for an error that a proposal raised on this server."""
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
