"""Tests for state machines that raise, return invalid results, or fail for reasons local to one server."""

import errno
import os
import threading

import pytest

from pyraft import (
    BatchingFSM,
    ConfigurationStore,
    FSMFailedError,
    NodeFailedError,
    RaftShutdownError,
)
from pyraft.testing import local_cluster
from tests.support.clusters import (
    WAIT_TIMEOUT,
    Cluster,
    Recorder,
    assert_no_thread_leak,
    eventually,
    start_single_server,
)


class RejectingFSM(Recorder):
    """An FSM that rejects the same commands on every server."""

    def apply(self, log):
        if log.data.startswith(b"bad"):
            raise LookupError(log.data)
        return super().apply(log)


def test_fsm_exception_is_command_result_and_all_servers_continue():
    with Cluster(fsm=RejectingFSM) as cluster:
        leader = cluster.start().leader()
        futures = [leader.raft.apply(command) for command in (b"1", b"bad 2", b"3", b"bad 4", b"5")]

        assert [future.exception(timeout=WAIT_TIMEOUT) is None for future in futures] == [True, False] * 2 + [
            True
        ]
        assert [futures[n].result(timeout=0) for n in (0, 2, 4)] == [1, 2, 3]
        with pytest.raises(LookupError) as raised:
            futures[1].result(timeout=0)
        assert raised.value.args == (b"bad 2",)
        assert futures[1].index == futures[0].index + 1
        for member in cluster.members.values():
            eventually(lambda fsm=member.fsm: fsm.applied == [b"1", b"3", b"5"], f"{member.id} continued")
            assert member.raft.failure is None


class LocallyFailingFSM(Recorder):
    """An FSM that raises ``failure``, if it is set, for one specific command."""

    failure: BaseException | None = None

    def apply(self, log):
        if log.data == b"fatal" and self.failure is not None:
            raise self.failure
        return super().apply(log)


FATAL = [
    OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)),
    OSError(errno.EIO, os.strerror(errno.EIO)),
    OSError(errno.EMFILE, os.strerror(errno.EMFILE)),
    MemoryError(),
    SystemExit(3),
    KeyboardInterrupt(),
]


@pytest.mark.parametrize("failure", FATAL, ids=repr)
@pytest.mark.parametrize("where", ["leader", "follower"])
def test_server_local_fsm_failure_stops_only_that_server(where, failure):
    with assert_no_thread_leak(), Cluster(fsm=LocallyFailingFSM) as cluster:
        leader = cluster.start().leader()
        cluster.write(3)
        victim = leader if where == "leader" else cluster.followers(of=leader)[0]
        victim.fsm.failure = failure

        future = leader.raft.apply(b"fatal")
        behind = leader.raft.apply(b"behind")
        assert victim.raft.wait_stopped(timeout=WAIT_TIMEOUT)

        stopped = victim.raft.failure
        assert type(stopped) is FSMFailedError
        assert isinstance(stopped, NodeFailedError)
        assert stopped.__cause__ is failure
        for words in ("FSM.apply failed at entry", repr(failure), "restart the server", "applied again"):
            assert words in str(stopped)
        assert b"fatal" not in victim.fsm.applied, "the next entry must not be applied"
        assert b"behind" not in victim.fsm.applied
        if where == "leader":
            assert future.exception(timeout=WAIT_TIMEOUT) is stopped
            # The outcome of this command is unknown; it may or may not be committed.
            assert behind.exception(timeout=WAIT_TIMEOUT) is not None
        else:
            future.result(timeout=WAIT_TIMEOUT)
        victim.raft.shutdown().result(timeout=WAIT_TIMEOUT)
        cluster.write(3, among=[id for id in cluster.members if id != victim.id])

        # After a restart with a new FSM that does not fail, the server applies the entry again.
        cluster.start(victim.id)
        cluster.check_nothing_lost()
        eventually(lambda: b"fatal" in victim.fsm.applied, "the entry was applied after all")


