"""Tests for the notify thread, which completes futures in order on behalf of the main thread."""

import threading

from pyraft.core.apply.notifier import Notifier
from pyraft.errors import NotLeaderError
from pyraft.futures import RaftFuture
from pyraft.runtime.threads import ThreadRuntime
from tests.support.clusters import WAIT_TIMEOUT

RUNTIME = ThreadRuntime()


def started():
    notifier = Notifier(RUNTIME, "n1")
    return notifier, RUNTIME.spawn("pyraft-n1-notify", notifier.run)


def test_callbacks_run_on_notify_thread_in_submission_order():
    notifier, task = started()
    called = []
    for number in range(3):
        future = RaftFuture(RUNTIME)
        future.add_done_callback(
            lambda f, number=number: called.append((number, f.result(), threading.current_thread().name))
        )
        notifier.resolve(future, number * 10)

    notifier.stop()
    assert task.join(WAIT_TIMEOUT)

    assert called == [(n, n * 10, "pyraft-n1-notify") for n in range(3)]


def test_each_failed_future_gets_its_own_error():
    notifier, task = started()
    futures = [RaftFuture(RUNTIME) for _ in range(3)]

    notifier.fail(futures, lambda: NotLeaderError("n1"))
    notifier.stop()
    assert task.join(WAIT_TIMEOUT)

    errors = [f.exception() for f in futures]
    assert all(isinstance(error, NotLeaderError) for error in errors)
    assert len({id(error) for error in errors}) == 3


def test_completed_future_keeps_its_outcome():
    notifier, task = started()
    future = RaftFuture(RUNTIME)
    future.set_result("first")

    notifier.fail([future], lambda: NotLeaderError("n1"))
    notifier.stop()
    assert task.join(WAIT_TIMEOUT)

    assert future.result() == "first"


def test_future_submitted_after_stop_completes_on_calling_thread():
    notifier, task = started()
    notifier.stop()
    assert task.join(WAIT_TIMEOUT)
    future = RaftFuture(RUNTIME)

    notifier.resolve(future, 1)

    assert future.result() == 1


def test_abandoning_stuck_thread_completes_pending_futures():
    notifier, task = started()
    entered, leave = threading.Event(), threading.Event()
    stuck, behind = RaftFuture(RUNTIME), RaftFuture(RUNTIME)
    stuck.add_done_callback(lambda _: (entered.set(), leave.wait(WAIT_TIMEOUT)))
    notifier.resolve(stuck, 1)
    notifier.resolve(behind, 2)
    notifier.stop()
    assert entered.wait(WAIT_TIMEOUT)

    notifier.abandon()

    assert behind.result() == 2
    leave.set()
    assert task.join(WAIT_TIMEOUT)
