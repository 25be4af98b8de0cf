"""Tests that the simulator crashes servers between every pair of related durable writes."""

from dataclasses import replace

import pytest

from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster
from pyraft.testing.checkers.state import WINDOWS
from pyraft.testing.faults.corner_cases import CrashAfterSnapshot, CrashBetweenSteps
from pyraft.testing.faults.replication import CutNewLeader
from pyraft.testing.runner.batch import Totals, summary
from tests.support.simulated import QUICK

SHORT_LOGS = replace(QUICK, snapshot_interval=0.1, snapshot_threshold=5, trailing_logs=3)


@pytest.mark.nightly
def test_crashes_hit_every_window():
    # This test is slower than most, but it shows that recovery is simulated after every kind of crash.
    faults = [CrashBetweenSteps(0.01, 1000.0), CutNewLeader(0.5, 1.0), CrashAfterSnapshot(1.0, 1.0)]
    with SimCluster(3, 12, config=SHORT_LOGS, limits=Limits(compact_entries=2), faults=faults) as cluster:
        cluster.client(rate=50)
        cluster.run_until(lambda: WINDOWS.keys() <= cluster.checker.coverage.keys(), 60)


def test_summary_lists_crash_windows_that_were_never_hit():
    hit, *missed = WINDOWS
    totals = Totals(seeds=1, coverage={hit: (3, 1), "leader elected": (1, 1)})

    lines = summary(totals, ["leader elected", *WINDOWS]).splitlines()

    assert lines[-1] == f"never reached by a crash: {', '.join(missed)}"
