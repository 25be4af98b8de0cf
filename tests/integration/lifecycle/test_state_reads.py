"""Tests for ``Raft.read``, which runs a function between two commands and is as fresh as ``read_index``."""

import asyncio
import logging
import threading
from functools import partial

import pytest

from pyraft import ConfigError, RaftShutdownError, ReadTimeoutError, ShutdownTimeoutError, WouldDeadlockError
from pyraft.core.reads import reader as read_index
from tests.support.clusters import (
    EXPIRING_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    Recorder,
    eventually,
    start_single_server,
)


class Accounts(Recorder):
    """An FSM that transfers money in two steps and waits for ``gate`` between them."""

    def __init__(self):
        super().__init__()
        self.a, self.b = 100, 0
        self.halfway, self.gate = threading.Event(), threading.Event()
        self.gate.set()

    def apply(self, log):
        self.a -= 1
        self.halfway.set()
        assert self.gate.wait(WAIT_TIMEOUT)
        self.b += 1
        return super().apply(log)


@pytest.fixture
def server():
    fsm = Accounts()
    raft = start_single_server(fsm)
    yield raft, fsm
    fsm.gate.set()
    raft.shutdown().exception(WAIT_TIMEOUT)


def test_read_never_sees_partially_applied_command(server):
    raft, fsm = server
    fsm.gate.clear()
    written = raft.apply(b"move")
    assert fsm.halfway.wait(WAIT_TIMEOUT)
    seen = raft.read(lambda fsm: (fsm.a, fsm.b), timeout=WAIT_TIMEOUT)
    assert not seen.done()

    fsm.gate.set()

    assert seen.result(WAIT_TIMEOUT) == (99, 1)
    assert written.done()


def test_read_on_every_member_sees_acknowledged_writes():
    with Cluster(["n1", "n2", "n3"]) as cluster:
        cluster.start()
        for number in range(1, 4):
            cluster.leader().raft.apply(b"%d" % number).result(WAIT_TIMEOUT)
            for member in cluster.members.values():
                assert (
                    member.raft.read(lambda fsm: len(fsm.applied), WAIT_TIMEOUT).result(WAIT_TIMEOUT)
                    == number
                )


def test_read_accepts_callables_with_or_without_fsm_argument(server):
    raft, fsm = server
    names = ["a", "b"]

    assert raft.read(lambda: fsm.a).result(WAIT_TIMEOUT) == 100
    assert [raft.read(lambda name=name: getattr(fsm, name)).result(WAIT_TIMEOUT) for name in names] == [
        100,
        0,
    ]
    assert raft.read(type).result(WAIT_TIMEOUT) is Accounts
    assert raft.read(partial(getattr, fsm, "a")).result(WAIT_TIMEOUT) == 100
    assert raft.read(fsm.snapshot).result(WAIT_TIMEOUT) == b""


def test_exception_in_read_function_goes_to_caller_and_server_continues(server):
    raft, _ = server

    with pytest.raises(KeyError, match="'c'"):
        raft.read(lambda fsm: vars(fsm)["c"]).result(WAIT_TIMEOUT)
    assert isinstance(raft.read(lambda: exit(3)).exception(WAIT_TIMEOUT), SystemExit)
    assert isinstance(
        raft.read(lambda fsm: raft.apply(b"").result()).exception(WAIT_TIMEOUT), WouldDeadlockError
    )
    assert raft.apply(b"move").result(WAIT_TIMEOUT) > 0


def test_read_can_be_awaited(server):
    raft, _ = server

    async def client():
        return await asyncio.gather(*(raft.read(lambda fsm, n=n: fsm.a + n) for n in range(5)))

    assert asyncio.run(client()) == [100, 101, 102, 103, 104]


async def coroutine(fsm):
    return fsm.a


def generator(fsm):
    yield fsm.a


@pytest.mark.parametrize("function", [coroutine, generator, 7, None])
def test_coroutine_generator_or_non_callable_is_rejected(server, function):
    with pytest.raises(ConfigError, match=r"read\("):
        server[0].read(function)


@pytest.mark.parametrize("function", [lambda fsm: (n for n in fsm.applied), lambda fsm: coroutine(fsm)])
def test_lazy_result_is_rejected(server, function):
    assert "returned a" in str(server[0].read(function).exception(WAIT_TIMEOUT))


def test_function_of_timed_out_read_is_never_called(server):
    raft, fsm = server
    fsm.gate.clear()
    raft.apply(b"move")
    assert fsm.halfway.wait(WAIT_TIMEOUT)
    called = []

    with pytest.raises(ReadTimeoutError, match="has not applied it yet"):
        raft.read(lambda: called.append(1), timeout=EXPIRING_TIMEOUT).result(WAIT_TIMEOUT)
    fsm.gate.set()
    raft.read(lambda: None).result(WAIT_TIMEOUT)

    assert called == []


def test_blocked_read_function_is_named_in_log_and_shutdown_error(server, monkeypatch, caplog):
    monkeypatch.setattr(read_index, "_SLOW_READ_SECONDS", 0.02)
    raft, _ = server
    gate = threading.Event()

    def endless():
        gate.wait(WAIT_TIMEOUT)

    try:
        with caplog.at_level(logging.WARNING, "pyraft"):
            held_up = raft.read(endless)
            eventually(
                lambda: "endless passed to read() has been running for" in caplog.text,
                "the warning is logged",
            )
        late = raft.read(endless, timeout=0.05)
        assert isinstance(late.exception(WAIT_TIMEOUT), ReadTimeoutError)
        with pytest.raises(ShutdownTimeoutError, match=r"still in a function passed to read\(\)"):
            raft.shutdown(timeout=0.05).result(WAIT_TIMEOUT)
        assert isinstance(held_up.exception(WAIT_TIMEOUT), RaftShutdownError)
    finally:
        gate.set()


def test_timeout_error_reports_that_read_function_is_still_running(server):
    raft, _ = server
    gate = threading.Event()
    try:
        with pytest.raises(ReadTimeoutError, match="has not returned yet"):
            raft.read(lambda: gate.wait(WAIT_TIMEOUT), timeout=EXPIRING_TIMEOUT).result(WAIT_TIMEOUT)
    finally:
        gate.set()
