"""Tests that tasks behave the same on greenlets as on threads, including when they fail."""

import _thread
import sys
import threading
import time

import pytest

from pyraft.testing import KvFsm, SimCluster
from pyraft.testing.scenario import Scenario, run_scenario
from pyraft.testing.sim.tasks import SimulationError
from pyraft.testing.sim_kv import encode_command

pytestmark = [
    pytest.mark.skipif(sys.gettrace() is not None, reason="tasks run on threads while a tracer is active"),
]


def real_threads(cluster):
    return len({task.ident for task in cluster.scheduler.tasks()})


def test_tasks_share_one_thread_that_exits_when_the_cluster_closes():
    with SimCluster(3, 1) as cluster:
        cluster.leader()
        (ident,) = {task.ident for task in cluster.scheduler.tasks()}
        (carrier,) = [thread for thread in threading.enumerate() if thread.ident == ident]
        assert carrier is not threading.current_thread()

    assert not carrier.is_alive()


@pytest.mark.nightly
@pytest.mark.parametrize("preempt_lines", [0.0, 0.03])
def test_run_is_identical_without_the_greenlet_package(monkeypatch, preempt_lines):
    scenario = Scenario(seed=1, servers=3, seconds=1.0, preempt_lines=preempt_lines)
    shared = run_scenario(scenario)

    monkeypatch.setitem(sys.modules, "greenlet", None)
    with SimCluster(3, 1) as cluster:
        assert real_threads(cluster) > 1
    apart = run_scenario(scenario)

    assert (shared.failure, shared.digest, shared.steps) == (None, apart.digest, apart.steps)


def test_custom_state_machines_do_not_share_thread_local_data():
    local = threading.local()

    class Counting(KvFsm):
        def apply(self, log):
            local.counts = getattr(local, "counts", {})
            local.counts[id(self)] = True
            return len(local.counts)

    with SimCluster(3, 1, Counting) as cluster:
        assert cluster.apply(encode_command("a", ("get",))) == 1
        cluster.run(1)
        assert cluster.apply(encode_command("b", ("get",))) == 1


@pytest.mark.parametrize("preempt_lines", [0.0, 0.01])
def test_nested_tasks_each_get_the_full_recursion_limit(preempt_lines):
    def depth(so_far=0):
        try:
            return depth(so_far + 1)
        except RecursionError:
            return so_far

    def begin(more):
        if more:
            cluster.scheduler.spawn("next", lambda: begin(more - 1)).join()
        else:
            depths.append(depth())

    depths = []
    with SimCluster(1, 1, preempt_lines=preempt_lines) as cluster:
        cluster.scheduler.spawn("first", lambda: begin(300)).join()

    assert depths[0] > sys.getrecursionlimit() - 50


def test_two_clusters_can_run_alternately():
    with SimCluster(3, 1) as one, SimCluster(3, 1) as other:
        for _ in range(5):
            one.run(0.5)
            other.run(0.5)
        assert one.scheduler.digest == other.scheduler.digest


def test_real_time_is_forbidden_inside_a_task_but_allowed_outside():
    with SimCluster(1, 1) as cluster:
        cluster.scheduler.spawn("user", lambda: time.time())
        assert time.time()
        with pytest.raises(SimulationError, match=r"time\.time\(\) was called inside a simulation"):
            cluster.run(1)


def loop_forever(lock):
    while True:
        pass


def wait_for_lock(lock):
    lock.acquire()


@pytest.mark.parametrize("work", [loop_forever, wait_for_lock])
def test_stuck_task_is_reported_with_all_stacks_and_the_cluster_can_be_closed(work):
    lock = threading.Lock()
    lock.acquire()
    with SimCluster(3, 1) as cluster:
        cluster.leader()
        cluster.scheduler.watchdog_timeout = 0.3
        task = cluster.scheduler.spawn("hanging", lambda: work(lock))
        (carrier,) = [thread for thread in threading.enumerate() if thread.ident == task.ident]
        with pytest.raises(SimulationError, match="hanging has not taken a step") as caught:
            cluster.run(1)
    lock.release()
    carrier.join(30)

    culprit, others = str(caught.value).split("All threads:")
    assert f"in {work.__name__}" in culprit
    assert "in _serve_roles" in others
    assert not carrier.is_alive()


def test_ctrl_c_stops_a_run_and_leaves_no_tasks():
    with SimCluster(3, 1) as cluster:
        cluster.client()
        cluster.scheduler.spawn("user", _thread.interrupt_main)
        with pytest.raises(KeyboardInterrupt):
            cluster.run(100_000)

    assert not cluster.scheduler.tasks()
