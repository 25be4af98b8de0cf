"""Tests for the FSM thread: ordering, completion of futures, and errors that stop the server."""

import errno
import gc
import io
import threading
import weakref
from functools import partial

import pytest

from pyraft import BatchingFSM, ConfigurationStore
from pyraft.configuration import encode_configuration
from pyraft.core.apply.disk_fsm import DiskFsm
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.rules.election import LogPosition
from pyraft.errors import (
    CorruptStoreError,
    FSMFailedError,
    NodeFailedError,
    OutcomeUnknownError,
    RaftError,
    RaftShutdownError,
    StorageError,
)
from pyraft.futures import ApplyFuture, IndexFuture
from pyraft.log import Log, LogType
from pyraft.runtime.threads import ThreadRuntime
from pyraft.runtime.waiters import Waiters
from pyraft.snapshots.base import SnapshotMeta
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.logs import entries, indexes, node_log
from tests.support.nodes import RecordingFSM, fail_futures_inline, voters
from tests.support.threads import in_thread

RUNTIME = ThreadRuntime()


class Raising(RecordingFSM):
    """An FSM that raises ``error`` for the command ``b"bad"``."""

    def __init__(self, error):
        super().__init__()
        self.error = error

    def apply(self, log):
        if log.data == b"bad":
            raise self.error
        return super().apply(log)


class Batching(BatchingFSM):
    """A batching FSM that returns ``results(logs)`` for each batch."""

    def __init__(self, results=None):
        self.batches = []
        self.results = results or (lambda logs: [log.data.upper() for log in logs])

    def apply_batch(self, logs):
        self.batches.append(indexes(logs))
        return self.results(logs)

    def snapshot(self):
        return b""

    def restore(self, source):
        pass


class Stuck(RecordingFSM):
    """An FSM whose apply() blocks until ``leave`` is set."""

    def __init__(self):
        super().__init__()
        self.entered, self.leave = threading.Event(), threading.Event()

    def apply(self, log):
        self.entered.set()
        assert self.leave.wait(WAIT_TIMEOUT)
        return super().apply(log)


def commands(*data, first=1):
    return [Log(index, 1, data=d) for index, d in enumerate(data, first)]


def futures(count):
    return [ApplyFuture(RUNTIME) for _ in range(count)]


class Running:
    """A runner on its own thread. ``end()`` returns the exception raised by run(), or None."""

    def __init__(self, fsm, log=None):
        self.fsm = fsm
        self.progress = 0
        self.runner = FsmRunner(RUNTIME, "n1", fsm, log or node_log(""), self._count, fail_futures_inline)
        self.joined = in_thread(self.runner.run)

    def _count(self):
        self.progress += 1

    def apply(self, *data, first=1):
        given = futures(len(data))
        self.runner.committed(commands(*data, first=first), given)
        return given

    def end(self):
        self.runner.stop()
        return self.joined()


# -- order --


def test_commands_are_applied_in_log_order_with_their_own_results():
    running = Running(RecordingFSM())

    given = running.apply(b"a", b"b") + running.apply(b"c", first=3)

    assert [f.result(WAIT_TIMEOUT) for f in given] == [b"A", b"B", b"C"]
    assert indexes(running.fsm.applied) == [1, 2, 3]
    assert running.end() is None


def test_applied_index_advances_only_after_apply_returns():
    running = Running(Stuck())
    running.apply(b"a", b"b")
    assert running.fsm.entered.wait(WAIT_TIMEOUT)

    assert running.runner.applied.index == 0

    running.fsm.leave.set()
    eventually(lambda: running.runner.applied.index == 2)
    running.end()


def test_non_command_entries_skip_fsm_but_count_as_applied():
    running = Running(RecordingFSM())
    logs = [Log(1, 1, LogType.NOOP), Log(2, 1, LogType.BARRIER), *commands(b"a", first=3)]
    given = futures(3)

    running.runner.committed(logs, given)

    assert [f.result(WAIT_TIMEOUT) for f in given] == [None, None, b"A"]
    assert indexes(running.fsm.applied) == [3]
    running.end()


def test_committed_entries_not_passed_in_are_read_from_log():
    running = Running(RecordingFSM(), node_log("11122"))

    running.runner.committed_up_to(5)

    eventually(lambda: running.runner.applied.index == 5)
    assert running.fsm.applied == entries("11122")
    running.end()


