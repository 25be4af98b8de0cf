"""Tasks on greenlets do what they do on threads, also when something goes wrong."""

from __future__ import annotations

import _thread
import sys
import threading
import time

import pytest

from pyraft.testing import KvFsm, SimCluster
from pyraft.testing.scenario import Scenario, run_scenario
from pyraft.testing.sim.tasks import SimulationError
from pyraft.testing.sim_kv import encode_command

pytestmark = pytest.mark.skipif(sys.gettrace() is not None, reason="under a tracer tasks have threads")


def real_threads(cluster):
    return len({task.ident for task in cluster.scheduler.tasks()})


def test_the_tasks_of_a_cluster_share_a_thread_that_ends_with_it():
    with SimCluster(3, 1) as cluster:
        cluster.leader()
        (ident,) = {task.ident for task in cluster.scheduler.tasks()}
        (carrier,) = [thread for thread in threading.enumerate() if thread.ident == ident]
        assert carrier is not threading.current_thread()

    assert not carrier.is_alive()


@pytest.mark.parametrize("preempt_lines", [0.0, 0.03])
def test_without_the_package_a_run_is_the_same(monkeypatch, preempt_lines):
    scenario = Scenario(seed=1, servers=3, seconds=1.0, preempt_lines=preempt_lines)
    shared = run_scenario(scenario)

    monkeypatch.setitem(sys.modules, "greenlet", None)
    with SimCluster(3, 1) as cluster:
        assert real_threads(cluster) > 1
    apart = run_scenario(scenario)

    assert (shared.failure, shared.digest, shared.steps) == (None, apart.digest, apart.steps)


def test_servers_with_a_users_state_machine_share_nothing_that_is_local_to_threads():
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
def test_tasks_that_begin_one_after_the_other_have_the_whole_depth_of_recursion(preempt_lines):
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


def test_two_clusters_take_turns():
    with SimCluster(3, 1) as one, SimCluster(3, 1) as other:
        for _ in range(5):
            one.run(0.5)
            other.run(0.5)
        assert one.scheduler.digest == other.scheduler.digest


def test_real_time_is_refused_in_a_task_and_not_beside_it():
    with SimCluster(1, 1) as cluster:
        cluster.scheduler.spawn("user", lambda: time.time())
        assert time.time()
        with pytest.raises(SimulationError, match=r"time\.time\(\) was called inside a simulation"):
            cluster.run(1)


def loop_for_ever(lock):
    while True:
        pass


def wait_for_it(lock):
    lock.acquire()


@pytest.mark.parametrize("work", [loop_for_ever, wait_for_it])
def test_a_task_that_is_stuck_is_shown_with_those_that_wait_and_its_cluster_can_be_closed(work):
    lock = threading.Lock()
    lock.acquire()
    with SimCluster(3, 1) as cluster:
        cluster.leader()
        cluster.scheduler.patience = 0.3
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


def test_ctrl_c_ends_a_run_and_leaves_no_task():
    with SimCluster(3, 1) as cluster:
        cluster.client()
        cluster.scheduler.spawn("user", _thread.interrupt_main)
        with pytest.raises(KeyboardInterrupt):
            cluster.run(100_000)

    assert not cluster.scheduler.tasks()
