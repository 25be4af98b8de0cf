"""Watches every future that a simulated program was given: it is resolved once, and truthfully."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from ...core.shared.state import RaftState
from ...errors import (
    CommandFailedError,
    ConflictError,
    FSMFailedError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    RaftError,
    RaftShutdownError,
    StateFullError,
)

if TYPE_CHECKING:
    from concurrent.futures import Future

    from ...futures import ApplyFuture
    from ..cluster import SimCluster, SimServer
    from ..world.tasks import Group

_ANSWERS = (CommandFailedError, ConflictError, StateFullError)
"""What the state machines of ``pyraft.store`` raise."""
_SENSIBLE = (NotAppliedError, OutcomeUnknownError, RaftShutdownError, FSMFailedError, *_ANSWERS)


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

    def __init__(self, cluster: SimCluster, broken: Callable[[str, str], None]) -> None:
        """``broken`` is told of every promise that does not hold."""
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
        judge = self._cluster.judge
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
        judge, index = self._cluster.judge, getattr(watched.future, "_index", 0)
        is_committed = 0 < index < len(judge.committed) and judge.committed[index].data == watched.command
        if is_committed and _says_not_applied(error):
            self._broken(
                "I11",
                f"{watched.command!r} failed as not applied, and is committed as entry {index}: {error!r}",
            )
        self._cluster.judge.scout.future_failed(error)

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
