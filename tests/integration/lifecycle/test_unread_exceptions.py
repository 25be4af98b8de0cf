"""Tests that an exception raised by the FSM for a command is logged if no caller retrieves it."""

import gc
import logging
import subprocess
import sys
import textwrap

import pytest

from pyraft import BatchingFSM
from pyraft.testing import local_cluster
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, eventually

WARNING_TEXT = "the exception was never retrieved"


class RaisingFSM(Recorder):
    """An FSM that raises for every command."""

    def apply(self, log):
        raise ValueError("the stock is empty")


class RaisingBatchFSM(Recorder, BatchingFSM):
    def apply_batch(self, logs):
        return [ValueError("the stock is empty") for _ in logs]


@pytest.fixture(autouse=True)
def no_collector():
    """Disable the garbage collector. Applications may do so too, so the warning must not depend on it."""
    gc.disable()
    yield
    gc.enable()


def warning_records(caplog):
    return [record for record in caplog.records if WARNING_TEXT in record.getMessage()]


@pytest.mark.parametrize("fsm", [RaisingFSM, RaisingBatchFSM])
def test_unread_exceptions_are_counted_and_logged_with_reason(fsm, caplog):
    with local_cluster(fsm, 1) as [raft]:
        for _ in range(7):
            raft.apply(b"sell")

        eventually(lambda: warning_records(caplog), "the warning is logged before shutdown")
        eventually(lambda: raft.metrics()["unread_apply_errors_total"] == 7, "each is counted")
        assert raft.metrics()["apply_errors_total"] == 7
    first = warning_records(caplog)[0]
    assert first.levelno == logging.WARNING
    assert "the stock is empty" in first.getMessage()
    assert first.exc_info[0] is ValueError


@pytest.mark.parametrize("read", ["result", "exception", "response", "callback"])
def test_retrieved_exception_is_not_logged(read, caplog):
    with local_cluster(RaisingFSM, 1) as [raft]:
        future = raft.apply(b"sell")
        if read == "callback":
            future.add_done_callback(lambda done: done.exception())
        eventually(future.done, "the future is done")
        if read in ("result", "exception"):
            with pytest.raises(ValueError, match="stock"):
                raise getattr(future, read)(WAIT_TIMEOUT)
        elif read == "response":
            with pytest.raises(ValueError, match="stock"):
                future.response  # noqa: B018
        del future
        raft.barrier().result(WAIT_TIMEOUT)
        assert raft.metrics()["apply_errors_total"] == 1
        assert raft.metrics()["unread_apply_errors_total"] == 0
    assert not warning_records(caplog)


def test_future_dropped_after_shutdown_is_logged(caplog):
    with local_cluster(RaisingFSM, 1) as [raft]:
        future = raft.apply(b"sell")
        eventually(future.done, "the future is done")
    assert not warning_records(caplog)

    del future

    assert len(warning_records(caplog)) == 1


def test_followers_count_fsm_exceptions():
    with Cluster(fsm=RaisingFSM) as cluster:
        leader = cluster.start().leader()
        assert isinstance(leader.raft.apply(b"sell").exception(WAIT_TIMEOUT), ValueError)
        for member in cluster.members.values():
            eventually(
                lambda raft=member.raft: raft.metrics()["apply_errors_total"] == 1, f"{member.id} counts"
            )


def test_unread_exception_at_interpreter_exit_is_printed_once(tmp_path):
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
    assert ran.stderr.count(WARNING_TEXT) == 1
    assert ran.stderr.count("Traceback") == 1
    assert "Exception ignored" not in ran.stderr
