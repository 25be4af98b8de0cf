"""The executor under gRPC's server."""

import threading
import time
from queue import SimpleQueue

import pytest

from pyraft.runtime.executor import PatientWorkers, Workers
from pyraft.runtime.threads import ThreadRuntime


class Limited(ThreadRuntime):
    """Starts no thread while it is ``full``, as when the process has as many as it may."""

    full = False

    def __init__(self):
        super().__init__()
        self.refused = SimpleQueue()

    def spawn(self, name, run):
        if self.full:
            self.refused.put(name)
            raise RuntimeError("can't start new thread")
        return super().spawn(name, run)


@pytest.fixture
def runtime():
    return Limited()


@pytest.fixture
def make(runtime):
    made = []

    def make(kind=Workers, **options):
        made.append(kind(runtime, "test-workers", **{"limit": 4, **options}))
        return made[-1]

    yield make
    for workers in made:
        workers.shutdown(wait=False)
        assert workers.join(10)


def running():
    return [t for t in threading.enumerate() if t.name.startswith("test-workers")]


def test_results_and_exceptions_are_delivered(make):
    workers = make()
    assert workers.submit(lambda a, b: a + b, 1, b=2).result(10) == 3
    with pytest.raises(ZeroDivisionError):
        workers.submit(lambda: 1 / 0).result(10)


def test_the_end_of_threads_is_waited_for_in_the_order_in_which_they_began(make):
    """Or a simulation would not repeat."""
    workers, gate = make(limit=12), threading.Event()
    jobs = [workers.submit(gate.wait, 10) for _ in range(12)]

    joined = [task.name for task in workers._tasks]
    gate.set()

    assert all(job.result(10) for job in jobs)
    assert joined == [f"test-workers-{number}" for number in range(1, 13)]


def test_threads_are_made_when_all_are_busy_up_to_the_limit(make):
    workers, gate, started = make(limit=3), threading.Event(), SimpleQueue()
    jobs = [workers.submit(lambda: (started.put(1), gate.wait(10))) for _ in range(8)]
    for _ in range(3):
        started.get(timeout=10)
    assert len(running()) == 3
    assert started.empty()
    gate.set()
    for job in jobs:
        job.result(10)


def test_one_thread_does_what_comes_one_after_the_other(make):
    workers = make()
    names = set()
    for _ in range(20):
        names.add(workers.submit(lambda: threading.current_thread().name).result(10))
        # The result is out just before the thread is free.
        deadline = time.monotonic() + 10
        while not workers._idle:
            assert time.monotonic() < deadline
            time.sleep(0.001)
    assert len(names) == 1


def test_idle_threads_end(make):
    workers = make(idle_seconds=0.01)
    workers.submit(int).result(10)
    deadline = time.monotonic() + 10
    while running():
        assert time.monotonic() < deadline
        time.sleep(0.002)
    assert workers.submit(int).result(10) == 0


def test_many_submitters_while_threads_come_and_go(make):
    workers, results = make(idle_seconds=0.0005, limit=3), SimpleQueue()

    def submit():
        for number in range(200):
            results.put(workers.submit(lambda number=number: number).result(10) == number)

    submitters = [threading.Thread(target=submit, daemon=True) for _ in range(6)]
    for submitter in submitters:
        submitter.start()
    assert all(results.get(timeout=10) for _ in range(6 * 200))


def test_shutdown_ends_idle_and_busy_threads(make):
    workers, gate = make(), threading.Event()
    workers.submit(gate.wait, 10)
    workers.submit(int).result(10)
    workers.shutdown(wait=False)
    with pytest.raises(RuntimeError):
        workers.submit(int)
    gate.set()
    assert workers.join(10)
    assert not running()


def test_a_thread_that_cannot_be_started_does_not_count(make, runtime):
    workers = make(limit=2)
    runtime.full = True
    for _ in range(3):
        with pytest.raises(RuntimeError, match="start new thread"):
            workers.submit(int)
    runtime.full = False
    assert workers.submit(int).result(10) == 0


def test_patient_ones_start_a_job_once_there_is_a_thread_for_it(make, runtime):
    workers = make(PatientWorkers)
    workers.open()
    runtime.full = True
    jobs = [workers.submit(lambda number=number: number) for number in range(3)]
    for _ in range(3):
        runtime.refused.get(timeout=10)
    assert not any(job.done() for job in jobs)
    runtime.full = False
    assert [job.result(10) for job in jobs] == [0, 1, 2]


def test_patient_ones_end_while_there_is_no_thread(make, runtime):
    workers = make(PatientWorkers)
    workers.open()
    runtime.full = True
    workers.submit(int)
    workers.shutdown(wait=False)
    assert workers.join(10)
    with pytest.raises(RuntimeError, match="closed"):
        workers.submit(int)
