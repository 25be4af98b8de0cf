"""Tests that a simulation rejects real clocks, threads and randomness, and reports tasks that hang."""

import _thread
import gc
import importlib
import logging
import os
import queue
import random
import re
import select
import signal
import threading
import time
import uuid
from datetime import UTC, datetime
from pathlib import Path
from time import monotonic

import pytest

from pyraft.runtime.threads import ThreadRuntime
from pyraft.testing import KvFsm, SimCluster, SimulationError
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.tasks import SimTask
from pyraft.testing.sim_kv import encode_command

HERE = Path(__file__).name
OUTSIDE = queue.SimpleQueue(), queue.Queue(), threading.Lock(), threading.Event()


def run(work):
    """Run ``work`` in a single simulated task."""
    scheduler = Scheduler(1)
    scheduler.spawn("worker", work)
    scheduler.sleep(1.0)
    assert not scheduler.tasks()


FORBIDDEN_CALLS = {
    "time.time": (lambda: time.time(), "log.appended_at"),
    "time.time_ns": (lambda: time.time_ns(), "log.appended_at"),
    "time.monotonic": (lambda: time.monotonic(), "Runtime.now()"),
    "time.localtime": (lambda: time.localtime(), "log.appended_at"),
    "time.sleep": (lambda: time.sleep(0), "blocks the entire simulation"),
    "threading.Thread.start": (lambda: threading.Thread.start(OUTSIDE), "the Runtime (spawn, lock"),
    "threading.Event.wait": (lambda: OUTSIDE[3].wait(0), "blocks the entire simulation"),
    "queue.SimpleQueue": (lambda: queue.SimpleQueue(), "the Runtime (spawn, lock"),
    "queue.Queue.get": (lambda: OUTSIDE[1].get(False), "the Runtime (spawn, lock"),
    "random.random": (lambda: random.random(), "Runtime.random()"),
    "random.shuffle": (lambda: random.shuffle([]), "Runtime.random()"),
    "random.Random.seed": (lambda: random.Random(), "Runtime.random()"),
    "random.urandom": (lambda: random.SystemRandom().random(), "Runtime.random()"),
    "os.urandom": (lambda: os.urandom(1), "Runtime.random()"),
    "uuid.uuid1": (lambda: uuid.uuid1(), "Runtime.random()"),
    "uuid.uuid4": (lambda: uuid.uuid4(), "Runtime.random()"),
}


@pytest.mark.parametrize("name", FORBIDDEN_CALLS)
def test_forbidden_call_raises_an_error_with_its_location_and_advice(name):
    misuse, advice = FORBIDDEN_CALLS[name]
    line = misuse.__code__.co_firstlineno

    with pytest.raises(SimulationError) as caught:
        run(misuse)

    if name == "uuid.uuid4":
        name = "(uuid.uuid4|os.urandom)"
    text = str(caught.value)
    assert re.match(rf"{name}\(\) was called inside a simulation, at .*{HERE}:{line} in <lambda>: ", text)
    assert advice in text


def test_forbidden_call_is_reported_even_if_the_task_catches_every_exception():
    def swallow():
        try:
            time.sleep(0)
        except Exception:
            pass

    with pytest.raises(SimulationError, match=r"time\.sleep"):
        run(swallow)


@pytest.mark.parametrize("misuse", [time.time, monotonic, random.random, ThreadRuntime().now])
def test_state_machine_cannot_use_real_time_or_randomness(misuse):
    calls = {
        time.time: lambda: time.time(),
        monotonic: lambda: monotonic(),
        random.random: lambda: random.random(),
    }
    call = calls.get(misuse, misuse)

    class Bad(KvFsm):
        def apply(self, log):
            call()
            return super().apply(log)

    with SimCluster(servers=1, seed=1, fsm=Bad) as cluster, pytest.raises(SimulationError) as caught:
        cluster.apply(encode_command("x", ("put", "1")))

    place = "threads.py" if call is misuse else HERE
    assert f"{place}:" in str(caught.value)
    assert "inside a simulation" in str(caught.value)


def test_logging_imports_and_deterministic_calls_are_allowed(tmp_path, monkeypatch):
    def allowed_calls():
        logging.getLogger("tests.sim").warning("with a time of its own: %s", 1)
        random.Random(7).random()
        time.localtime(0)
        time.gmtime(0)
        OUTSIDE[0].put(1)
        datetime.now(UTC)  # the guard cannot intercept this call
        importlib.import_module("fresh_with_a_lock")

    (tmp_path / "fresh_with_a_lock.py").write_text("import threading\nlock = threading.Lock()\n")
    monkeypatch.syspath_prepend(tmp_path)
    run(allowed_calls)


def test_guard_does_not_affect_other_threads_of_the_process():
    found = []

    def work():
        found.append(time.time() > 0)
        found.append(isinstance(threading.Lock(), type(threading.Lock())))
        time.sleep(0)
        with threading.Condition():
            found.append(random.random() < 1)
        box = queue.SimpleQueue()
        found.append(isinstance(box, queue.SimpleQueue))
        found.append(issubclass(type(box), queue.SimpleQueue))

        class Own(queue.SimpleQueue):
            pass

        Own().put(1)

    begin, ended = threading.Event(), threading.Event()

    def wait_and_work():
        begin.wait(10)
        try:
            work()
        except BaseException as error:
            found.append(error)
        ended.set()

    thread = threading.Thread(target=wait_and_work)
    thread.start()

    class BusyWaiter:
        """A task that blocks the simulation, without any guarded call, until the real thread has finished."""

        def __init__(self):
            self.flags = begin.set, ended.is_set

        def __call__(self):
            self.flags[0]()
            while not self.flags[1]():
                os.sched_yield()

    run(BusyWaiter())
    thread.join()
    assert found == [True] * 5


