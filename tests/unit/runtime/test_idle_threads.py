"""Tests that an idle thread keeps no reference to its latest job."""

from weakref import ref

import pytest

from pyraft.client.futures import SerialWorker, Timers
from pyraft.core.apply.notifier import Notifier
from pyraft.futures import RaftFuture
from pyraft.runtime import ThreadRuntime
from pyraft.runtime.executor import DaemonExecutor
from tests.support.clusters import WAIT_TIMEOUT, eventually


@pytest.fixture
def runtime():
    return ThreadRuntime()


def check_future_is_freed(runtime, submit):
    future = RaftFuture(runtime)
    reference = ref(future)
    submit(future)
    del future
    eventually(lambda: reference() is None, "the future is freed")


def test_callback_thread(runtime, request):
    worker = SerialWorker(runtime, "callbacks")
    request.addfinalizer(worker.stop)
    check_future_is_freed(runtime, lambda future: worker.submit(future.done))


def test_timer_thread(runtime, request):
    timers = Timers(runtime)
    request.addfinalizer(timers.stop)
    check_future_is_freed(runtime, lambda future: timers.call_at(0, future.done))
    check_future_is_freed(runtime, lambda future: timers.call_soon(future.done))


def test_executor_thread(runtime):
    with DaemonExecutor(runtime, "executor", 1, idle_seconds=2 * WAIT_TIMEOUT) as executor:
        check_future_is_freed(runtime, lambda future: executor.run_detached(future.done))


def test_notify_thread(runtime, request):
    notifier = Notifier(runtime, "n1")
    runtime.spawn("notify", notifier.run)
    request.addfinalizer(notifier.stop)
    check_future_is_freed(runtime, notifier.resolve)
