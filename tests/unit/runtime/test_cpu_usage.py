"""Samples of real threads."""

import gc
import sys
import threading

import pytest

from pyraft.runtime import ThreadSignal, ThreadTask, cpu_usage
from pyraft.runtime.cpu_usage import Sampler, thread_cpu, timed_call
from tests.support.clusters import eventually


def test_exited_thread_has_no_clock():
    thread = threading.Thread()
    assert thread_cpu(thread.native_id) is None
    thread.start()
    thread.join()
    eventually(lambda: thread_cpu(thread.native_id) is None)


@pytest.mark.skipif(sys.platform != "linux", reason="requires the CPU clocks of other threads")
def test_sample_has_the_calls_threads_and_collections_of_its_wait():
    class Collecting(ThreadSignal):
        def wait(self, timeout=None):
            ThreadTask("during", lambda: timed_call("during", gc.collect)).join()

    ThreadTask("before", lambda: timed_call("before", int)).join()
    sample = Sampler().wait(Collecting(), 0)

    assert {call.method for call in sample.calls} & {"before", "during"} == {"during"}
    assert sample.has_collected
    assert threading.current_thread().name in dict(sample.threads)


def test_punctual_timer_does_not_read_the_clocks_of_many_threads(monkeypatch):
    monkeypatch.setattr(cpu_usage, "_SECONDS_PER_THREAD", 1000)
    signal = ThreadSignal()
    signal.set()
    assert not Sampler().wait(signal, 1000).threads