def test_earlier_entries_are_applied_before_a_batch():
    running = Running(RecordingFSM(), node_log("111"))

    given = running.apply(b"d", first=4)

    assert given[0].result(WAIT_TIMEOUT) == b"D"
    assert indexes(running.fsm.applied) == [1, 2, 3, 4]
    running.end()


def test_entries_are_not_applied_twice():
    running = Running(RecordingFSM(), node_log("111"))
    running.runner.committed_up_to(2)

    running.runner.committed(entries("111"))
    running.runner.committed_up_to(1)

    eventually(lambda: running.runner.applied.index == 3)
    running.end()
    assert indexes(running.fsm.applied) == [1, 2, 3]


def test_gap_in_log_stops_server_before_later_entries_are_applied():
    log = node_log("1111")
    log.read = lambda first, last, max_bytes: entries("11", first=first + 1)
    running = Running(RecordingFSM(), log)

    running.runner.committed_up_to(4)

    assert isinstance(running.joined(), CorruptStoreError)
    assert running.fsm.applied == []


def test_progress_is_reported_and_waiters_are_woken():
    running = Running(RecordingFSM())
    woken = in_thread(lambda: running.runner.waits.wait_applied(2, WAIT_TIMEOUT))

    running.apply(b"a", b"b")

    assert woken() is True
    running.end()
    assert running.progress >= 1


def test_waiter_is_woken_only_when_its_index_is_applied(monkeypatch):
    """Waking many waiters for every entry would starve the FSM thread of the GIL."""
    running, woken_after = Running(RecordingFSM()), []
    notify = Waiters.notify

    def counted(waiters):
        woken_after.append(len(running.fsm.applied))
        notify(waiters)

    monkeypatch.setattr(Waiters, "notify", counted)
    waiting = [
        in_thread(partial(running.runner.waits.wait_applied, index, WAIT_TIMEOUT)) for index in (30, 60, 99)
    ]
    eventually(
        lambda: sum(len(w.signals) for w in running.runner.waits.awaited.values()) == 3,
        "all waiters are registered",
    )

    running.apply(*[b"x"] * 50)
    assert waiting[0]() is True
    running.apply(*[b"x"] * 20, first=51)
    assert waiting[1]() is True
    assert woken_after == [30, 60]

    running.end()
    assert waiting[2]() is True


def test_timed_out_waiter_is_removed():
    running = Running(RecordingFSM())

    assert not running.runner.waits.wait_applied(99, 0.001)

    assert not running.runner.waits.awaited
    running.end()


# -- exceptions that are results --


@pytest.mark.parametrize(
    "error", [ValueError("no money"), KeyError("x"), OSError(errno.EPERM, "no")], ids=repr
)
def test_fsm_exception_fails_only_its_own_command(error):
    running = Running(Raising(error))

    given = running.apply(b"a", b"bad", b"c")

    assert given[0].result(WAIT_TIMEOUT) == b"A"
    assert given[1].exception(WAIT_TIMEOUT) is error
    assert given[2].result(WAIT_TIMEOUT) == b"C"
    assert running.end() is None


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(errno.ENOSPC, "no space left on device"),
        OSError(errno.EIO, "input/output error"),
        OSError(errno.EMFILE, "too many open files"),
        SystemExit(1),
        KeyboardInterrupt(),
        GeneratorExit(),
    ],
    ids=repr,
)
def test_local_failure_stops_server_and_later_commands_have_unknown_outcome(error):
    running = Running(Raising(error))

    given = running.apply(b"a", b"bad", b"c")
    behind = running.apply(b"d", first=4)

    stopped = running.joined()
    assert isinstance(stopped, FSMFailedError)
    assert stopped.__cause__ is error
    assert given[0].result(WAIT_TIMEOUT) == b"A"
    assert isinstance(given[1].exception(WAIT_TIMEOUT), FSMFailedError)
    for future in (given[2], behind[0]):
        failed = future.exception(WAIT_TIMEOUT)
        assert isinstance(failed, RaftShutdownError)
        assert failed.outcome_unknown
    assert running.runner.applied.index == 1


def test_is_fatal_can_make_application_error_stop_server():
    class Strict(Raising):
        def is_fatal(self, error):
            return True

    running = Running(Strict(ValueError("diverged")))

    assert isinstance(running.apply(b"bad")[0].exception(WAIT_TIMEOUT), FSMFailedError)
    assert isinstance(running.joined(), FSMFailedError)


