"""Watches every future that a simulated program was given: it is resolved once, and truthfully.

Watches what servers answer to their own programs' questions: reads, changes of members, transfers.

Every answer comes once and is true.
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
"""What the state machines of ``pyraft.store`` raise."""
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
    """A future, and what it said when it was done."""

    __slots__ = ("command", "error", "future", "is_done", "leads_in", "value")

    def __init__(self, command: bytes, future: ApplyFuture, leads_in: int) -> None:
        """``leads_in``: the term that its server leads, 0 if it does not."""
        self.command = command
        self.leads_in = leads_in
        self.future = future
        self.is_done = False
        self.error: BaseException | None = None
        self.value: Any = None


class FutureWatch:
    """The futures of every incarnation that still runs."""

    def __init__(self, judge: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._broken = broken
        self._watched: dict[Group, list[_Watched]] = {}

    def made(
        self, server: SimServer, group: Group, command: bytes, future: ApplyFuture, led_in: int | None
    ) -> None:
        """``future`` is of ``command``, given to ``server``; see ``Judge.asked``."""
        watched = _Watched(command, future, leads_in(server) if led_in is None else led_in)
        self._watched.setdefault(group, []).append(watched)
        future.add_done_callback(partial(self._done, server, group, watched))

    def pending(self, group: Group) -> int:
        """How many futures of an incarnation are not done."""
        return sum(not watched.future.done() for watched in self._watched.get(group, ()))

    def check(self, group: Group) -> None:
        """Whether the futures of an incarnation still say what they said when they were done."""
        for watched in self._watched.get(group, ()):
            if watched.is_done:
                self._check_unchanged(watched)

    def check_all(self) -> None:
        """The same for all that still run."""
        for group in self._watched:
            self.check(group)

    def ended(self, group: Group) -> None:
        """An incarnation is over: nobody looks at its futures any more."""
        self.check(group)
        self._watched.pop(group, None)

    def _done(self, server: SimServer, group: Group, watched: _Watched, future: Future[Any]) -> None:
        """On the thread that resolved it."""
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
        judge = self._judge
        command, index = watched.command, watched.future.index
        entry = judge.committed[index] if 0 < index < len(judge.committed) else None
        if entry is None or entry.data != command:
            self._broken("I11", f"{command!r} was answered as entry {index}, which is {entry!r}")
            return
        results = judge.seen(server.id).results
        if index not in results:
            self._broken(
                "I11", f"{command!r} was answered, and the FSM of {server.id} never got entry {index}"
            )
        elif results[index] is not watched.value:
            said = f"{watched.value!r} where its FSM said {results[index]!r}"
            self._broken("I11", f"{command!r} was answered with {said}")

    def _check_error(self, server: SimServer, group: Group, watched: _Watched) -> None:
        error = watched.error
        assert error is not None
        if isinstance(error, RaftShutdownError) and error.__cause__ is None and runs(server, group):
            self._broken("I11", f"{watched.command!r} was told that {server.id} has stopped, and it runs")
        if isinstance(error, NotLeaderError) and watched.leads_in and watched.leads_in == leads_in(server):
            self._broken(
                "I11",
                f"{watched.command!r} was told that {server.id} does not lead, and it has led term "
                f"{watched.leads_in} all the time",
            )
        if isinstance(error, RaftError) and not isinstance(error, _SENSIBLE):
            self._broken("I11", f"the future of {watched.command!r} failed with {error!r}")
        judge, index = self._judge, getattr(watched.future, "_index", 0)
        is_committed = 0 < index < len(judge.committed) and judge.committed[index].data == watched.command
        if is_committed and _says_not_applied(error):
            self._broken(
                "I11",
                f"{watched.command!r} failed as not applied, and is committed as entry {index}: {error!r}",
            )
        self._judge.scout.future_failed(error)

    def _check_unchanged(self, watched: _Watched) -> None:
        error, value = _said(watched.future)
        if error is not watched.error or value is not watched.value:
            before = repr(watched.error or watched.value)
            self._broken(
                "I11", f"the future of {watched.command!r} said {before} and says {error or value!r} now"
            )


def runs(server: SimServer, group: Group) -> bool:
    """Whether the incarnation ``group`` of the server serves, so that nobody may say that it has stopped."""
    raft = server.raft
    return server.group is group and raft is not None and raft.state is not RaftState.SHUTDOWN


def leads_in(server: SimServer) -> int:
    """The term that the server leads, as it sees it itself; 0 if it does not."""
    if server.raft is None or server.raft._state.role is not RaftState.LEADER:
        return 0  # a leadership is there a moment before callers are told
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
    """The kinds of questions."""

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
    """A question, and what was so when it was asked.

    Attributes:
        committed: the highest committed index.
        applied: up to where its state machine had got.
        led_in: the latest term in which the server had led.
        leads_in: the term in which it leads, 0 if it does not.
        leaders_term: the latest term in which anybody had.
        terms: of every server's durable ballot.
        voters: of the configuration in force at the server.
        is_grown_up: it may stand, as far as its past is concerned.
        at: when that was.
        restores: ``Seen.restores`` of the server at the answer.
    """

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, server: SimServer, kind: Kind, target: str | None
    ) -> None:
        seen = judge.seen(server.id)
        self.server = server
        self.group: Group = server.group
        self.kind = kind
        self.target = target
        self.committed = len(judge.committed) - 1
        self.applied = 0 if server.raft is None else server.raft._node.context.fsm.applied_index
        self.led_in = seen.led_in
        self.leads_in = leads_in(server)
        self.leaders_term = judge.last_term
        self.terms = {id: judge.seen(id).ballot.term for id in cluster.servers}
        self.voters = [voter.id for voter in seen.disk.members.voters]
        self.is_grown_up = seen.ballot.newborn is None
        self.at = judge.timekeeper.instant(server.id)
        self.is_done = False
        self.restores = 0
        self.future: Future[Any] | None = None


class QuestionWatch:
    """The questions of every incarnation that still runs."""

    def __init__(self, judge: _Checkers, cluster: ClusterView, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._broken = broken
        self._asked: dict[Group, list[Asked]] = {}
        self._open: dict[Kind, list[Asked]] = {kind: [] for kind in Kind}  # that have no answer yet

    def asking(self, server: SimServer, kind: Kind, target: str | None = None) -> Asked:
        """A program is about to ask ``server``."""
        asked = Asked(self._judge, self._cluster, server, kind, target)
        if kind is Kind.CHANGE and any(one.group is asked.group for one in self._open[kind]):
            self._judge.scout.reached("two changes at once")
        return asked

    def asked(self, asked: Asked, future: Future[Any]) -> None:
        """It was given ``future``."""
        asked.future = future
        self._open[asked.kind].append(asked)
        self._asked.setdefault(asked.group, []).append(asked)
        future.add_done_callback(partial(self._done, asked))

    def transfers(self, group: Group) -> list[Asked]:
        """Those of an incarnation that have no answer yet."""
        return [asked for asked in self._open[Kind.TRANSFER] if asked.group is group]

    def pending(self, group: Group) -> int:
        """How many futures of an incarnation are not done."""
        return sum(one.future is not None and not one.future.done() for one in self._asked.get(group, ()))

    def open(self, group: Group) -> list[str]:
        """What kinds of questions an incarnation has not answered."""
        asked = self._asked.get(group, ())
        return [one.kind.value for one in asked if one.future is not None and not one.is_done]

    def is_open(self, kind: Kind) -> bool:
        """Whether a question of that kind has no answer yet, at any server."""
        return bool(self._open[kind])

    def ended(self, group: Group) -> None:
        """An incarnation is over: nobody looks at its futures any more."""
        self._asked.pop(group, None)
        self._open = {
            kind: [one for one in some if one.group is not group] for kind, some in self._open.items()
        }

    def _done(self, asked: Asked, future: Future[Any]) -> None:
        """On the thread that resolved it."""
        scheduler = self._cluster.scheduler
        if asked.group.dead:
            return
        before, scheduler.undisturbed = scheduler.undisturbed, True
        what = f"{asked.kind.value} of {asked.server.id}"
        if asked.is_done:
            self._broken("I11", f"the future of a {what} called its callbacks twice")
        asked.is_done = True
        with suppress(ValueError):  # its incarnation is over
            self._open[asked.kind].remove(asked)
        error = future.exception(0)
        judge = self._judge
        asked.restores = judge.seen(asked.server.id).restores
        if error is not None:
            if not isinstance(error, (*_EXPECTED_RPC_ERRORS[asked.kind], RaftShutdownError)):
                self._broken("I11", f"a {what} failed with {error!r}")
            if (
                isinstance(error, RaftShutdownError)
                and error.__cause__ is None
                and runs(asked.server, asked.group)
            ):
                self._broken("I11", f"a {what} was told that the server has stopped, and it runs")
            self._check_reason(judge, asked, error)
            judge.scout.question_failed(asked.kind.value, error)
        else:
            self._check_success(judge, asked, future.result(0))
        scheduler.undisturbed = before

    def _check_reason(self, judge: _Checkers, asked: Asked, error: BaseException) -> None:
        """I11: the server has not said what it must know to be wrong."""
        id, what = asked.server.id, f"{asked.kind.value} of {asked.server.id}"
        if (
            isinstance(error, NotLeaderError) and asked.kind is not Kind.RESTORE
        ):  # those end before the leader does
            term = asked.leads_in
            if term and leads_in(asked.server) == term:
                self._broken(
                    "I11", f"a {what} was told that it does not lead, and it has led term {term} all the time"
                )
        index = getattr(asked.future, "_index", 0)
        if asked.kind is Kind.CHANGE and index and isinstance(error, NotAppliedError | ConfigError):
            self._broken("I11", f"a {what} was refused, and is in its log as entry {index}: {error!r}")
        if asked.kind is Kind.CAMPAIGN and isinstance(error, NotVoterError):
            seen = judge.seen(id)
            if id in asked.voters and seen.disk.members.is_voter(id) and asked.is_grown_up:
                self._broken("I11", f"a {what} was told that it is no voter, and it is one: {error}")

    def _check_success(self, judge: _Checkers, asked: Asked, value: Any) -> None:
        match asked.kind:
            case Kind.READ:
                self._check_read(judge, asked, value)
            case Kind.LOOK:
                judge.scout.reached(
                    "state read between two commands"
                )  # the clients' history says whether truly
            case Kind.VERIFY:
                self._check_verified(judge, asked)
            case Kind.TRANSFER:
                self._check_transfer(judge, asked)
            case Kind.CHANGE:
                judge.check_change(asked.server.id, asked.future)
                if getattr(asked.future, "index", 0) <= asked.committed:  # no entry has proved that it leads
                    self._check_verified(judge, asked)
                judge.scout.reached("change succeeded")
            case Kind.CAMPAIGN:
                judge.scout.reached("campaign asked for")
            case Kind.SNAPSHOT:
                judge.check_snapshot(asked.server.raft, asked.applied, value.index)
            case Kind.RESTORE:
                if judge.restores.is_stranded(judge.seen(asked.server.id).disk, judge.committed):
                    self._broken("I11", f"a {asked.kind.value} of {asked.server.id} succeeded uncommitted")
                judge.scout.reached("state restored from outside")

    def _check_read(self, judge: _Checkers, asked: Asked, index: int) -> None:
        """I13: it covers all that was committed before the question, and the FSM holds it."""
        id, seen = asked.server.id, judge.seen(asked.server.id)
        if index < asked.committed:
            self._broken(
                "I13",
                f"{id} may read at entry {index}, and {asked.committed} was committed before it was asked",
            )
        if index >= len(judge.committed):
            self._broken("I13", f"{id} may read at entry {index}, which is not committed")
        raft = asked.server.raft
        applied = 0 if raft is None else raft.applied_index  # the state machine may not have got it yet
        if judge.restores.is_stranded(seen.disk, judge.committed, applied):
            self._broken("I13", f"{id} may read from a snapshot from outside that is not committed")
        # On any other thread the answer may be older than the FSM's last one.
        is_fsm = self._cluster.scheduler.current.name.endswith("-fsm")
        if is_fsm and (seen.trial_waited or seen.snapshot_waited > applied):
            self._broken(
                "I13", f"{id} may read, and has long known that its FSM is about to get another state"
            )
        for log in judge.committed[seen.applied + 1 : index + 1]:
            if log.type is LogType.COMMAND:
                self._broken("I13", f"{id} may read at entry {index}, and its FSM has not got {log.index}")
                break
        if seen.role is RaftState.LEADER:
            judge.scout.reached("read on a leader")
        elif seen.disk.members.is_voter(id):
            judge.scout.reached("read on a follower")
        else:
            judge.scout.reached("read on a server without a vote")
        if judge.last_term > asked.leaders_term:
            judge.scout.reached("read through an election")

    def _check_verified(self, judge: _Checkers, asked: Asked) -> None:
        """I13: at some instant after the question a majority of its voters had not left its term.

        Terms only grow, so the instant of the question is the best one.
        """
        seen = judge.seen(asked.server.id)
        term = seen.led_in
        now = [voter.id for voter in seen.disk.members.voters]
        for voters in (asked.voters, now):
            if 2 * sum(asked.terms.get(voter, 0) <= term for voter in voters) > len(voters):
                judge.scout.reached("leadership verified")
                return
        self._broken(
            "I13",
            f"{asked.server.id} is said to lead term {term} after a question before which most of {now} had left "
            f"it: {asked.terms}",
        )

    def _check_transfer(self, judge: _Checkers, asked: Asked) -> None:
        """The target has led a later term than the server did when it was asked."""
        id = asked.server.id
        later = [judge.leader_of(term) for term in range(asked.led_in + 1, judge.last_term + 1)]
        if not any(
            leader is not None and leader in (asked.target or leader,) and leader != id for leader in later
        ):
            self._broken(
                "transfer",
                f"{id} says that it has handed over to {asked.target or 'somebody'}; later leaders were {later}",
            )
        judge.scout.reached("transfer succeeded")


class Outcome:
    """What became of one command.

    Attributes:
        error: None once it succeeded; TimeoutError while there is no answer.
        index: the log index of a command that succeeded.
        certain: False if it may be applied later although there is an error.
        asked_at: the instant at which ``apply`` was called.
        answered_at: the instant at which its future was done.
        gave_up: the caller stopped waiting before that.
        in_haste: the caller waited for less than a healthy cluster may need.
        has_raised: ``error`` is what the state machine answered.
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
        """Note ``error``, and whether it leaves the outcome open."""
        self.error = error
        self.certain = _is_certain(error)


def _is_certain(error: BaseException) -> bool:
    if isinstance(error, NotAppliedError):
        return True
    if isinstance(error, CommandRefused):
        return not error.has_applied
    if isinstance(error, RaftShutdownError):
        return not error.outcome_unknown
    return not isinstance(error, RaftError | TimeoutError)  # others are the FSM's answer
