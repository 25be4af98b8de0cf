"""Tests for the workloads and the resource counters."""

import asyncio
import itertools
import os
import random
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from benchmarks import workloads
from benchmarks.processes import disk_bytes
from benchmarks.sessions import costs, shared_costs
from benchmarks.workloads import UnsupportedError
from tests.support.clusters import eventually


class Echo:
    """A fake library that records each command and completes it immediately."""

    def __init__(self, fails_after: int = 10**9) -> None:
        self.commands: list[bytes] = []
        self.fails_after = fails_after

    def apply(self, command: bytes) -> Future:
        future: Future = Future()
        self.commands.append(command)
        if len(self.commands) > self.fails_after:
            future.set_exception(RuntimeError("no leader"))
        else:
            future.set_result(len(self.commands))
        return future


SHORT = {"size": 32, "seconds": 0.02, "warm_up": 0.01}


def pace_by_commands(monkeypatch, library):
    """Make each period of a workload last for some commands, because a stall can use up any real time."""

    def sleep(seconds):
        goal = min(len(library.commands) + 20, library.fails_after)  # More than the number of clients.
        eventually(lambda: len(library.commands) > goal, "the clients submit commands")

    def sleep_in_task(seconds, real=asyncio.sleep):
        return asyncio.to_thread(sleep, seconds) if seconds else real(0)

    clock = SimpleNamespace(perf_counter=itertools.count(step=0.001).__next__, sleep=sleep)
    monkeypatch.setattr(workloads, "time", clock)
    monkeypatch.setattr(asyncio, "sleep", sleep_in_task)


@pytest.mark.parametrize(
    "work",
    [
        {"workload": "clients", "clients": 1},
        {"workload": "clients", "clients": 2},
        {"workload": "clients", "clients": 1, "busy": True, "switch_interval": 0.001},
        {"workload": "tasks", "clients": 8},
        {"workload": "outstanding", "window": 4},
        {"workload": "outstanding", "window": 1000},
        {"workload": "arrivals", "rate": 1000},
    ],
    ids=str,
)
def test_commands_are_counted_and_unique(work, monkeypatch):
    library = Echo()
    if work["workload"] != "arrivals":  # It submits a fixed number of commands.
        pace_by_commands(monkeypatch, library)
    arguments = {**SHORT, **work}

    metrics = workloads.WORKLOADS[arguments.pop("workload")](library, **arguments)

    assert metrics["submitted"] == len(library.commands) > 0
    assert len(set(library.commands)) == len(library.commands)
    assert {len(command) for command in library.commands} == {32}
    assert metrics["per_second"] > 0


def test_a_stall_counts_for_every_arrival_that_it_delays(monkeypatch):
    library = Echo()
    # The first command blocks its caller until second 10, and all others take no time.
    clock = SimpleNamespace(perf_counter=lambda: 10.0 if library.commands else 0.0, sleep=lambda _: None)
    monkeypatch.setattr(workloads, "time", clock)
    monkeypatch.setattr(workloads, "random", random.Random(1))

    metrics = workloads.arrivals(library, size=16, seconds=1, warm_up=1, rate=100)

    assert metrics["submitted"] == 200
    assert 8e6 < metrics["p50_us"] < metrics["p999_us"] < 9e6


def test_failed_arrival_fails_workload():
    with pytest.raises(RuntimeError, match="no leader"):
        workloads.arrivals(Echo(fails_after=5), **SHORT, rate=1000)


def test_fill_submits_exact_count():
    library = Echo()

    assert workloads.fill(library, size=16, count=1000, window=64)["submitted"] == 1000
    assert len(library.commands) == 1000


@pytest.mark.parametrize("workload", ["clients", "tasks"])
def test_client_failure_fails_workload(workload, monkeypatch):
    library = Echo(fails_after=5)
    pace_by_commands(monkeypatch, library)
    with pytest.raises(RuntimeError, match="no leader"):
        workloads.WORKLOADS[workload](library, **SHORT, clients=2)


def test_unsupported_operation_raises():
    with pytest.raises(UnsupportedError, match="read_index"):
        workloads.clients(Echo(), **SHORT, clients=1, operation="read_index")


def test_percentiles_are_observed_values():
    metrics = workloads.percentiles([number / 1e6 for number in range(1000, 0, -1)])

    assert metrics == {
        "p50_us": pytest.approx(500),
        "p99_us": pytest.approx(990),
        "p999_us": pytest.approx(999),
    }


def test_only_non_awaitable_futures_are_wrapped():
    class Own:
        def __await__(self):
            return iter(())

    own = Own()
    assert workloads.awaitable(own) is own

    async def wraps():
        return await workloads.awaitable(Echo().apply(b""))

    assert asyncio.run(wraps()) == 1


def test_costs_are_reported_separately_for_leader_and_followers():
    before = {id: {"cpu_seconds": 1.0, "rss_anon_bytes": 0} for id in ("a", "b", "c")}
    after = {
        "a": {"cpu_seconds": 3.0, "rss_anon_bytes": 2**20},
        "b": {"cpu_seconds": 1.5, "rss_anon_bytes": 2**21},
        "c": {"cpu_seconds": 2.5, "rss_anon_bytes": 2**22},
    }

    found = costs(before, after, "a", 1000)

    assert found == {
        "leader_cpu_seconds_per_100k": 200.0,
        "follower_cpu_seconds_per_100k": 100.0,
        "leader_rss_anon_mib": 1.0,
        "follower_rss_anon_mib": 4.0,
    }


def test_shared_costs_skip_unavailable_counters():
    before = {"network": 100.0, "written": None}
    after = {"network": 2_100.0, "written": None}

    assert shared_costs(before, after, 1000) == {"network_bytes_per_command": 2.0}


def test_disk_bytes_counts_synced_writes(tmp_path):
    if disk_bytes(tmp_path) is None:
        pytest.skip("the kernel reports no write counter for the temporary directory")
    before = disk_bytes(tmp_path)
    with open(tmp_path / "file", "wb") as file:
        file.write(os.urandom(1_000_000))
        file.flush()
        os.fsync(file.fileno())

    assert disk_bytes(tmp_path) - before >= 1_000_000
