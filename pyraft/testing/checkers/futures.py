"""Checks that every future returned to a simulated application completes once, with a correct result.

``FutureChecker`` covers commands. ``ApiCallChecker`` covers the other calls, such as reads, membership
changes and leadership transfers.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Any, Protocol

from ...core.state.node_state import RaftState
from ...errors import (
    CommandFailedError,
    ConfigError,
    ConflictError,
    EnqueueTimeoutError,
    FSMFailedError,
    LeadershipLostError,
    LeadershipTransferInProgressError,
    NotAppliedError,
    NothingNewToSnapshotError,
    NotLeaderError,
    NotVoterError,
    OutcomeUnknownError,
    QuorumLossError,
    RaftError,
    RaftShutdownError,
    ReadTimeoutError,
    SnapshotFailedError,
    StateFullError,
    StorageError,
    TransferFailedError,
    TransportError,
)
from ...futures import ApplyFuture
from ...log import Log, LogType
from ...raft import Raft
from ..sim.server import SimServer
from ..sim.tasks import Group
from ..sim_kv import CommandRefused
from .coverage import Scout
from .fsm import RestoreWatch
from .state import ClusterView, Instant, Observations

_ANSWERS = (CommandFailedError, ConflictError, StateFullError)
"""The errors that the state machines in ``pyraft.store`` raise."""
_SENSIBLE = (NotAppliedError, OutcomeUnknownError, RaftShutdownError, FSMFailedError, *_ANSWERS)


class _Timekeeper(Protocol):
    def instant(self, server: str) -> Instant: ...


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    restores: RestoreWatch

    @property
    def timekeeper(self) -> _Timekeeper: ...

    def check_change(self, server: str, future: Any) -> None: ...

    def check_snapshot(self, raft: Raft, applied: int, index: int) -> None: ...


class _Watched:
    """A command's future, and its outcome at the time of completion."""

    __slots__ = ("command", "error", "future", "is_done", "leads_in", "value")

    def __init__(self, command: bytes, future: ApplyFuture, leads_in: int) -> None:
        """Track ``future``. The last argument is the term that its server leads, or 0 on a non-leader."""
        self.command = command
        self.leads_in = leads_in
        self.future = future
        self.is_done = False
        self.error: BaseException | None = None
        self.value: Any = None


