"""An error in code that only observes is logged once, whereas an error in a check of the data is fatal."""

import threading

import pytest

from pyraft.snapshots import InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, Cluster, GatedRecorder, config, eventually

PROGRESS = "pyraft.core.monitors.progress"


class Failing:
    def __init__(self):
        self.calls = 0

    def __call__(self, *arguments, **keywords):
        self.calls += threading.current_thread().name.startswith("pyraft-observed-")
        raise LookupError("injected")


@pytest.fixture
def failing(monkeypatch):
    monkeypatch.setattr(f"{PROGRESS}._INTERVAL", 0.01)
    return Failing()


def single_server(**options):
    settings = config(0.05, snapshot_interval=0.01)
    return Cluster(["observed"], settings=settings, make_snapshots=InmemSnapshotStore, **options)


@pytest.mark.parametrize(
    "part",
    [
        "pyraft.runtime.cpu_usage._thread_clocks",
        "pyraft.runtime.cpu_usage._full_collections",
        "pyraft.runtime.cpu_usage.Sampler.wait",
        "pyraft.core.monitors.pauses.PauseWarnings._check_pause",
        f"{PROGRESS}.ProgressMonitor._sample_fsm",
        f"{PROGRESS}.ProgressMonitor._sample_persist",
        f"{PROGRESS}.ProgressMonitor._sample_commit",
        f"{PROGRESS}.ProgressMonitor._sample_command_time",
        f"{PROGRESS}.ProgressMonitor._log_new_problems",
        "pyraft.core.apply.errors.UnreadErrors.log_pending",
        "pyraft.core.state.problems.Problems.log_periodically",
        "pyraft.core.snapshot.disk_space.DiskSpaceMonitor.check",
        "pyraft.transport.InmemTransport.problems",
    ],
)
def test_server_survives_its_observers(part, failing, monkeypatch, caplog):
    monkeypatch.setattr(part, failing)
    with single_server().start() as cluster:
        eventually(lambda: failing.calls >= 3, "the part is tried again")
        cluster.check_nothing_lost()
        assert cluster.leader().raft.status().id == "observed"
    assert caplog.text.count("the server keeps running [id=observed") == 1


def test_server_survives_the_tracing_callback(failing):
    with single_server().start() as cluster:
        cluster.leader().raft.follow_entries(failing)
        cluster.write(2)
        cluster.check_nothing_lost()
    assert failing.calls >= 6


def test_server_survives_the_warning_about_its_bootstrap_list(failing, monkeypatch):
    with single_server().start() as cluster:
        new = cluster.join("n2")
        monkeypatch.setattr("pyraft.core.state.problems.outgrown_warnings", failing)
        cluster.leader().raft.add_nonvoter("n2", new.address).result(WAIT_TIMEOUT)
        cluster.check_nothing_lost()
    assert failing.calls


def test_server_survives_a_probe_of_its_peers(failing, monkeypatch):
    monkeypatch.setattr("pyraft.core.roles.probes._PROBE_INTERVAL", 0)
    with Cluster(["observed", "down"], settings=config(0.05)).start("observed") as cluster:
        raft = cluster.members["observed"].raft
        raft._node.context.ask_standing = failing
        eventually(lambda: failing.calls >= 3, "the peer is probed again")
        assert raft.failure is None


def test_snapshot_needs_no_cpu_clock(failing, monkeypatch):
    monkeypatch.setattr("time.thread_time", failing)
    with single_server().start() as cluster:
        cluster.write()
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
    assert failing.calls


def test_stall_is_reported_without_a_stack(failing, monkeypatch):
    monkeypatch.setattr("pyraft.runtime.ThreadTask.stack", failing)
    with single_server(fsm=GatedRecorder).start() as cluster:
        raft = cluster.leader().raft
        raft.apply(b"blocks")
        eventually(lambda: "in FSM.apply" in str(raft.status().problems), "the stall is reported")


@pytest.mark.parametrize(
    "check",
    [
        "pyraft.core.divergence.missed_entries.MissedEntries.check",
        "pyraft.core.monitors.files.SnapshotMonitor.check",
    ],
)
def test_check_of_the_data_still_stops_the_server(check, failing, monkeypatch, tmp_path):
    monkeypatch.setattr("pyraft.core.monitors.files.CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(check, failing)
    with Cluster(["observed"], root=tmp_path) as cluster:
        raft = cluster.start("observed").members["observed"].raft
        assert "injected" in str(eventually(lambda: raft.failure, "the server stops"))
