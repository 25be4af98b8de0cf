"""Every exception pyraft raises on purpose, by what the caller should do next.

RaftError
├── NotAppliedError             safe to retry: the command is in nobody's log
│   ├── NotLeaderError            ... on another server, if it names one
│   ├── EnqueueTimeoutError       ... later: too many commands are waiting
│   ├── CommandTooLargeError      ... in smaller pieces
│   ├── LeadershipTransferInProgressError
│   ├── QuorumLossError           ... once the unreachable voters are back or removed
│   ├── NotStartedError
│   └── ForkedProcessError        ... in the process that opened the server
├── OutcomeUnknownError         do not retry blindly: it may still be applied
│   ├── LeadershipLostError
│   ├── AbortedByRestoreError
│   └── SessionEndedError         ... or it was applied before the session ended
├── ConflictError               nothing changed: look at what is there and decide anew
├── StateFullError              nothing changed: delete something first
├── CommandFailedError          the state machine's own answer; .kind names it
├── LockTimeoutError            (also a TimeoutError) others had the lock all the time
├── LockLostError               stop: another one may have the lock
├── RaftShutdownError           .outcome_unknown tells which of the two
├── NodeFailedError             this server must be restarted or repaired
│   ├── StorageError → StoreFullError, CorruptStoreError
│   └── FSMFailedError
├── ConfigError                 (also a ValueError) fix the call
│   └── ForeignLogError           ... or rather the directory of the server that it names
├── WouldDeadlockError          (also a RuntimeError) waited where waiting can never end
├── ShutdownTimeoutError        (also a TimeoutError) user code does not return
├── LogNotFoundError            (also a KeyError)
├── ReadTimeoutError            (also a TimeoutError) ask again: a read changes nothing
└── CantBootstrapError, NotVoterError, NothingNewToSnapshotError, SnapshotFailedError, TransferFailedError,
    UnsupportedProtocolError, TransportError → NotDeliveredError

Imports nothing of pyraft, so that every layer may use it.
"""

from __future__ import annotations

from typing import Any

REJOIN = (
    "If the other servers have a majority without this one, move its data directory away and start it with an "
    "empty one: it rejoins as a new member. If they have not, this may be the last copy of committed entries: "
    "keep it, and bring back what is missing. Cut nothing off: votes and acknowledgements may rest on what is lost"
)
"""What to do about a CorruptStoreError, for the end of its text."""


class RaftError(Exception):
    """Base class; catch it to catch everything pyraft raises on purpose."""


class NotAppliedError(RaftError):
    """The command was refused before it reached any log.  Retrying is safe."""


class NotLeaderError(NotAppliedError):
    """Only the leader takes commands; ``leader_id`` and ``leader_address`` name it if it is known."""

    def __init__(self, server: str, leader_id: str | None = None, leader_address: str | None = None) -> None:
        self._server = server
        self.leader_id = leader_id
        self.leader_address = leader_address
        if leader_id is None:
            advice = "no leader is known yet; try any server again after an election timeout"
        else:
            advice = f"send the command to {leader_id} at {leader_address}"
        super().__init__(f"{server} is not the leader: {advice}")

    def __reduce__(self) -> tuple[type[NotLeaderError], tuple[str | None, ...], dict[str, object]]:
        return type(self), (self._server, self.leader_id, self.leader_address), self.__dict__


class EnqueueTimeoutError(NotAppliedError, TimeoutError):
    """The queue of commands stayed full for the whole timeout."""


class CommandTooLargeError(NotAppliedError, ValueError):
    """More than one message can carry; such an entry could be stored but never replicated."""


class LeadershipTransferInProgressError(NotAppliedError):
    """The leader is handing over and takes no commands meanwhile."""


class QuorumLossError(NotAppliedError):
    """The leader rejected a removal or demotion because too few of the remaining voters are reachable."""


class NotStartedError(NotAppliedError):
    """The server has not been started: call start(), or use it in a with block."""


class ForkedProcessError(NotAppliedError):
    """The server belongs to the process that opened it, and this is a forked child."""


class OutcomeUnknownError(RaftError):
    """The command reached a log and its fate is open.

    It may be applied later, or never.  Retry only commands that the FSM can
    recognise as duplicates (Raft paper §8: a client id and a serial number).
    """


class LeadershipLostError(OutcomeUnknownError):
    """This server stopped leading after the command had reached its log."""


class AbortedByRestoreError(OutcomeUnknownError):
    """An external snapshot replaced the log while the command was in flight."""


class SessionEndedError(OutcomeUnknownError):
    """The session is over: its later commands are refused, and what was bound to it is gone.

    Commands of it that nobody answered may have been applied before.
    """

    def __init__(self, session: int = 0) -> None:
        self.session = session
        super().__init__(
            f"session {session} is over: it was ended, nobody heard of its client for its whole ttl, or a backup was "
            f"restored. Commands of it that were not answered may have been applied: read the state before you repeat "
            f"them. The next one needs another session, which a Client opens by itself"
        )

    def __reduce__(self) -> tuple[type[SessionEndedError], tuple[int], dict[str, object]]:
        return type(self), (self.session,), self.__dict__


