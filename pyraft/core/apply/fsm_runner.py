"""The only caller of the user's state machine: in log order, each entry once, never a gap but where
a snapshot takes the place of entries.

Runs on the ``pyraft-<id>-fsm`` thread.  It resolves the futures of commands, barriers
and confirmed reads itself, because only here is it known what came of them, and when.

It is longer than others because applying, reading, capturing and restoring all change one thing, how far the
state machine is, and each has to leave it right for the others whatever the user's code raises.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

from ...configuration import Configuration, decode_configuration
from ...errors import (
    REJOIN,
    CorruptStoreError,
    FSMFailedError,
    LogNotFoundError,
    NodeFailedError,
    NothingNewToSnapshotError,
    OutcomeUnknownError,
    RaftError,
    RaftShutdownError,
    SnapshotFailedError,
)
from ...fsm import FSM, BatchingFSM, ConfigurationStore, FSMSnapshot
from ...futures import RaftFuture
from ...log import COMMAND, Log, LogType
from ...metrics import Metrics
from ...runtime.threads import Inbox, Runtime
from ...snapshots.base import SnapshotMeta
from ..state.node_log import NodeLog
from .errors import RaisedErrors, fsm_failure, open_state, restore_failure
from .events import Awaited, Capture, Captured, Committed, LookUp, ReadAt, Restore, Stop
from .staged_restore import Trial, Verdict

if TYPE_CHECKING:
    from .events import Futures

_log = logging.getLogger(__name__)


class FsmRunner:
    """Hands committed entries to the FSM.

    Attributes:
        applied_index: of the last entry whose effect is in the FSM; read by any thread.
        metrics: the server's, which begin with the FSM's.
        has_changed: the FSM has had a command or a snapshot.
        raised: what becomes of exceptions that are the answer to a command.
        calling: what the user's code is busy with, for error messages; None in between.
        ask_again: takes the futures of reads whose index was overtaken by a restore; never blocks.
    """

    def __init__(
        self,
        runtime: Runtime,
        server_id: str,
        fsm: FSM,
        log: NodeLog,
        on_progress: Callable[[], None],
        fail: Callable[[list[RaftFuture[Any]], Callable[[], BaseException]], None],
        restored: SnapshotMeta | None = None,
    ) -> None:
        """Prepare.

        Args:
            restored: the snapshot whose state the FSM has, or None if it is new.
            on_progress: called on the FSM thread after each batch.
            fail: finishes futures that will never be applied here, on a thread where their
                callbacks harm nobody; never blocks.
        """
        self.applied_index = 0
        self._applied_term = 0
        self._configuration, self._configuration_index = Configuration(), 0  # as of the applied index
        if restored is not None:
            self._stands_at(restored)
        self._restored_at = self.applied_index  # where the latest restore took the FSM
        self.has_changed = restored is not None
        self.ask_again: Callable[[Sequence[RaftFuture[int]]], None] = lambda futures: None
        self.metrics = Metrics()
        self.raised = RaisedErrors(server_id, self.metrics)
        self._runtime = runtime
        self.calling: str | None = None
        self.stopping = False
        # One writer each: the snap thread may begin a trial before the FSM thread has left the one before.
        self._trials_begun = 0
        self._trials_ended = 0
        self.failure: BaseException | None = None
        self._fail_futures = fail
        self._look_up: LookUp | None = None  # the latest one, while nothing was queued behind it
        self._inbox: Inbox = runtime.inbox(f"{server_id}-fsm")
        self._fsm = fsm
        self._batching = fsm if isinstance(fsm, BatchingFSM) else None
        self._fsm_log = log
        self._on_progress = on_progress
        self._awaited: dict[int, Awaited] = {}  # callers' threads, by the entry that they wait for
        self._coming_and_going = runtime.lock()  # of those threads; none of ours takes it
        self._reads: list[ReadAt] = []
        self._batch: Committed | None = None  # what is being applied, for whoever takes over

    @property
    def is_on_trial(self) -> bool:
        """Whether the FSM's state may be one that nobody has decided upon yet."""
        return self._trials_ended != self._trials_begun

    @property
    def busy_with(self) -> str:
        """The user's code that runs on the FSM thread, for messages."""
        return "a function given to read()" if self.calling == "read" else f"FSM.{self.calling or 'apply'}"

    # -- any thread; never blocks ------------------------------------------------------------

    def committed(self, logs: Sequence[Log], futures: Futures | None = None) -> None:
        """Apply ``logs`` and resolve the future that belongs to each, where there is one."""
        self._look_up = None  # one that waits must not reach into what stands behind it
        self._inbox.put(Committed(logs, futures))

    def committed_up_to(self, index: int) -> None:
        """Apply everything up to ``index``, reading it from the log."""
        look_up = self._look_up
        if look_up is not None:
            look_up.target = index
            if not look_up.taken:
                return  # it will be read with the new target
        self._look_up = LookUp(index)
        self._inbox.put(self._look_up)

    def read_at(self, index: int, futures: Sequence[RaftFuture[int]]) -> None:
        """Finish ``futures`` with ``index`` once that is applied, unless somebody does earlier."""
        self._inbox.put(ReadAt(index, futures))

    def wait_applied(self, index: int, timeout: float | None) -> bool:
        """Block until the entry at ``index`` is applied or the thread ends, at most ``timeout`` seconds.

        Returns whether one of them came true.  For callers' threads; it raises as ``Waiters.wait_until``.
        """
        fresh = Awaited(self._runtime)
        with self._coming_and_going:  # where the FSM thread finds it, before the first look
            waiters = self._awaited.setdefault(index, fresh)
            waiters.callers += 1
        try:
            return waiters.wait_until(lambda: self.applied_index >= index or self.stopping, timeout)
        finally:
            with self._coming_and_going:
                waiters.callers -= 1
                if not waiters.callers:
                    self._awaited.pop(index, None)

    def wake_waiting(self) -> None:
        """Let everybody in ``wait_applied`` look again."""
        for waiters in list(self._awaited.values()):  # no tuple: making one may let another thread in between
            waiters.notify()

    def capture(self, newer_than: int, answer: Callable[[Captured | RaftError], None]) -> None:
        """Let ``answer`` be called with the FSM's state if it is past ``newer_than``.

        On the FSM thread, where it must not block; with an error if there is no state to give.
        """
        self._inbox.put(Capture(newer_than, answer))

    def restore(self, meta: SnapshotMeta, open: Callable[[], BinaryIO]) -> None:
        """Replace the FSM's state by the snapshot that ``open()`` reads, if that is further."""
        self._look_up = None
        self._inbox.put(Restore(meta, open))

    def try_out(self, trial: Trial) -> None:
        """Let the FSM read a snapshot from outside, and apply nothing until there is a verdict."""
        self._look_up = None
        self._trials_begun += 1  # who looks at the FSM from another thread is not behind us in the inbox
        self._inbox.put(trial)

    def stop(self, drain: bool = False) -> None:
        """Let the thread end after the entry that it is applying.  What waits is failed.

        ``drain``: only after all that was handed over before.
        """
        if not drain:
            self.stopping = True
        self._inbox.put(Stop())

    def abandon(self) -> None:
        """Take over from a thread that is stuck in user code: fail every future it still has."""
        self.stopping = True
        self._inbox.close(self._dispose)
        self._dispose(self._batch)
        for read in list(self._reads):
            self._dispose(read)

    # -- the FSM thread ----------------------------------------------------------------------

    def run(self) -> None:
        """The thread's life.

        Raises:
            NodeFailedError: the FSM failed in a way that depends on this server, or the log
                cannot be read; the server must stop.
        """
        try:
            while not self.stopping:
                event = self._inbox.take()
                if isinstance(event, Committed):
                    self._take_batch(event)
                elif isinstance(event, ReadAt):
                    self._reads.append(event)
                elif isinstance(event, Capture):
                    self._capture(event)
                elif isinstance(event, Restore):
                    self._restore(event)
                elif isinstance(event, Trial):
                    self._try_out(event)
                elif isinstance(event, LookUp):
                    event.taken = True
                    self.apply_up_to(event.target)
                elif isinstance(event, Stop):
                    return
                if self._reads:
                    self._finish_reads()
                self._on_progress()
                if self._awaited:
                    self._wake_reached()
                del event  # its futures: somebody may wait for their end, and the next event for hours
        except BaseException as error:
            self.failure = error
            raise
        finally:
            self.stopping = True
            self._inbox.close(self._dispose)
            self._dispose(self._batch)
            for read in self._reads:
                self._dispose(read)
            self.wake_waiting()

    def _wake_reached(self) -> None:
        """Wake who waits for an entry that is applied.  The others would keep this thread from the interpreter."""
        for index in list(self._awaited):
            if index <= self.applied_index:
                self._wake(index)

    def _wake(self, index: int) -> None:
        waiters = self._awaited.pop(index, None)
        if waiters is not None:  # else the last of them has just gone
            waiters.notify()

    # reads

    def _finish_reads(self) -> None:
        """Finish the reads whose index is applied, unless another state waits in the inbox."""
        if self.is_on_trial or self._fsm_log.snapshot.index > self.applied_index:
            return  # callers look on their own threads, and would find that one, which may never be committed
        later = []  # until the end they all stay in self._reads, for whoever takes over from a stuck callback
        for read in self._reads:
            if read.target < self._restored_at:
                # The state is further than the index was when it was confirmed, and if the snapshot is
                # from outside nobody may have seen it yet: the leader tells when it is committed.
                self.ask_again(read.futures)
                continue
            if read.target > self.applied_index:
                later.append(read)
                continue
            for future in read.futures:
                future.try_set_result(read.target)
        self._reads = later

    # the log

    def _dispose(self, event: Any) -> None:
        """Fail the futures of commands that are not applied here any more."""
        failure = self.failure
        if isinstance(event, Capture | Trial):
            event.answer(RaftShutdownError(failure=failure))
        if isinstance(event, ReadAt):
            self._fail_futures(list(event.futures), lambda: RaftShutdownError(failure=failure))
        if isinstance(event, Committed) and event.futures is not None:
            self._fail_futures(
                [f for f in event.futures if f is not None and not f.done()],
                lambda: RaftShutdownError(outcome_unknown=True, failure=failure),
            )

    def _take_batch(self, batch: Committed) -> None:
        self._batch = batch
        if batch.logs[-1].index <= self._restored_at:
            self._finish_replaced(batch)
            self._batch = None
            return
        first = batch.logs[0].index
        if first > self.applied_index + 1:
            self.apply_up_to(first - 1)
        if first > self.applied_index + 1 and self._waits_for_snapshot(first):
            self._finish_replaced(batch)
            self._batch = None
        elif not self.stopping:
            self._apply(batch.logs, batch.futures)
            if self.applied_index >= batch.logs[-1].index:
                self._batch = None
        del batch  # as in _apply_one_by_one

    def _finish_replaced(self, batch: Committed) -> None:
        """A snapshot takes their place.  What the FSM would have answered to commands nobody knows."""
        text = (
            "the command was committed, and before it was applied on this server a snapshot took its place, of another "
            "leader or from outside: what the state machine answered is not known here. Read the state"
        )
        unknown: list[RaftFuture[Any]] = []
        for log, future in zip(batch.logs, batch.futures or (), strict=False):
            if future is None or future.done():
                continue
            if log.type in (LogType.CONFIGURATION, LogType.NOOP):
                future.try_set_result(None)  # all that was asked for is that it is committed
            else:
                unknown.append(future)
        self._fail_futures(unknown, lambda: OutcomeUnknownError(text))

    def apply_up_to(self, last: int) -> None:
        """Apply what the log has up to ``last``.  On the FSM thread, or where there is none.

        Raises:
            NodeFailedError: as ``run``.
        """
        while self.applied_index < last and not self.stopping:
            try:
                logs = self._fsm_log.read(self.applied_index + 1, last, self._runtime.limits.fsm_read_bytes)
            except LogNotFoundError as error:
                if self._waits_for_snapshot(self.applied_index + 2):
                    return
                raise CorruptStoreError(
                    f"entry {self.applied_index + 1} is committed, and the log has lost it. {REJOIN}"
                ) from error
            self._apply(logs, None)
            self._wake_reached()

    def _waits_for_snapshot(self, next_index: int) -> bool:
        """Whether what comes before ``next_index`` is gone, and a snapshot on its way instead.

        Its position was published before the entries went, so a reader that misses one looks here.
        """
        applied = self.applied_index
        return next_index > applied + 1 and self._fsm_log.snapshot.index > applied

    def _apply(self, logs: Sequence[Log], futures: Futures | None) -> None:
        if futures is None:
            futures = (None,) * len(logs)
        if logs[0].index <= self.applied_index:  # committed_up_to() was faster
            skip = self.applied_index + 1 - logs[0].index
            self._dispose(Committed(logs[:skip], futures[:skip]))  # no future is dropped silently
            logs, futures = logs[skip:], futures[skip:]
        if logs and logs[0].index != self.applied_index + 1:
            raise CorruptStoreError(
                f"entry {logs[0].index} would be applied after entry {self.applied_index}: the log has a gap. Keep "
                f"the data directory and report a bug"
            )
        before = self.applied_index
        if not self.has_changed:
            self.has_changed = any(log.type is COMMAND for log in logs)
        began = self._runtime.measured()
        if self._batching is not None:
            self._apply_in_batches(self._batching, logs, futures)
        else:
            self._apply_one_by_one(self._fsm, logs, futures)
        del logs, futures  # as there
        self.metrics.applied(self._runtime.measured() - began, before + 1, self.applied_index)

    def _apply_one_by_one(self, fsm: FSM, logs: Sequence[Log], futures: Futures) -> None:
        apply = fsm.apply
        pairs = zip(logs, futures, strict=True)
        # An error's traceback keeps this frame and its callers', and would keep the whole batch with them.
        del logs, futures
        for log, future in pairs:
            if self.stopping:
                return
            error = result = None
            if log.type is COMMAND:
                self.calling = "apply"
                try:
                    result = apply(log)
                except Exception as raised:
                    error = raised
                    self._stop_if_fatal(raised, log, future)
                except BaseException as fatal:
                    self._fail(fatal, log, future)
                self.calling = None
            elif log.type is LogType.CONFIGURATION:
                self._configuration_committed(log, future)
            self._applied_term = log.term
            self.applied_index = log.index
            if not log.index & 63:
                self._on_progress()
            if log.index in self._awaited:
                self._wake(log.index)
            if error is not None:
                self.raised.answer(log, error, future)
                error = future = None  # or they would keep each other, through this frame
            elif future is not None:
                future.try_set_result(result)
        del pairs  # it has the last future

    def _apply_in_batches(self, fsm: BatchingFSM, logs: Sequence[Log], futures: Futures) -> None:
        start = 0
        while start < len(logs) and not self.stopping:
            end = start
            while end < len(logs) and logs[end].type is COMMAND:
                end += 1
            if end > start:
                self._apply_batch(fsm, logs[start:end], futures[start:end])
            else:
                end = start + 1
                self._apply_one_by_one(fsm, logs[start:end], futures[start:end])
            start = end
        del logs, futures  # as in _apply_one_by_one

    def _apply_batch(self, fsm: BatchingFSM, logs: Sequence[Log], futures: Futures) -> None:
        self.calling = "apply_batch"
        results: Any = logs  # until it has returned
        try:
            results = fsm.apply_batch(logs)
            count = len(results)
        except BaseException as raised:
            if results is logs:
                self._fail(raised, logs[0], futures[0])
            what = (
                f"apply_batch() returned {type(results).__name__}: return a list, one result for each command"
            )
            self._fail(TypeError(what), logs[0], futures[0])
        if count != len(logs):
            self._fail(
                ValueError(f"apply_batch() was given {len(logs)} commands and returned {count} results"),
                logs[0],
                futures[0],
            )
        for log, future, result in zip(logs, futures, results, strict=True):
            if isinstance(result, Exception):
                self._stop_if_fatal(result, log, future)
            elif isinstance(result, BaseException):
                self._fail(result, log, future)
            self._applied_term = log.term
            self.applied_index = log.index
            if isinstance(result, Exception):
                self.raised.answer(log, result, future)
            elif future is not None:
                future.try_set_result(result)
        self.calling = None
        del logs, futures, results, log, future, result  # as in _apply_one_by_one

    def _configuration_committed(self, log: Log, future: RaftFuture[Any] | None) -> None:
        self._configuration, self._configuration_index = decode_configuration(log.data), log.index
        try:
            self._tell_configuration()
        except BaseException as raised:
            self._fail(raised, log, future)

    def _tell_configuration(self) -> None:
        if isinstance(self._fsm, ConfigurationStore):
            self.calling = "store_configuration"
            self._fsm.store_configuration(self._configuration_index, self._configuration)
            self.calling = None

    # snapshots

    def _stands_at(self, meta: SnapshotMeta) -> None:
        """The FSM has the state of that snapshot."""
        self._configuration, self._configuration_index = meta.configuration, meta.configuration_index
        self._applied_term = meta.term
        self.applied_index = meta.index

    def _capture(self, event: Capture) -> None:
        if self.applied_index <= event.newer_than:
            event.answer(
                NothingNewToSnapshotError(
                    f"nothing was applied since the snapshot of entry {event.newer_than}: there is nothing to do"
                )
            )
            return
        self.calling = "snapshot"
        began = self._runtime.measured()
        try:
            state = self._fsm.snapshot()
        except BaseException as raised:  # SystemExit, too: the thread is not the FSM's to end
            error = SnapshotFailedError(
                f"FSM.snapshot failed at entry {self.applied_index} with {raised!r}: the server goes on without a "
                f"new snapshot, and its log grows. Mend the FSM"
            )
            error.__cause__ = raised
            event.answer(error)
            return
        finally:
            self.calling = None
            self.metrics.capture_seconds.add(self._runtime.measured() - began)
        if not isinstance(state, FSMSnapshot | bytes):
            event.answer(
                SnapshotFailedError(
                    f"FSM.snapshot returned {type(state).__name__}: return bytes or an FSMSnapshot"
                )
            )
            return
        event.answer(
            Captured(
                state, self.applied_index, self._applied_term, self._configuration, self._configuration_index
            )
        )

    def _restore(self, event: Restore) -> None:
        meta = event.meta
        if meta.index <= self.applied_index or meta.index < self._fsm_log.snapshot.index:
            return  # a later one waits behind it, and this one may not be kept any more
        source = open_state(event)
        self.has_changed = True
        self.calling = "restore"
        began = self._runtime.measured()
        try:
            with source:
                self._fsm.restore(source)
            self._stands_at(meta)
            self._restored_at = meta.index
            self._tell_configuration()
        except NodeFailedError:
            raise
        except BaseException as raised:
            raise restore_failure(meta, raised) from raised
        self.calling = None
        self.metrics.restore_seconds.add(self._runtime.measured() - began)
        _log.info("restored snapshot=%s index=%d bytes=%d", meta.id, meta.index, meta.size)

    def _try_out(self, trial: Trial) -> None:
        self.has_changed = True
        self.calling = "restore"
        began = self._runtime.measured()
        error = trial.read(self._fsm)
        self.calling = None
        self.metrics.restore_seconds.add(self._runtime.measured() - began)
        trial.answer(error)
        match trial.wait():
            case Verdict.KEPT:
                self._stands_at(trial.meta)
                self._restored_at = trial.meta.index
                self._tell_configuration()
            case Verdict.TAKEN_BACK:
                self.calling = "restore"
                try:
                    trial.go_back(self._fsm)
                except FSMFailedError as failure:
                    trial.answer(failure)
                    raise
                self.calling = None
                trial.answer(None)
            case Verdict.ENDED:
                self.stopping = True  # the state is of no log: nothing may be applied to it
                return
        self._trials_ended += 1

    def _stop_if_fatal(self, error: Exception, log: Log, future: RaftFuture[Any] | None) -> None:
        try:
            fatal = self._fsm.is_fatal(error)
        except BaseException as raised:
            self._fail(raised, log, future)
        if fatal:
            self._fail(error, log, future)

    def _fail(self, error: BaseException, log: Log, future: RaftFuture[Any] | None) -> None:
        """Stop the server: its state may no longer be what the log says.

        Raises:
            FSMFailedError: always.
        """
        failure = fsm_failure(self.calling, log, error)
        if future is not None:
            future.try_set_exception(failure)
        raise failure from error