def test_is_fatal_can_make_a_memory_error_a_result():
    class Lenient(Raising):
        def is_fatal(self, error):
            return False

    running = Running(Lenient(MemoryError()))

    assert isinstance(running.apply(b"bad")[0].exception(WAIT_TIMEOUT), MemoryError)
    assert running.end() is None


def test_an_is_fatal_that_raises_stops_the_server():
    class Broken(Raising):
        def is_fatal(self, error):
            raise ZeroDivisionError

    running = Running(Broken(ValueError()))
    given = running.apply(b"bad")

    assert isinstance(running.joined(), FSMFailedError)
    assert isinstance(given[0].exception(WAIT_TIMEOUT), FSMFailedError)


# -- batching --


def test_batching_fsm_receives_adjacent_commands_together():
    running = Running(Batching())
    logs = [*commands(b"a", b"b"), Log(3, 1, LogType.BARRIER), *commands(b"c", first=4)]
    given = futures(4)

    running.runner.committed(logs, given)

    assert [f.result(WAIT_TIMEOUT) for f in given] == [b"A", b"B", None, b"C"]
    assert running.fsm.batches == [[1, 2], [4]]
    running.end()


def test_batching_fsm_never_receives_empty_batch():
    running = Running(Batching())
    given = futures(1)

    running.runner.committed([Log(1, 1, LogType.NOOP)], given)

    given[0].result(WAIT_TIMEOUT)
    assert running.fsm.batches == []
    running.end()


def test_exception_in_batch_results_fails_its_command():
    error = ValueError("no money")
    running = Running(Batching(lambda logs: [1, error, 3]))

    given = running.apply(b"a", b"b", b"c")

    assert given[0].result(WAIT_TIMEOUT) == 1
    assert given[1].exception(WAIT_TIMEOUT) is error
    assert given[2].result(WAIT_TIMEOUT) == 3
    assert running.end() is None


@pytest.mark.parametrize(
    "results",
    [
        lambda logs: [1],
        lambda logs: [1, 2, 3],
        lambda logs: None,
        lambda logs: (result for result in "ab"),
        lambda logs: 1 / 0,
        lambda logs: [1, MemoryError()],
        lambda logs: [SystemExit(), 2],
    ],
    ids=["too few", "too many", "none", "a generator", "raising", "memory error", "system exit"],
)
def test_invalid_batch_result_stops_server_and_completes_all_futures(results):
    running = Running(Batching(results))

    given = running.apply(b"a", b"b")

    assert isinstance(running.joined(), FSMFailedError)
    assert all(f.done() for f in given)


@pytest.mark.parametrize("results", [lambda logs: [], lambda logs: None, lambda logs: 1 / 0])
@pytest.mark.parametrize("count", [1, 3])
def test_a_failed_batch_names_its_range(results, count):
    running = Running(Batching(results))
    running.apply(*[b"a"] * count)
    assert (f"batch of entries 1 to {count}" in str(running.joined())) == (count > 1)


@pytest.mark.parametrize("fatal", [MemoryError, SystemExit])
def test_commands_before_a_fatal_batch_result_receive_their_results_first(fatal):
    error, given, order = ValueError("no money"), futures(4), []
    running = Running(Batching(lambda logs: (1, error, fatal(), 4)))
    for future in given:
        future.add_done_callback(lambda done: order.append(id(done)))

    running.runner.committed(commands(b"a", b"b", b"c", b"d"), given)

    failure = running.joined()
    assert "FSM.apply_batch failed at entry 3" in str(failure)
    assert (given[0].result(0), given[1].exception(0), given[2].exception(0)) == (1, error, failure)
    assert given[3].exception(0).outcome_unknown
    assert order == [id(future) for future in given]
    assert running.runner.applied.index == 2


def test_a_batch_keeps_its_results_if_the_next_batch_raises():
    running = Running(Batching(lambda logs: [2 / (3 - log.index) for log in logs]))
    given = futures(3)

    running.runner.committed([*commands(b"a"), Log(2, 1, LogType.BARRIER), *commands(b"b", first=3)], given)

    assert running.joined() is given[2].exception(WAIT_TIMEOUT)
    assert [future.result(0) for future in given[:2]] == [1, None]
    assert running.runner.applied.index == 2