class ConflictError(RaftError):
    """An expectation was not met, and nothing changed.

    ``found`` has the revision of each key that was expected otherwise, 0 where there is no such key.
    """

    def __init__(self, found: dict[str, int]) -> None:
        self.found = found
        few = ", ".join(f"{key!r}: {revision}" for key, revision in list(found.items())[:5])
        more = f" and {len(found) - 5} more" if len(found) > 5 else ""
        super().__init__(f"nothing was changed: the revisions are {few}{more} (0 = no such key); decide anew")

    def __reduce__(self) -> tuple[type[ConflictError], tuple[dict[str, int]], dict[str, object]]:
        return type(self), (self.found,), self.__dict__


class StateFullError(RaftError):
    """The state has as much of something as was set for it, and nothing changed.  Deletes go on.

    ``what`` names it: ``"bytes"``, ``"sessions"``, ``"tickets"`` (of locks and queues).
    """

    def __init__(self, what: str = "bytes") -> None:
        self.what = what
        super().__init__(
            f"the state has as many {what} as it may have, and nothing was changed: end or delete something first"
        )

    def __reduce__(self) -> tuple[type[StateFullError], tuple[str], dict[str, object]]:
        return type(self), (self.what,), self.__dict__


class CommandFailedError(RaftError):
    """What a command of the state machine's own answered instead of a result, on every server alike.

    ``kind`` is the name of the exception that it raised, or of the rule that speaks against the command.
    """

    def __init__(self, kind: str, text: str = "", value: Any = None) -> None:
        self.kind = kind
        self.text = text
        self.value = value
        super().__init__(f"{kind}: {text}" if text else kind)

    def __reduce__(self) -> tuple[type[CommandFailedError], tuple[str, str, Any], dict[str, object]]:
        return type(self), (self.kind, self.text, self.value), self.__dict__


class LockLostError(RaftError):
    """The session that held the lock is over, or may be: another one may have it now."""


class LockTimeoutError(RaftError, TimeoutError):
    """The lock was not free in the time that the caller gave it."""


class RaftShutdownError(RaftError):
    """The server is shutting down or has stopped.

    ``outcome_unknown`` is True when the command had reached the log, so that it may
    still be applied; False when it certainly was not.  If the server stopped by itself, the
    text and ``__cause__`` say why.
    """

    def __init__(
        self, message: str = "", *, outcome_unknown: bool = False, failure: BaseException | None = None
    ) -> None:
        self.outcome_unknown = outcome_unknown
        if not message:
            message = _SHUT_DOWN[outcome_unknown, failure is not None]
            if failure is not None:
                message += f": {str(failure) or repr(failure)}"
        super().__init__(message)
        self.__cause__ = failure


_SHUT_DOWN = {
    (False, False): "the server is shut down: open it again, or send the command to another server",
    (True, False): "the server stopped after the command had reached its log: it may still be applied",
    (False, True): "this server does not run any more: it stopped by itself",
    (
        True,
        True,
    ): "the server stopped by itself after the command had reached its log, so it may still be applied",
}
"""By whether the outcome is unknown, and whether the server failed."""


class NodeFailedError(RaftError):
    """This server can no longer keep its promises and has stopped."""


class StorageError(NodeFailedError):
    """The disk or the store failed.  What was being written may or may not be there."""


class StoreFullError(StorageError):
    """The disk or the store's size limit is full.  Nothing of the write is stored."""


class CorruptStoreError(StorageError):
    """Stored bytes are not what was written, or contradict what Raft guarantees."""


class FSMFailedError(NodeFailedError):
    """The user's state machine failed in a way that depends on this server."""


class ConfigError(RaftError, ValueError):
    """A setting or an argument is invalid; the text says which value works."""


class ForeignLogError(ConfigError):
    """The server that was to be added has the log of another cluster, or a damaged one.  Nothing has changed."""


class WouldDeadlockError(RaftError, RuntimeError):
    """Waiting here could never end: on a pyraft thread, or where an asyncio loop runs."""


class LogNotFoundError(RaftError, KeyError):
    """The log holds no entry at that index."""

    def __init__(self, index: int) -> None:
        self.index = index
        super().__init__(f"no log entry at index {index}")

    def __reduce__(self) -> tuple[type[LogNotFoundError], tuple[int], dict[str, object]]:
        return type(self), (self.index,), self.__dict__

    def __str__(self) -> str:
        return str(self.args[0])  # KeyError would show the repr


class CantBootstrapError(RaftError):
    """Bootstrapping works only on a server without state, and not on a candidate or leader."""


class NotVoterError(RaftError):
    """The operation needs this server to be a voter of the configuration."""


class NothingNewToSnapshotError(RaftError):
    """Nothing was ever applied, so there is no state to take a snapshot of."""


class SnapshotFailedError(RaftError):
    """A snapshot was not taken, or not stored; the server goes on without it."""


class TransferFailedError(RaftError):
    """Leadership was not handed over; the text says where it stopped.  Who leads goes on leading."""


class ReadTimeoutError(RaftError, TimeoutError):
    """A read index was not confirmed, or not applied here, in the time that the caller gave it."""


class UnsupportedProtocolError(RaftError):
    """The other server speaks a protocol version or lacks a call that this needs."""


class TransportError(RaftError):
    """A peer could not be reached, did not answer in time, or answered with an error."""


class NotDeliveredError(TransportError):
    """Nothing of the message reached who was to answer it, so that sending it again is safe."""


class ShutdownTimeoutError(RaftError, TimeoutError):
    """User code (an FSM, a callback, an observer) did not return while the server shut down."""
