"""An exception that the state machine answered a command with, and that nobody looks at, leaves a trace."""

from __future__ import annotations

import gc
import logging
import subprocess
import sys
import textwrap

import pytest

from pyraft import BatchingFSM
from tests.support.clusters import PATIENCE, Cluster, Recorder, alone, eventually

SAID = "the exception was never retrieved"


class Empty(Recorder):
    """Has nothing to sell."""

    def apply(self, log):
        raise ValueError("the stock is empty")


class EmptyInBatches(Recorder, BatchingFSM):
    def apply_batch(self, logs):
        return [ValueError("the stock is empty") for _ in logs]


@pytest.fixture(autouse=True)
def no_collector():
    """What is said must not wait for the garbage collector, which a program may have switched off."""
    gc.disable()
    yield
    gc.enable()


def said(caplog):
    return [record for record in caplog.records if SAID in record.getMessage()]


@pytest.mark.parametrize("fsm", [Empty, EmptyInBatches])
def test_commands_that_raised_and_that_nobody_looks_at_are_counted_and_one_line_has_the_reason(fsm, caplog):
    with alone(fsm()) as raft:
        for _ in range(7):
            raft.apply(b"sell")

        eventually(lambda: said(caplog), "it says so while it runs")
        eventually(lambda: raft.metrics()["unread_apply_errors_total"] == 7, "each is counted")
        assert raft.metrics()["apply_errors_total"] == 7
    first = said(caplog)[0]
    assert first.levelno == logging.WARNING
    assert "the stock is empty" in first.getMessage()
    assert first.exc_info[0] is ValueError


@pytest.mark.parametrize("read", ["result", "exception", "response", "callback"])
def test_an_exception_that_somebody_looked_at_is_not_complained_of(read, caplog):
    with alone(Empty()) as raft:
        future = raft.apply(b"sell")
        if read == "callback":
            future.add_done_callback(lambda done: done.exception())
        eventually(future.done, "it is answered")
        if read in ("result", "exception"):
            with pytest.raises(ValueError, match="stock"):
                raise getattr(future, read)(PATIENCE)
        elif read == "response":
            with pytest.raises(ValueError, match="stock"):
                future.response  # noqa: B018
        del future
        raft.barrier().result(PATIENCE)
        assert raft.metrics()["apply_errors_total"] == 1
        assert raft.metrics()["unread_apply_errors_total"] == 0
    assert not said(caplog)


def test_a_future_that_is_dropped_after_the_server_has_ended_is_told_of_too(caplog):
    with alone(Empty()) as raft:
        future = raft.apply(b"sell")
        eventually(future.done, "it is answered")
    assert not said(caplog)

    del future

    assert len(said(caplog)) == 1


def test_followers_count_what_their_state_machines_raise():
    with Cluster(fsm=Empty) as cluster:
        leader = cluster.start().leader()
        assert isinstance(leader.raft.apply(b"sell").exception(PATIENCE), ValueError)
        for member in cluster.members.values():
            eventually(
                lambda raft=member.raft: raft.metrics()["apply_errors_total"] == 1, f"{member.id} counts"
            )


def test_a_program_that_ends_with_an_unread_exception_prints_it_once_and_nothing_else(tmp_path):
    program = f"""
        import logging
        from pyraft import FSM, Raft
        from pyraft.transport import InmemNetwork, InmemTransport

        class Stock(FSM):
            def apply(self, log): raise ValueError("the stock is empty")
            def snapshot(self): return b""
            def restore(self, source): source.read()

        logging.basicConfig()
        transport = InmemTransport(InmemNetwork(), "n1")
        with Raft.open({str(tmp_path)!r}, id="n1", fsm=Stock(), transport=transport, bootstrap={{"n1": "n1"}}) as raft:
            raft.wait_for_leader(30)
            kept = raft.apply(b"sell")  # until the interpreter ends
            raft.barrier().result(30)
        """
    ran = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)], capture_output=True, text=True, timeout=60
    )

    assert ran.returncode == 0
    assert ran.stderr.count(SAID) == 1
    assert ran.stderr.count("Traceback") == 1
    assert "Exception ignored" not in ran.stderr