def test_a_fatal_batch_result_on_disk_commits_and_acknowledges_nothing(tmp_path):
    commits, given = [], futures(2)
    fsm = Batching(lambda logs: [1, MemoryError()])
    fsm.commit = commits.append
    disk = DiskFsm(RUNTIME, fsm, str(tmp_path))
    runner = FsmRunner(RUNTIME, "n1", fsm, node_log(""), lambda: None, fail_futures_inline, disk=disk)
    runner.committed(commands(b"a", b"b"), given)

    assert in_thread(runner.run)() is given[1].exception(WAIT_TIMEOUT)
    assert given[0].exception(0).outcome_unknown
    assert (commits, runner.applied.index) == ([], 0)


def test_a_batching_fsm_whose_is_fatal_raises_stops_the_server():
    class Broken(Batching):
        def is_fatal(self, error):
            raise ZeroDivisionError

    running = Running(Broken(lambda logs: [ValueError()]))
    given = running.apply(b"a")

    assert isinstance(running.joined(), FSMFailedError)
    assert isinstance(given[0].exception(WAIT_TIMEOUT), FSMFailedError)


# -- configurations --


class Configured(RecordingFSM, ConfigurationStore):
    def __init__(self):
        super().__init__()
        self.configurations = []

    def store_configuration(self, index, configuration):
        self.configurations.append((index, configuration, len(self.applied)))


def configuration_entry(index):
    return Log(index, 1, LogType.CONFIGURATION, encode_configuration(voters("n1")))


def test_configuration_store_receives_configurations_in_log_order():
    running = Running(Configured())
    given = futures(3)

    running.runner.committed([*commands(b"a"), configuration_entry(2), *commands(b"b", first=3)], given)

    given[2].result(WAIT_TIMEOUT)
    assert running.fsm.configurations == [(2, voters("n1"), 1)]
    running.end()


def test_plain_fsm_does_not_receive_configurations():
    running = Running(RecordingFSM())
    given = futures(1)

    running.runner.committed([configuration_entry(1)], given)

    assert given[0].result(WAIT_TIMEOUT) is None
    running.end()


def test_a_store_configuration_that_raises_stops_the_server():
    class Broken(Configured):
        def store_configuration(self, index, configuration):
            raise ValueError

    running = Running(Broken())
    running.runner.committed([configuration_entry(1)], futures(1))

    stopped = running.joined()
    assert isinstance(stopped, FSMFailedError)
    assert "store_configuration" in str(stopped)


# -- snapshots that replace the state --


def snapshot_of(index, state=b"state"):
    return SnapshotMeta(f"up-to-{index}", index, 1, voters("n1"), 1, len(state)), lambda: io.BytesIO(state)


def pruned():
    raise CorruptStoreError("no such snapshot")


def test_command_superseded_by_snapshot_has_unknown_outcome():
    log = node_log("11111")
    running = Running(Stuck(), log)
    running.apply(b"busy")
    assert running.fsm.entered.wait(WAIT_TIMEOUT)
    [replaced] = running.apply(b"replaced", first=4)
    log.reset(LogPosition(2, 100))
    running.runner.restore(*snapshot_of(100))
    running.fsm.leave.set()

    error = replaced.exception(WAIT_TIMEOUT)

    assert type(error) is OutcomeUnknownError
    eventually(lambda: running.runner.applied.index == 100, "the snapshot is restored")
    assert running.end() is None


def test_membership_change_superseded_by_snapshot_succeeds():
    """The change is committed, which is all that its caller waits for."""
    log = node_log("11111")
    running = Running(Stuck(), log)
    running.apply(b"busy")
    assert running.fsm.entered.wait(WAIT_TIMEOUT)
    change = Log(4, 1, LogType.CONFIGURATION, encode_configuration(voters("n1", "n2")))
    [future] = futures(1)
    running.runner.committed([change], [future])
    log.reset(LogPosition(2, 100))
    running.runner.restore(*snapshot_of(100))
    running.fsm.leave.set()

    assert future.result(WAIT_TIMEOUT) is None
    assert running.end() is None


@pytest.mark.parametrize("asked_first", [True, False])
def test_read_superseded_by_restore_requests_new_read_index(asked_first):
    """The snapshot may come from an uncommitted user restore. Only the leader knows when it commits."""
    log, again = node_log("1"), []
    running = Running(RecordingFSM(), log)
    running.runner.reads.retry_with(again.extend)
    old, new = futures(2)
    log.reset(LogPosition(1, 100))
    if asked_first:
        running.runner.read_at(99, [old])
    running.runner.restore(*snapshot_of(100))
    if not asked_first:
        running.runner.read_at(99, [old])
    running.runner.read_at(100, [new])

    assert new.result(WAIT_TIMEOUT) == 100
    assert again == [old]
    assert running.end() is None


