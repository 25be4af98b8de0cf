"""Telling busy threads from idle pools. These tests fail when Python changes a detail that this relies on."""

import multiprocessing
import queue
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from pyraft._program.busy_threads import BusyThreads, may_be_idle
from tests.support.clusters import WAIT_TIMEOUT, eventually


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def busy(stack):
    """Return a function that returns the busy threads, except for those of earlier tests."""
    threads, earlier = stack.enter_context(BusyThreads()), set(threading.enumerate())
    return lambda seconds=0: threads.wait(seconds, earlier)


def test_a_plain_thread_is_busy_until_it_ends_unless_it_is_a_daemon(stack, busy):
    done = threading.Event()
    stack.callback(done.set)
    plain, daemon = (threading.Thread(target=done.wait, daemon=flag) for flag in (False, True))
    plain.start()
    daemon.start()

    assert busy() == {plain}
    assert not may_be_idle(plain)
    done.set()
    assert not busy(WAIT_TIMEOUT)


@pytest.mark.parametrize("place", ["job in C", "job that waits for a queue", "callback", "initializer"])
def test_a_thread_pool_is_busy_only_while_it_has_work(stack, busy, place):
    lock, inbox, begin = threading.Lock(), queue.Queue(), threading.Event()
    lock.acquire()
    pool = ThreadPoolExecutor(1, initializer=lock.acquire if place == "initializer" else None)
    stack.enter_context(pool)
    with ExitStack() as finish:
        finish.callback(lock.release)
        finish.callback(inbox.put, None)
        job = {"job in C": lock.acquire, "job that waits for a queue": inbox.get}.get(place, begin.wait)
        future = pool.submit(job)
        if place == "callback":
            future.add_done_callback(lambda _: lock.acquire())
        begin.set()
        eventually(lambda: place == "initializer" or future.running() or future.done())

        assert len(busy(0.1)) == 1
    assert not busy(WAIT_TIMEOUT)


def test_an_idle_pool_is_recognized_under_a_tracer_that_wraps_its_threads(stack, busy, monkeypatch):
    with monkeypatch.context() as patch:
        run = threading.Thread.run
        patch.setattr(threading.Thread, "run", lambda thread: run(thread))
        stack.enter_context(ThreadPoolExecutor(1)).submit(int).result()

    assert not busy(WAIT_TIMEOUT)


def test_a_process_pool_is_busy_only_while_it_has_a_job_or_a_callback(stack, busy, tmp_path):
    pool = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
    flag, inside, done = tmp_path / "flag", threading.Event(), threading.Event()
    stack.callback(done.set)
    stack.callback(flag.touch)
    future = pool.submit(
        exec, f"import os, time\nwhile not os.path.exists({str(flag)!r}): time.sleep(0.01)", {}
    )
    future.add_done_callback(lambda _: (inside.set(), done.wait()))

    (manager,) = busy()
    assert not may_be_idle(manager)
    flag.touch()
    assert inside.wait(WAIT_TIMEOUT)
    assert busy() == {manager}
    done.set()
    assert not busy(WAIT_TIMEOUT)
