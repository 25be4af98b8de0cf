"""Tests that the counters and histograms in ``METRICS`` change under common faults, deterministically."""

import pytest

from pyraft.config import Config
from pyraft.metrics import COUNTER, HISTOGRAM, METRICS
from pyraft.testing import SimCluster
from pyraft.testing import faults as f
from pyraft.testing.faults.membership import Reads

UNCHANGED = {
    "foreign_logs_total": "no server has a foreign log in this scenario",
    "unread_apply_errors_total": "the simulator's clients read every result",
    "rejected_rpcs_total": "requires 64 MiB of queued RPCs",
}


def run_and_collect_metrics() -> list[dict[str, int | float]]:
    """Run a cluster with reads, crashes, snapshots and slow disks, and return each server's final metrics."""
    cluster = SimCluster(
        3,
        1,
        config=Config(snapshot_threshold=20, snapshot_interval=0.2, trailing_logs=0),
        faults=[f.SlowDisk(0.5, 0.1), Reads(0.5, 0.5), f.RaisingFsm()],
    )
    try:
        cluster.client(rate=50)
        cluster.run(2)
        cluster.crash("n3")
        cluster.run(2)
        # Clears the cached entries that n3 lacks, which forces a snapshot transfer.
        for server in cluster.servers:
            cluster.crash(server)
            cluster.restart(server)
        cluster.run(6)
        return [server.raft.metrics() for server in cluster.servers.values() if server.raft is not None]
    finally:
        cluster.close()


@pytest.mark.nightly
def test_every_metric_changes_and_is_equal_across_runs():
    counted = run_and_collect_metrics()

    for metric in METRICS:
        if metric.name in UNCHANGED or metric.kind not in (COUNTER, HISTOGRAM):
            continue
        name = f"{metric.name}_count" if metric.kind == HISTOGRAM else metric.name
        assert any(numbers[name] for numbers in counted), f"{metric.name} never changed"
    for name in ("commit_seconds", "replication_seconds", "log_write_seconds", "queue_seconds"):
        assert any(numbers[f"{name}_sum"] > 0 for numbers in counted), f"{name}: no time was recorded"
    assert run_and_collect_metrics() == counted
