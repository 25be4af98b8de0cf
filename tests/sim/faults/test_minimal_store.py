"""Clusters whose log stores have only the required methods, with crashes between the steps of a write."""

from dataclasses import replace

import pytest

from pyraft import LogStore
from pyraft.testing import SimCluster
from pyraft.testing.faults import ask_for_snapshot
from pyraft.testing.faults.corner_cases import MinimalStore
from pyraft.testing.sim.stores import MinimalSimStore
from pyraft.testing.sim.violation import Violation
from tests.fuzz.scenarios import draw_scenario
from tests.fuzz.workloads import WORKLOADS
from tests.support.simulated import QUICK, check_outcome

CRASHED = "crash between truncation and append"


def run_until_crashes(cluster, count):
    for _ in range(2):
        cluster.client(rate=20, burst=5)
    cluster.run_until(lambda: cluster.checker.coverage.get(CRASHED, 0) >= count, 60)


def test_store_overrides_only_the_required_methods():
    overridden = {name for name in vars(MinimalSimStore).keys() & vars(LogStore).keys() if name[0] != "_"}
    assert overridden == {*LogStore.__abstractmethods__, "close"}


@pytest.mark.parametrize("workload", WORKLOADS)
def test_a_share_of_the_seeds_uses_the_store(workload):
    kinds = [
        fault.kind for seed in range(200) for fault in draw_scenario(seed, workload=workload, long=1).faults
    ]
    assert 10 <= kinds.count(MinimalStore.name) <= 60


@pytest.mark.nightly
def test_cluster_survives_crashes_before_and_within_the_append(monkeypatch):
    replace_suffix, outcomes = LogStore.replace_suffix, set()

    def watched(store, logs):
        try:
            replace_suffix(store, logs)
        finally:  # A killed thread unwinds, so this sees what the crash has left.
            kept = store._disk.last_index + 1 - logs[0].index
            outcomes.add({0: "nothing", len(logs): "all"}.get(kept, "prefix"))

    monkeypatch.setattr(LogStore, "replace_suffix", watched)
    with SimCluster(3, 1, config=QUICK, faults=[MinimalStore(0.01, 1000.0)]) as cluster:
        run_until_crashes(cluster, 1)
        cluster.run_until(lambda: {"nothing", "prefix"} <= outcomes, 60)
        check_outcome(cluster)


def test_server_restarts_after_the_truncation_has_emptied_its_log():
    fault = MinimalStore()
    fault.only = ()
    with SimCluster(3, 1, config=replace(QUICK, trailing_logs=0), faults=[fault]) as cluster:
        cluster.client(rate=20)
        cluster.run(1)
        cluster.stop_clients()
        old = cluster.leader()
        command = old.disk.entry(old.disk.last_index).data
        ask_for_snapshot(cluster, old)
        cluster.run_until(lambda: old.disk.last_index == 0)
        cluster.partition(old)
        cluster.submit(old, command, 1.0)
        assert old.disk.last_index > 0
        cluster.crash_at(old, "after compaction", power_loss=True)
        cluster.run_until(lambda: cluster.current_leader() not in (None, old))
        cluster.heal()
        cluster.run_until(lambda: not old.is_up)

        assert old.disk.last_index == 0
        cluster.restart(old)
        check_outcome(cluster)


def append_first(store, logs):
    last = store.last_index()
    store.store_logs(logs)
    store.delete_range(logs[-1].index + 1, last)


def rewrite_shared_entries(store, logs):
    shared = [store.get_log(index) for index in range(2, logs[0].index)]
    store.delete_range(2, store.last_index())
    store.store_logs([*shared, *logs])


@pytest.mark.parametrize(("unsafe", "invariant"), [(append_first, "I3"), (rewrite_shared_entries, "I4")])
def test_unsafe_steps_are_caught(unsafe, invariant, monkeypatch):
    monkeypatch.setattr(LogStore, "replace_suffix", unsafe)
    with (
        pytest.raises(Violation) as caught,
        SimCluster(3, 1, config=QUICK, faults=[MinimalStore(0.01, 1000.0)]) as cluster,
    ):
        run_until_crashes(cluster, 10)
    assert caught.value.invariant == invariant
