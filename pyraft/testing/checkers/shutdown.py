"""How servers end: without a failure that nothing explains, and leaving nothing behind.

Turns lines that pyraft logs as errors, and that nothing explains, into failures.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from threading import get_ident
from typing import Protocol

from ...errors import CorruptStoreError, FSMFailedError, NodeFailedError, StorageError
from ...raft import Raft
from ..sim.scheduler import Scheduler
from ..sim.server import SimServer
from ..sim.tasks import Group, Killed, SimTask
from ..sim.violation import Violation
from .coverage import Scout
from .futures import FutureWatch, QuestionWatch
from .state import ClusterView, Known, Observations

_ENDS_WITHIN = 0.05  # virtual seconds
_HELD_AT_MOST = 60.0  # virtual seconds for which threads that are held now and then may outlast their server


class _Checkers(Observations, Protocol):
    """The other checkers that this module calls."""

    scout: Scout
    futures: FutureWatch
    questions: QuestionWatch


class Ends:
    """I11 and I12, of an incarnation that is over."""

    def __init__(
        self, judge: _Checkers, cluster: ClusterView, known: Known, broken: Callable[[str, str], None]
    ) -> None:
        """``broken`` is told of every promise that does not hold."""
        self._judge = judge
        self._cluster = cluster
        self._known = known
        self._broken = broken

    def check_failure(self, server: SimServer) -> None:
        """A server may stop by itself only because of what was done to it."""
        failure = server.raft.failure if server.raft is not None else None
        if failure is None:
            return
        seen = self._known.seen(server.id)
        self._judge.scout.stopped_by_itself(failure, seen.gave_up_stranded)
        if isinstance(failure, FSMFailedError):
            return
        if isinstance(failure, CorruptStoreError):
            if seen.is_damaged or seen.gave_up_stranded:
                return
        elif isinstance(failure, StorageError):
            return
        violation = Violation("stopped", f"{server.id} stopped by itself: {failure!r}")
        violation.__cause__ = failure
        self._cluster.scheduler.fail(violation)

    def check_refusal(self, server: SimServer, error: Exception) -> None:
        """A server may refuse to start only because of what was done to its disk: a crash is no reason."""
        if isinstance(error, FSMFailedError) or self._judge.is_lost(server):
            return
        violation = Violation("start", f"{server.id} cannot start after a crash: {error!r}")
        violation.__cause__ = error
        self._cluster.scheduler.fail(violation)

    def check_started(self, server: SimServer, raft: Raft) -> None:
        """A start goes on from the newest snapshot, unless that is damaged or the log went on in a later term."""
        seen, stands_on = self._known.seen(server.id), raft._state.log.snapshot.index
        newest = seen.disk.snapshot
        if newest is None or seen.is_damaged or newest.term < seen.logs[-1].term:
            return
        if newest.index > stands_on:
            self._broken(
                "start", f"{server.id} has a snapshot of entry {newest.index}, and starts from {stands_on}"
            )

    def check_stopped(self, server: SimServer, group: Group) -> None:
        """I12: an incarnation that was shut down has left nothing behind.

        Raises:
            Violation: it has.
        """
        # The network's own threads end by themselves, some milliseconds later where lines take time.
        since = self._cluster.now
        while self._has_leftovers(group) and self._cluster.now < self._ends_by(group, since):
            self._cluster.scheduler.sleep(0.001)
        left = self.leftovers(group)
        if left is not None:
            raise Violation("I12", f"the shutdown of {server.id} left {left}")
        self._judge.futures.check(group)

    def _ends_by(self, group: Group, since: float) -> float:
        """When the threads that it has must have ended, if none of them is held up once more."""
        now, instants = self._cluster.now, [since]
        for task in self._cluster.scheduler.tasks(group):
            if task.is_ours:
                instants.append(now if task.is_held else task.held_until)
        return min(max(instants), since + _HELD_AT_MOST) + _ENDS_WITHIN

    def leftovers(self, group: Group) -> str | None:
        """What an incarnation that has ended still has: threads of its own, futures that are not done."""
        if not self._has_leftovers(group):
            return None
        tasks = self._threads_left(group)
        if tasks:
            return "threads:\n" + "\n".join(f"{task.name}\n{task.stack()}" for task in tasks)
        return f"{self._futures_left(group)} futures"

    def _has_leftovers(self, group: Group) -> bool:
        return not group.dead and bool(self._threads_left(group) or self._futures_left(group))

    def _threads_left(self, group: Group) -> list[SimTask]:
        # Callers may come at any time; what they wait for is judged by their futures.
        return [task for task in self._cluster.scheduler.tasks(group) if task.is_ours]

    def _futures_left(self, group: Group) -> int:
        return self._judge.futures.pending(group) + self._judge.questions.pending(group)


class ErrorLog(logging.Handler):
    """Sees what simulated servers log while it is installed.

    What a server says about its own end is explained by its ``failure``, which is judged by itself.
    """

    def __init__(
        self, scheduler: Scheduler, report: Callable[[str, str | None, tuple[str, str] | None], None]
    ) -> None:
        super().__init__(logging.ERROR)
        self._scheduler = scheduler
        self._report = report

    def install(self) -> None:
        """Begin to listen."""
        logging.getLogger("pyraft").addHandler(self)

    def remove(self) -> None:
        """Stop it."""
        logging.getLogger("pyraft").removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        task = self._scheduler.current
        if task.ident != get_ident() or task.killed:
            return
        cause = record.exc_info[1] if record.exc_info else None
        arguments = record.args if isinstance(record.args, tuple) else ()
        if isinstance(cause, Killed) or any(isinstance(one, NodeFailedError) for one in arguments):
            return
        text = f"{record.getMessage()}{f' ({cause!r})' if cause is not None else ''}"
        self._report(text, getattr(record, "stuck_thread", None), getattr(record, "unknown_leader", None))