def test_only_newer_of_two_pending_snapshots_is_opened():
    log = node_log("1")
    running = Running(Stuck(), log)
    running.apply(b"busy")
    assert running.fsm.entered.wait(WAIT_TIMEOUT)
    for index, kept in ((50, False), (100, True)):
        meta, opener = snapshot_of(index)
        log.reset(LogPosition(1, index))
        running.runner.restore(meta, opener if kept else pruned)  # the store keeps the newest one only
    running.fsm.leave.set()

    eventually(
        lambda: running.runner.applied.index == 100 or running.runner.status.stopping,
        "the newer snapshot is restored",
    )
    assert running.end() is None


def test_missing_snapshot_raises_storage_error_not_fsm_error():
    def gone():
        raise RaftError("there is no such snapshot, or no longer")

    running = Running(RecordingFSM(), node_log("1"))

    running.runner.restore(snapshot_of(100)[0], gone)

    eventually(lambda: running.runner.status.stopping, "the runner stops")
    failure = running.end()
    assert type(failure) is StorageError
    assert "Restart the server" in str(failure)


# -- stopping --


def test_stop_during_batch_finishes_current_entry_and_fails_the_rest():
    running = Running(Stuck())
    given = running.apply(b"a", b"b", b"c")
    behind = running.apply(b"d", first=4)
    assert running.fsm.entered.wait(WAIT_TIMEOUT)

    running.runner.stop()
    running.fsm.leave.set()

    assert running.joined() is None
    assert given[0].result(WAIT_TIMEOUT) == b"A"
    for future in [*given[1:], *behind]:
        error = future.exception(WAIT_TIMEOUT)
        assert isinstance(error, RaftShutdownError)
        assert error.outcome_unknown
    assert indexes(running.fsm.applied) == [1]


def test_entries_committed_after_stop_fail_immediately():
    running = Running(RecordingFSM())
    running.end()

    given = running.apply(b"a")

    assert isinstance(given[0].exception(0), RaftShutdownError)


@pytest.mark.parametrize("drain", [False, True])
def test_abandoning_stuck_thread_fails_pending_futures_and_ignores_late_result(drain):
    running = Running(Stuck())
    given = running.apply(b"a", b"b")
    behind = running.apply(b"c", first=3)
    assert running.fsm.entered.wait(WAIT_TIMEOUT)
    assert running.runner.user_code.name == "FSM.apply"

    running.runner.stop(drain)
    running.runner.abandon()

    errors = [future.exception(0) for future in [*given, *behind]]
    assert all(isinstance(error, RaftShutdownError) and error.outcome_unknown for error in errors)
    running.fsm.leave.set()
    assert running.joined() is None
    assert given[0].exception(0) is errors[0]


def test_abandoning_thread_stuck_in_read_callback_fails_other_reads():
    reads = [IndexFuture(RUNTIME) for _ in range(3)]
    entered, leave = threading.Event(), threading.Event()
    reads[0].add_done_callback(lambda _: (entered.set(), leave.wait(WAIT_TIMEOUT)))
    running = Running(RecordingFSM())
    running.runner.read_at(0, reads)
    assert entered.wait(WAIT_TIMEOUT)

    running.runner.abandon()

    for read in reads[1:]:
        assert isinstance(read.exception(WAIT_TIMEOUT), RaftShutdownError)
    leave.set()
    running.end()


def failing(logs):
    results = [log.data for log in logs]
    try:
        raise ValueError("no")
    except ValueError as error:
        return [error, *results[1:]]


@pytest.mark.parametrize(
    "fsm", [Raising(ValueError("no")), Batching(failing)], ids=["one by one", "in batches"]
)
def test_retained_error_does_not_keep_other_futures_alive(fsm):
    """Otherwise a list of failed jobs would retain the entire batch of each job."""
    running = Running(fsm)
    bad, other, last = running.apply(b"bad", b"x", b"y")
    error = bad.exception(WAIT_TIMEOUT)
    last.result(WAIT_TIMEOUT)
    running.end()

    other = weakref.ref(other)
    gc.collect()

    assert other() is None
    assert error.__traceback__ is not None


def test_unreadable_log_stops_server():
    log = node_log("111")
    log._store.get_logs = lambda *a: 1 / 0
    running = Running(RecordingFSM(), log)

    running.runner.committed_up_to(3)

    assert isinstance(running.joined(), NodeFailedError)
    assert running.runner.status.stopping