def test_guard_is_removed_outside_a_run():
    before = time.time, threading.Lock, threading.Thread.start, random.random, monotonic
    cluster = SimCluster(servers=1, seed=1, fsm=KvFsm)
    cluster.run(1)
    with pytest.raises(SimulationError):
        run(lambda: time.time())

    assert before == (time.time, threading.Lock, threading.Thread.start, random.random, monotonic)
    assert not hasattr(time.time, "__wrapped__")
    cluster.close()


def test_guard_leaves_a_monkeypatched_function_in_place(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 7.0)
    results = []

    run(lambda: results.append(time.time()))

    assert results == [7.0]


# -- Hangs that the guard cannot intercept ---------------------------------------------------------


def hang(work):
    scheduler = Scheduler(1)
    scheduler.watchdog_timeout = 0.2
    scheduler.spawn("bystander", lambda: scheduler.sleep(1000))
    scheduler.sleep(1)
    scheduler.spawn("hanging", work)
    with pytest.raises(SimulationError) as caught:
        scheduler.sleep(10)
    scheduler.kill(scheduler.world)
    return str(caught.value)


def loop_forever():
    while True:
        pass


def test_task_in_an_infinite_loop_is_reported():
    before = threading.active_count()

    text = hang(loop_forever)

    assert (
        "blocked outside the simulation's control: hanging has not taken a step for 0.2 real seconds" in text
    )
    assert "in loop_forever" in text
    assert "--- bystander (waiting)" in text
    for thread in threading.enumerate():
        if thread.name == "pyraft-sim-worker" and threading.active_count() > before + 2:
            thread.join(0.5)
    assert threading.active_count() <= before + 2


def test_task_blocked_on_a_real_lock_is_reported():
    lock = threading.Lock()
    lock.acquire()

    def wait_for_lock():
        with lock:
            pass

    assert "in wait_for_lock" in hang(wait_for_lock)
    lock.release()


def test_hanging_state_machine_is_reported_and_the_cluster_can_be_closed():
    class Endless(KvFsm):
        def apply(self, log):
            loop_forever()

    with SimCluster(servers=1, seed=1, fsm=Endless) as cluster:
        cluster.scheduler.watchdog_timeout = 0.3
        with pytest.raises(SimulationError, match=r"(?s)-fsm.*has not taken a step.*in loop_forever"):
            cluster.apply(encode_command("x", ("put", "1")))


def test_ctrl_c_stops_a_run_at_its_next_step():
    scheduler = Scheduler(1)

    def work():
        _thread.interrupt_main()
        while True:
            scheduler.sleep(1.0)

    scheduler.spawn("worker", work)
    with pytest.raises(KeyboardInterrupt):
        scheduler.sleep(1000)
    scheduler.kill(scheduler.world)


def test_ctrl_c_waits_for_a_task_that_is_slow_to_yield():
    class Driver(SimTask):
        @property
        def times_scheduled(self):
            return 0

        @times_scheduled.setter
        def times_scheduled(self, count):  # delays the task midway through passing on the run token
            if interrupted:
                select.select([], [], [], 0.3)

    scheduler = Scheduler(1)
    scheduler._driver.__class__ = Driver
    interrupted = []

    def work():
        interrupted.append(signal.pthread_kill(threading.main_thread().ident, signal.SIGINT))
        while True:
            scheduler.sleep(1.0)

    scheduler.spawn("worker", work)
    with pytest.raises(KeyboardInterrupt):
        scheduler.sleep(1000)
    scheduler.kill(scheduler.world)

    assert not scheduler.tasks()


def test_using_the_simulation_from_an_unknown_thread_raises():
    cluster = SimCluster(servers=1, seed=1)
    errors = []

    def use():
        try:
            cluster.run(1)
        except SimulationError as error:
            errors.append(str(error))

    thread = threading.Thread(target=use)
    thread.start()
    thread.join()
    cluster.close()

    assert "the simulation was used from an unknown thread" in errors[0]


def test_repeated_clusters_do_not_leak_threads_or_tasks():
    def run_cluster(seed):
        with SimCluster(servers=2, seed=seed) as cluster:
            cluster.client()
            cluster.run(0.2)

    def tasks():
        gc.collect()
        return sum(isinstance(thing, SimTask) for thing in gc.get_objects())

    run_cluster(0)
    threads, objects = threading.active_count(), tasks()
    for seed in range(1, 20):
        run_cluster(seed)

    assert threading.active_count() <= threads + 3
    assert tasks() <= objects + 3


def test_server_that_was_paused_while_down_can_restart():
    with SimCluster(3, 1) as cluster:
        server = cluster.leader()
        cluster.crash(server)
        cluster.freeze(server)
        cluster.restart(server)
        cluster.thaw(server)
        cluster.run_until(lambda: server.raft.leader_id is not None)
