"""How read functions and callbacks are called, and what is reported about a slow one."""

from functools import partial
from operator import attrgetter

import pytest

from pyraft import ConfigError, RaftFuture
from tests.support.read_scripts import TIMEOUT


def test_function_gets_the_state_machine_only_if_it_needs_an_argument(script):
    cluster = script(1)
    data = cluster.servers["n1"].fsm.data
    for function in (lambda fsm: fsm.data, attrgetter("data"), lambda own=data: own, lambda **_: data):
        assert cluster["n1"].read(function).result(TIMEOUT) == data
    assert cluster["n1"].read(partial(lambda fsm=None: fsm.data)).result(TIMEOUT) == data
    with pytest.raises(KeyError) as raised:
        cluster["n1"].read(lambda: data["missing"]).result(TIMEOUT)
    names = [entry.name for entry in raised.traceback]
    assert names[-1] == "<lambda>" and "try_set_result" not in names


def test_function_that_would_read_later_is_rejected(script):
    async def stream():
        yield

    raft, generator = script(1)["n1"], (number for number in range(1))
    for function in (None, stream):
        with pytest.raises(ConfigError):
            raft.read(function)
    for function in (lambda: generator, lambda: stream()):
        assert isinstance(raft.read(function).exception(TIMEOUT), ConfigError)
    assert not list(generator)


@pytest.mark.parametrize("path", ["direct", "lease"])
def test_slow_function_is_reported_and_an_expired_one_is_never_called(script, path, caplog, monkeypatch):
    monkeypatch.setattr("pyraft.core.reads.reader._SLOW_READ_SECONDS", 0.1)
    cluster, called = script(1, path), []
    raft, runner = cluster["n1"], cluster["n1"]._node.context.fsm

    def dawdle():
        cluster.scheduler.sleep(0.25)

    def warnings():
        return caplog.text.count("dawdle passed to read() has been running for 0 s")

    cluster.hold("n1-fsm")
    slow = raft.read(dawdle)
    cluster.run(0.02)
    cluster.release("n1-fsm")
    behind = [raft.read(lambda: None), raft.read_index(TIMEOUT)]
    cluster.run(0.09)
    assert warnings() == 0 and "read()" in runner.status.current_call
    cluster.run(0.4)
    assert warnings() == 1 and "read()" not in runner.status.current_call
    assert all(read.done() for read in (slow, *behind))

    running, expired = raft.read(dawdle, 0.07), raft.read(called.append, 0.07)
    cluster.run(0.3)
    assert "has not returned yet" in str(running.exception(0))
    assert "has not applied it yet" in str(expired.exception(0)) and not called


def test_reads_of_a_single_voter_complete_on_the_fsm_thread(script):
    cluster = script(1)
    cluster.hold("n1-main", "n1-read")
    for _ in range(2):
        read = cluster["n1"].read_index()
        assert not read.done(), "a coroutine that reads in a loop would never yield"
        read.result(TIMEOUT)


def test_callback_that_is_added_while_the_read_completes_is_called(script, monkeypatch):
    cluster, called = script(2), []
    finish = RaftFuture.try_finish_quietly

    def add_callback_first(future, *outcome):
        monkeypatch.undo()
        future.add_done_callback(called.append)
        return finish(future, *outcome)

    monkeypatch.setattr(RaftFuture, "try_finish_quietly", add_callback_first)
    read = cluster["n1"].read_index()
    cluster.settle()
    assert called == [read]


def test_slow_function_without_a_name_is_reported_while_more_reads_arrive(script, caplog, monkeypatch):
    monkeypatch.setattr("pyraft.core.reads.reader._SLOW_READ_SECONDS", 0.1)
    cluster = script(1, "lease")
    function = partial(lambda: cluster.scheduler.sleep(0.25))
    cluster["n1"].read(function)
    for _ in range(5):
        cluster.run(0.06)
        cluster["n1"].read(lambda: None)
    assert f"{function!r} passed to read() has been running" in caplog.text


def test_each_function_of_a_batch_counts_as_progress(script):
    cluster = script(1, "lease")
    runner = cluster["n1"]._node.context.fsm
    cluster.hold("n1-read")
    first, second = (cluster["n1"].read(lambda: runner.status.position) for _ in range(2))
    cluster.release("n1-read")
    assert first.result(0) != second.result(0), "a busy state machine would look stuck"