class FutureWatch:
    """Checks the command futures of every running incarnation (I11)."""

    def __init__(self, checker: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        self._checker = checker
        self._cluster = cluster
        self._broken = broken
        self._watched: dict[Group, list[_Watched]] = {}

    def made(
        self, server: SimServer, group: Group, command: bytes, future: ApplyFuture, led_in: int | None
    ) -> None:
        """Start tracking the future of ``command``. See ``InvariantChecker.command_submitted``."""
        watched = _Watched(command, future, leads_in(server) if led_in is None else led_in)
        self._watched.setdefault(group, []).append(watched)
        future.add_done_callback(partial(self._done, server, group, watched))

    def pending(self, group: Group) -> int:
        """Return the number of incomplete futures of an incarnation."""
        return sum(not watched.future.done() for watched in self._watched.get(group, ()))

    def check(self, group: Group) -> None:
        """Check that no completed future of an incarnation has changed its outcome."""
        for watched in self._watched.get(group, ()):
            if watched.is_done:
                self._check_unchanged(watched)

    def check_all(self) -> None:
        """Run ``check`` for every running incarnation."""
        for group in self._watched:
            self.check(group)

    def ended(self, group: Group) -> None:
        """Check the futures of a terminated incarnation once more and stop tracking them."""
        self.check(group)
        self._watched.pop(group, None)

    def _done(self, server: SimServer, group: Group, watched: _Watched, future: Future[Any]) -> None:
        """Check a completed future. Runs on the thread that resolved it."""
        scheduler = self._cluster.scheduler
        if group.dead:
            return
        before, scheduler.undisturbed = scheduler.undisturbed, True
        if watched.is_done:
            self._broken("I11", f"the future of {watched.command!r} called its callbacks twice")
        watched.is_done = True
        watched.error, watched.value = _said(watched.future)
        if watched.error is None:
            self._check_success(server, watched)
        else:
            self._check_error(server, group, watched)
        scheduler.undisturbed = before

    def _check_success(self, server: SimServer, watched: _Watched) -> None:
        checker = self._checker
        command, index = watched.command, watched.future.index
        entry = checker.committed[index] if 0 < index < len(checker.committed) else None
        if entry is None or entry.data != command:
            self._broken(
                "I11",
                f"{command!r} succeeded with index {index}, but the committed entry at that index is "
                f"{entry!r}",
            )
            return
        results = checker.seen(server.id).results
        if index not in results:
            self._broken(
                "I11", f"{command!r} succeeded, but the FSM of {server.id} never applied entry {index}"
            )
        elif results[index] is not watched.value:
            said = f"{watched.value!r}, but the FSM returned {results[index]!r}"
            self._broken("I11", f"{command!r} succeeded with {said}")

    def _check_error(self, server: SimServer, group: Group, watched: _Watched) -> None:
        error = watched.error
        assert error is not None
        if isinstance(error, RaftShutdownError) and error.__cause__ is None and runs(server, group):
            self._broken(
                "I11", f"{watched.command!r} failed with RaftShutdownError, but {server.id} is running"
            )
        if isinstance(error, NotLeaderError) and watched.leads_in and watched.leads_in == leads_in(server):
            self._broken(
                "I11",
                f"{watched.command!r} failed with NotLeaderError, but {server.id} was the leader of term "
                f"{watched.leads_in} throughout",
            )
        if isinstance(error, RaftError) and not isinstance(error, _SENSIBLE):
            self._broken(
                "I11", f"the future of {watched.command!r} failed with an unexpected error: {error!r}"
            )
        checker, index = self._checker, getattr(watched.future, "_index", 0)
        is_committed = 0 < index < len(checker.committed) and checker.committed[index].data == watched.command
        if is_committed and _says_not_applied(error):
            self._broken(
                "I11",
                f"{watched.command!r} was reported as not applied but is committed as entry {index}: "
                f"{error!r}",
            )
        self._checker.scout.future_failed(error)

    def _check_unchanged(self, watched: _Watched) -> None:
        error, value = _said(watched.future)
        if error is not watched.error or value is not watched.value:
            before = repr(watched.error or watched.value)
            self._broken(
                "I11",
                f"the future of {watched.command!r} changed its outcome from {before} to {error or value!r}",
            )


def runs(server: SimServer, group: Group) -> bool:
    """Return whether ``group`` is the server's current incarnation and has not shut down."""
    raft = server.raft
    return server.group is group and raft is not None and raft.state is not RaftState.SHUTDOWN


def leads_in(server: SimServer) -> int:
    """Return the term in which the server considers itself the leader, or 0 if it does not."""
    if server.raft is None or server.raft._state.role is not RaftState.LEADER:
        return 0  # The leadership object exists briefly before the role is published to callers.
    leadership = server.raft._node.context.leadership
    return leadership.term if leadership is not None and leadership.alive else 0


def _says_not_applied(error: BaseException) -> bool:
    if isinstance(error, RaftShutdownError):
        return not error.outcome_unknown
    return isinstance(error, NotAppliedError)


def _said(future: ApplyFuture) -> tuple[BaseException | None, Any]:
    error = future.exception(0)
    return error, None if error is not None else future.result(0)


class Kind(Enum):
    """The kinds of API calls other than commands."""

    READ = "read"
    LOOK = "look at the state"
    VERIFY = "verify"
    CHANGE = "change"
    TRANSFER = "transfer"
    CAMPAIGN = "campaign"
    RESTORE = "restore"
    SNAPSHOT = "snapshot"


_EXPECTED_RPC_ERRORS: dict[Kind, tuple[type[RaftError], ...]] = {
    Kind.READ: (ReadTimeoutError,),
    Kind.LOOK: (ReadTimeoutError,),
    Kind.VERIFY: (NotLeaderError,),
    Kind.CHANGE: (
        ConfigError,
        NotLeaderError,
        LeadershipLostError,
        EnqueueTimeoutError,
        LeadershipTransferInProgressError,
        QuorumLossError,
    ),
    Kind.TRANSFER: (
        TransferFailedError,
        NotLeaderError,
        NotVoterError,
        ConfigError,
        LeadershipTransferInProgressError,
    ),
    Kind.CAMPAIGN: (NotVoterError, NotLeaderError),
    Kind.SNAPSHOT: (NothingNewToSnapshotError, SnapshotFailedError, StorageError),
    Kind.RESTORE: (
        ConfigError,
        NotLeaderError,
        LeadershipLostError,
        EnqueueTimeoutError,
        LeadershipTransferInProgressError,
        SnapshotFailedError,
        StorageError,
    ),
}


class Asked:
    """An API call, and the state of the cluster when it was made.

    Attributes:
        committed: The highest committed index.
        applied: The server's applied index.
        last_led_term: The latest term in which the server had been the leader.
        leader_term: The term that the server was leading, or 0.
        last_term: The latest term that had a leader.
        terms: The durable term of every server.
        voters: The voters in the server's configuration.
        is_caught_up: Whether the server had no catch-up target that prevented it from campaigning.
        at: The time of the call.
        restores: The server's ``ObservedServer.restores`` when the call completed.
    """

    def __init__(
        self, checker: _Checkers, cluster: ClusterView, server: SimServer, kind: Kind, target: str | None
    ) -> None:
        seen = checker.seen(server.id)
        self.server = server
        self.group: Group = server.group
        self.kind = kind
        self.target = target
        self.committed = len(checker.committed) - 1
        self.applied = 0 if server.raft is None else server.raft._node.context.fsm.applied_index
        self.led_in = seen.led_in
        self.leads_in = leads_in(server)
        self.leaders_term = checker.last_term
        self.terms = {id: checker.seen(id).ballot.term for id in cluster.servers}
        self.voters = [voter.id for voter in seen.disk.members.voters]
        self.is_grown_up = seen.ballot.newborn is None
        self.at = checker.timekeeper.instant(server.id)
        self.is_done = False
        self.restores = 0
        self.future: Future[Any] | None = None


class QuestionWatch:
    """Checks the API calls of every running incarnation (I11, I13)."""

    def __init__(self, checker: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        self._checker = checker
        self._cluster = cluster
        self._broken = broken
        self._asked: dict[Group, list[Asked]] = {}
        self._open: dict[Kind, list[Asked]] = {kind: [] for kind in Kind}  # Calls that have not completed.

    def asking(self, server: SimServer, kind: Kind, target: str | None = None) -> Asked:
        """Capture the state of the cluster just before an application calls ``server``."""
        asked = Asked(self._checker, self._cluster, server, kind, target)
        if kind is Kind.CHANGE and any(one.group is asked.group for one in self._open[kind]):
            self._checker.scout.reached("two changes at once")
        return asked

    def asked(self, asked: Asked, future: Future[Any]) -> None:
        """Start tracking the future that the call returned."""
        asked.future = future
        self._open[asked.kind].append(asked)
        self._asked.setdefault(asked.group, []).append(asked)
        future.add_done_callback(partial(self._done, asked))

    def transfers(self, group: Group) -> list[Asked]:
        """Return the pending leadership transfers of an incarnation."""
        return [asked for asked in self._open[Kind.TRANSFER] if asked.group is group]

    def pending(self, group: Group) -> int:
        """Return the number of incomplete futures of an incarnation."""
        return sum(one.future is not None and not one.future.done() for one in self._asked.get(group, ()))

    def open(self, group: Group) -> list[str]:
        """Return the kind of each pending call of an incarnation."""
        asked = self._asked.get(group, ())
        return [one.kind.value for one in asked if one.future is not None and not one.is_done]

    def is_open(self, kind: Kind) -> bool:
        """Return whether a call of this kind is pending on any server."""
        return bool(self._open[kind])

    def ended(self, group: Group) -> None:
        """Stop tracking the calls of a terminated incarnation."""
        self._asked.pop(group, None)
        self._open = {
            kind: [one for one in some if one.group is not group] for kind, some in self._open.items()
        }

    def _done(self, asked: Asked, future: Future[Any]) -> None:
        """Check a completed call. Runs on the thread that resolved its future."""
        scheduler = self._cluster.scheduler
        if asked.group.dead:
            return
        before, scheduler.undisturbed = scheduler.undisturbed, True
        what = f"{asked.kind.value} call on {asked.server.id}"
        if asked.is_done:
            self._broken("I11", f"the future of a {what} called its callbacks twice")
        asked.is_done = True
        with suppress(ValueError):  # The incarnation has terminated.
            self._open[asked.kind].remove(asked)
        error = future.exception(0)
        checker = self._checker
        asked.restores = checker.seen(asked.server.id).restores
        if error is not None:
            if not isinstance(error, (*_EXPECTED_RPC_ERRORS[asked.kind], RaftShutdownError)):
                self._broken("I11", f"a {what} failed with an unexpected error: {error!r}")
            if (
                isinstance(error, RaftShutdownError)
                and error.__cause__ is None
                and runs(asked.server, asked.group)
            ):
                self._broken("I11", f"a {what} failed with RaftShutdownError, but the server is running")
            self._check_reason(checker, asked, error)
            checker.scout.question_failed(asked.kind.value, error)
        else:
            self._check_success(checker, asked, future.result(0))
        scheduler.undisturbed = before

    def _check_reason(self, checker: _Checkers, asked: Asked, error: BaseException) -> None:
        """Check that the error does not contradict the server's own state (I11)."""
        id, what = asked.server.id, f"{asked.kind.value} call on {asked.server.id}"
        if (
            isinstance(error, NotLeaderError) and asked.kind is not Kind.RESTORE
        ):  # A restore can fail this way before the leader steps down.
            term = asked.leads_in
            if term and leads_in(asked.server) == term:
                self._broken(
                    "I11",
                    f"a {what} failed with NotLeaderError, but the server was the leader of term {term} "
                    "throughout",
                )
        index = getattr(asked.future, "_index", 0)
        if asked.kind is Kind.CHANGE and index and isinstance(error, NotAppliedError | ConfigError):
            self._broken("I11", f"a {what} was rejected but is in the log as entry {index}: {error!r}")
        if asked.kind is Kind.CAMPAIGN and isinstance(error, NotVoterError):
            seen = checker.seen(id)
            if id in asked.voters and seen.disk.members.is_voter(id) and asked.is_grown_up:
                self._broken("I11", f"a {what} failed with NotVoterError, but the server is a voter: {error}")

    def _check_success(self, checker: _Checkers, asked: Asked, value: Any) -> None:
        match asked.kind:
            case Kind.READ:
                self._check_read(checker, asked, value)
            case Kind.LOOK:
                checker.scout.reached(
                    "state read between two commands"
                )  # The linearizability check verifies the result.
            case Kind.VERIFY:
                self._check_verified(checker, asked)
            case Kind.TRANSFER:
                self._check_transfer(checker, asked)
            case Kind.CHANGE:
                checker.check_change(asked.server.id, asked.future)
                # No new entry proves that the server is the leader.
                if getattr(asked.future, "index", 0) <= asked.committed:
                    self._check_verified(checker, asked)
                checker.scout.reached("change succeeded")
            case Kind.CAMPAIGN:
                checker.scout.reached("campaign asked for")
            case Kind.SNAPSHOT:
                checker.check_snapshot(asked.server.raft, asked.applied, value.index)
            case Kind.RESTORE:
                if checker.restores.is_stranded(checker.seen(asked.server.id).disk, checker.committed):
                    self._broken(
                        "I11",
                        f"a {asked.kind.value} call on {asked.server.id} succeeded, but the restore is not "
                        "committed",
                    )
                checker.scout.reached("state restored from outside")

    def _check_read(self, checker: _Checkers, asked: Asked, index: int) -> None:
        """Check that the read index covers all entries committed before the call and has been applied (I13)."""
        id, seen = asked.server.id, checker.seen(asked.server.id)
        if index < asked.committed:
            self._broken(
                "I13",
                f"{id} returned read index {index}, but entry {asked.committed} was committed before the "
                "call",
            )
        if index >= len(checker.committed):
            self._broken("I13", f"{id} returned read index {index}, which is not committed")
        raft = asked.server.raft
        applied = 0 if raft is None else raft.applied_index  # The FSM may not have restored the snapshot yet.
        if checker.restores.is_stranded(seen.disk, checker.committed, applied):
            self._broken("I13", f"{id} allowed a read from a user restore that is not committed")
        # On any other thread, the read may have been decided before the FSM's latest command.
        is_fsm = self._cluster.scheduler.current.name.endswith("-fsm")
        if is_fsm and (seen.trial_waited or seen.snapshot_waited > applied):
            self._broken(
                "I13", f"{id} allowed a read although its FSM was already due to restore another state"
            )
        for log in checker.committed[seen.applied + 1 : index + 1]:
            if log.type is LogType.COMMAND:
                self._broken(
                    "I13", f"{id} returned read index {index}, but its FSM has not applied entry {log.index}"
                )
                break
        if seen.role is RaftState.LEADER:
            checker.scout.reached("read on a leader")
        elif seen.disk.members.is_voter(id):
            checker.scout.reached("read on a follower")
        else:
            checker.scout.reached("read on a server without a vote")
        if checker.last_term > asked.leaders_term:
            checker.scout.reached("read through an election")

    def _check_verified(self, checker: _Checkers, asked: Asked) -> None:
        """Check that a quorum had not moved past the leader's term at some point after the call (I13).

        Terms only increase, so it is enough to check the time of the call.
        """
        seen = checker.seen(asked.server.id)
        term = seen.led_in
        now = [voter.id for voter in seen.disk.members.voters]
        for voters in (asked.voters, now):
            if 2 * sum(asked.terms.get(voter, 0) <= term for voter in voters) > len(voters):
                checker.scout.reached("leadership verified")
                return
        self._broken(
            "I13",
            f"{asked.server.id} was confirmed as the leader of term {term}, but no majority of {now} was "
            f"still in that term at the time of the call: {asked.terms}",
        )

    def _check_transfer(self, checker: _Checkers, asked: Asked) -> None:
        """Check that the target of a successful transfer became the leader of a later term."""
        id = asked.server.id
        later = [checker.leader_of(term) for term in range(asked.led_in + 1, checker.last_term + 1)]
        if not any(
            leader is not None and leader in (asked.target or leader,) and leader != id for leader in later
        ):
            self._broken(
                "transfer",
                f"{id} reported a successful leadership transfer to {asked.target or 'another server'}, but "
                f"the later leaders were {later}",
            )
        checker.scout.reached("transfer succeeded")


class Outcome:
    """The outcome of one command.

    Attributes:
        error: None if the command succeeded, or ``TimeoutError`` while there is no result.
        index: The log index of a successful command.
        certain: False if the command may still be applied despite the error.
        asked_at: The time at which ``apply`` was called.
        answered_at: The time at which the future completed.
        gave_up: Whether the caller stopped waiting before the future completed.
        in_haste: Whether the caller's timeout was shorter than a healthy cluster may need.
        has_raised: Whether ``error`` was raised by the state machine.
    """

    def __init__(self, command: bytes | Log, in_haste: bool = False) -> None:
        self.command = command
        self.in_haste = in_haste
        self.value: Any = None
        self.index = 0
        self.error: BaseException | None = TransportError("connection refused")
        self.certain = True
        self.asked_at = 0.0
        self.answered_at = 0.0
        self.gave_up = False
        self.has_raised = False

    def fail(self, error: BaseException) -> None:
        """Record ``error`` and whether it leaves the outcome unknown."""
        self.error = error
        self.certain = _is_certain(error)


def _is_certain(error: BaseException) -> bool:
    if isinstance(error, NotAppliedError):
        return True
    if isinstance(error, CommandRefused):
        return not error.has_applied
    if isinstance(error, RaftShutdownError):
        return not error.outcome_unknown
    return not isinstance(error, RaftError | TimeoutError)  # Any other exception is the FSM's result.
