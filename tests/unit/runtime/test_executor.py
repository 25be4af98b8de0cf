"""Tests for the executor used by the gRPC server."""

import threading
from queue import Queue

import pytest

from pyraft.runtime.executor import DaemonExecutor, RetryingExecutor
from pyraft.runtime.threads import ThreadRuntime
from tests.support.clusters import eventually


class Limited(ThreadRuntime):
    """A runtime that cannot start threads while ``full`` is set, as if the process had reached its thread
    limit.
    """

    full = False

    def __init__(self):
        super().__init__()
        self.refused = Queue()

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

    def make(kind=DaemonExecutor, **options):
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


def test_threads_are_joined_in_start_order(make):
    """Any other order would make simulations nondeterministic."""
    workers, gate = make(limit=12), threading.Event()
    jobs = [workers.submit(gate.wait, 10) for _ in range(12)]

    joined = [task.name for task in workers._tasks]
    gate.set()

    assert all(job.result(10) for job in jobs)
    assert joined == [f"test-workers-{number}" for number in range(1, 13)]


def test_threads_start_on_demand_up_to_the_limit(make):
    workers, gate, started = make(limit=3), threading.Event(), Queue()
    jobs = [workers.submit(lambda: (started.put(1), gate.wait(10))) for _ in range(8)]
    for _ in range(3):
        started.get(timeout=10)
    assert len(running()) == 3
    assert started.empty()
    gate.set()
    for job in jobs:
        job.result(10)


def test_sequential_jobs_reuse_one_thread(make):
    workers = make()
    names = set()
    for _ in range(20):
        names.add(workers.submit(lambda: threading.current_thread().name).result(10))
        # The result is set just before the thread becomes idle.
        eventually(lambda: workers._idle)
    assert len(names) == 1


def test_idle_threads_exit(make):
    workers = make(idle_seconds=0.01)
    workers.submit(int).result(10)
    eventually(lambda: not running())
    assert workers.submit(int).result(10) == 0


def test_concurrent_submits_succeed_while_threads_start_and_exit(make):
    workers, results = make(idle_seconds=0.0005, limit=3), Queue()

    def submit():
        for number in range(200):
            results.put(workers.submit(lambda number=number: number).result(10) == number)

    submitters = [threading.Thread(target=submit, daemon=True) for _ in range(6)]
    for submitter in submitters:
        submitter.start()
    assert all(results.get(timeout=10) for _ in range(6 * 200))


def test_shutdown_stops_idle_and_busy_threads(make):
    workers, gate = make(), threading.Event()
    workers.submit(gate.wait, 10)
    workers.submit(int).result(10)
    workers.shutdown(wait=False)
    with pytest.raises(RuntimeError):
        workers.submit(int)
    gate.set()
    assert workers.join(10)
    assert not running()


def test_failed_thread_start_does_not_count_toward_limit(make, runtime):
    workers = make(limit=2)
    runtime.full = True
    for _ in range(3):
        with pytest.raises(RuntimeError, match="start new thread"):
            workers.submit(int)
    runtime.full = False
    assert workers.submit(int).result(10) == 0


def test_retrying_executor_runs_jobs_once_threads_can_start(make, runtime):
    workers = make(RetryingExecutor)
    workers.open()
    runtime.full = True
    jobs = [workers.submit(lambda number=number: number) for number in range(3)]
    for _ in range(3):
        runtime.refused.get(timeout=10)
    assert not any(job.done() for job in jobs)
    runtime.full = False
    assert [job.result(10) for job in jobs] == [0, 1, 2]


def test_retrying_executor_shuts_down_while_threads_cannot_start(make, runtime):
    workers = make(RetryingExecutor)
    workers.open()
    runtime.full = True
    workers.submit(int)
    workers.shutdown(wait=False)
    assert workers.join(10)
    with pytest.raises(RuntimeError, match="closed"):
        workers.submit(int)