@pytest.mark.parametrize("fatal", [True, False], ids=["fatal", "not fatal"])
def test_is_fatal_decides_whether_server_stops(fatal):
    class Deciding(LocallyFailingFSM):
        def is_fatal(self, error):
            return fatal

    fsm = Deciding()
    fsm.failure = ValueError("mine") if fatal else OSError(errno.EIO, "mine")
    with local_cluster(lambda: fsm, 1) as [raft]:
        error = raft.apply(b"fatal").exception(timeout=WAIT_TIMEOUT)

        if fatal:
            assert type(error) is FSMFailedError
            assert error.__cause__ is fsm.failure
            assert raft.wait_stopped(timeout=WAIT_TIMEOUT)
        else:
            assert error is fsm.failure
            assert raft.apply(b"next").result(timeout=WAIT_TIMEOUT) == 1


def test_fatal_error_has_its_cause_when_the_future_completes():
    class Failing(Recorder):
        def apply(self, log):
            may_fail.wait(WAIT_TIMEOUT)
            raise failure

    may_fail, failure, causes = threading.Event(), MemoryError(), []
    with local_cluster(Failing, 1) as [raft]:
        raft.apply(b"x").add_done_callback(lambda future: causes.append(future.exception().__cause__))
        may_fail.set()
        assert raft.wait_stopped(timeout=WAIT_TIMEOUT)
    assert causes == [failure]


def test_exception_in_is_fatal_stops_server():
    class BrokenIsFatal(LocallyFailingFSM):
        def is_fatal(self, error):
            raise RuntimeError("is_fatal itself")

    fsm = BrokenIsFatal()
    fsm.failure = ValueError("mine")
    raft = start_single_server(fsm)
    error = raft.apply(b"fatal").exception(timeout=WAIT_TIMEOUT)
    assert type(error) is FSMFailedError
    assert "is_fatal itself" in str(error)
    assert raft.wait_stopped(timeout=WAIT_TIMEOUT)
    assert raft.failure is error


class Batching(BatchingFSM):
    def __init__(self, batch):
        self.applied = []
        self._batch = batch

    def apply_batch(self, logs):
        results = self._batch(logs)
        self.applied += [log.data for log in logs]
        return results

    def snapshot(self):
        return b""

    def restore(self, source):
        pass


def test_batch_results_may_contain_exceptions():
    fsm = Batching(lambda logs: [LookupError(log.data) if log.data == b"bad" else log.data for log in logs])
    with local_cluster(lambda: fsm, 1) as [raft]:
        futures = [raft.apply(command) for command in (b"1", b"bad", b"3")]
        assert [type(future.exception(timeout=WAIT_TIMEOUT)) for future in futures] == [
            type(None),
            LookupError,
            type(None),
        ]
        assert futures[2].result(timeout=0) == b"3"
        assert raft.failure is None


def _raise(error):
    raise error


BAD_BATCHES = {
    "raises": (lambda logs: _raise(ValueError("mine")), ["ValueError('mine')"]),
    "one result too few": (lambda logs: [], ["given 1 commands", "returned 0 results"]),
    "one result too many": (lambda logs: [None] * (len(logs) + 1), ["returned 2 results"]),
    "no list": (lambda logs: None, ["must return a list with one result per command, got NoneType"]),
    "a fatal error as a value": (lambda logs: [MemoryError("here")] * len(logs), ["MemoryError('here')"]),
}


@pytest.mark.parametrize("kind", BAD_BATCHES)
def test_invalid_batch_result_stops_server(kind):
    batch, words = BAD_BATCHES[kind]
    raft = start_single_server(Batching(batch))
    future = raft.apply(b"x")
    error = future.exception(timeout=WAIT_TIMEOUT)

    assert type(error) is FSMFailedError
    for word in ("apply_batch", *words):
        assert word in str(error)
    assert raft.wait_stopped(timeout=WAIT_TIMEOUT)
    assert raft.failure is error
    raft.shutdown().result(timeout=WAIT_TIMEOUT)


def test_exception_in_store_configuration_stops_server():
    class Failing(Recorder, ConfigurationStore):
        def store_configuration(self, index, configuration):
            raise ValueError("mine")

    with Cluster(["n1"], fsm=Failing) as cluster:
        raft = cluster.start("n1").members["n1"].raft
        assert raft.wait_stopped(timeout=WAIT_TIMEOUT)
        assert type(raft.failure) is FSMFailedError
        assert "FSM.store_configuration failed at entry 1" in str(raft.failure)
        error = raft.apply(b"x").exception(timeout=0)
        assert type(error) is RaftShutdownError
        assert error.__cause__ is raft.failure
