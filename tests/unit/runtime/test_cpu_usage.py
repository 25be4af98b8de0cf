"""Samples of real threads."""

import gc
import sys
import threading

import pytest

from pyraft.runtime import ThreadSignal, ThreadTask, cpu_usage
from pyraft.runtime.cpu_usage import Sampler, UserCode, thread_cpu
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
            ThreadTask("during", lambda: UserCode().call("during", gc.collect)).join()

    ThreadTask("before", lambda: UserCode().call("before", int)).join()
    sample = Sampler().wait(Collecting(), 0)

    assert {call.method for call in sample.calls} & {"before", "during"} == {"during"}
    assert sample.has_collected
    assert threading.current_thread().name in dict(sample.threads)


@pytest.mark.skipif(sys.platform != "linux", reason="requires the CPU clocks of other threads")
def test_thread_that_cannot_be_inspected_hides_no_other(monkeypatch):
    odd = threading.Thread()
    odd._initialized = False
    monkeypatch.setattr(threading, "enumerate", lambda: [odd, threading.current_thread()])
    assert dict(Sampler().wait(ThreadSignal(), 0).threads).keys() == {threading.current_thread().name}


@pytest.mark.skipif(sys.platform != "linux", reason="requires the CPU clocks of other threads")
def test_clocks_are_read_only_after_the_process_has_computed(monkeypatch):
    signal, used = ThreadSignal(), iter([0, 0, 100, 100])
    signal.set()
    monkeypatch.setattr(cpu_usage, "_SECONDS_PER_THREAD", 1e-12)
    mine = threading.get_ident()
    monkeypatch.setattr("time.process_time", lambda: next(used) if threading.get_ident() == mine else 0)
    sampler = Sampler()
    samples = [sampler.wait(signal, 1000) for _ in range(3)]
    assert [(sample.cpu, bool(sample.threads)) for sample in samples] == [(0, False), (100, True), (0, False)]


def test_punctual_timer_does_not_read_the_clocks_of_many_threads(monkeypatch):
    monkeypatch.setattr(cpu_usage, "_SECONDS_PER_THREAD", 1000)
    signal = ThreadSignal()
    signal.set()
    assert not Sampler().wait(signal, 1000).threads
