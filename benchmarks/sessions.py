"""The kinds of benchmark session. Each starts a fresh cluster of one subject and measures it.

A session function takes a group, a subject, the round number and an empty directory, and returns metrics
keyed by case name. Any exception, such as WrongResultError, makes the session void.
"""

import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import counts
from .cluster import Cluster, first_to_write
from .members import Member
from .plan import SIZE, Case, Group
from .processes import disk_bytes, loopback_bytes, process_metrics
from .subjects import Subject
from .workloads import UnsupportedError

Metrics = dict[str, dict[str, float]]

_HUNDRED_THOUSAND = 100_000
_FILL_SECONDS = 3 * 3600.0
_MAX_FAILURES = 3
"""The number of cases that may fail in one session before the session is void."""


def load(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Run each case of the group, and check after each that all servers agree.

    A case that fails, for example because the leader steps down under the load, is retried once on a fresh
    cluster. After a second failure it is reported as ``failed``.
    """
    found: Metrics = {}
    waiting = [case for case in group.cases if subject.library in case.libraries]
    failed: list[Case] = []
    while waiting:
        try:
            with Cluster(subject, folder / f"after-{len(failed)}", group.servers, group.config) as cluster:
                _run_cases(cluster, waiting, group, found)
        except RuntimeError, TimeoutError:
            case = waiting[0]
            failed.append(case)
            if failed.count(case) > 1:
                found[case.name] = {"failed": 1.0}
                waiting.pop(0)
            if len(failed) > 2 * _MAX_FAILURES:
                raise
    return found


def _run_cases(cluster: Cluster, waiting: list[Case], group: Group, found: Metrics) -> None:
    """Run the cases in ``waiting``, removing each when it finishes. After an exception, the failed case is
    first.
    """
    leader = cluster.leader()
    warm_up(cluster, leader)
    while waiting:
        case = waiting[0]
        try:
            metrics = measure(cluster, leader, case, group)
            cluster.check_equal()
            found[case.name] = metrics
        except UnsupportedError:
            pass
        waiting.pop(0)


def warm_up(cluster: Cluster, leader: Member) -> None:
    cluster.run(leader, workload="outstanding", window=64, size=SIZE, seconds=0.4, warm_up=0.0)
    cluster.check_equal()


def measure(cluster: Cluster, leader: Member, case: Case, group: Group) -> dict[str, float]:
    """Run ``case`` and return its metrics, plus the resource usage per command, including the warm-up."""
    before = {server.id: process_metrics(server.process.pid) for server in cluster.servers}
    shared = {"written": disk_bytes(cluster.folder), "network": loopback_bytes()}
    arguments = {"size": SIZE, "seconds": group.seconds, "warm_up": group.warm_up, **case.arguments}
    caller = cluster.servers[cluster.servers.index(leader) - 1] if case.on_follower else leader
    metrics = cluster.run(caller, workload=case.workload, **arguments)
    shared_after = {"written": disk_bytes(cluster.folder), "network": loopback_bytes()}
    after = {server.id: process_metrics(server.process.pid) for server in cluster.servers}
    count = metrics["submitted"]
    return {**metrics, **costs(before, after, leader.id, count), **shared_costs(shared, shared_after, count)}


def costs(
    before: dict[str, dict[str, float]],
    after: dict[str, dict[str, float]],
    leader: str,
    count: float,
) -> dict[str, float]:
    """Return the CPU and memory usage of the leader and the followers over ``count`` operations."""
    if not count or not before[leader]:
        return {}

    def per_command(id: str, name: str) -> float:
        return (after[id][name] - before[id][name]) / count

    others = [id for id in before if id != leader]
    found = {
        "leader_cpu_seconds_per_100k": _HUNDRED_THOUSAND * per_command(leader, "cpu_seconds"),
        "leader_rss_anon_mib": after[leader]["rss_anon_bytes"] / 2**20,
    }
    if others:
        cpu = sum(per_command(id, "cpu_seconds") for id in others) / len(others)
        found["follower_cpu_seconds_per_100k"] = _HUNDRED_THOUSAND * cpu
        found["follower_rss_anon_mib"] = max(after[id]["rss_anon_bytes"] for id in others) / 2**20
    return found


def shared_costs(
    before: dict[str, float | None], after: dict[str, float | None], count: float
) -> dict[str, float]:
    """Return the disk and network bytes per operation for all servers together, where the kernel reports
    them.
    """
    found = {}
    for name, bytes_before in before.items():
        bytes_after = after[name]
        if count and bytes_before is not None and bytes_after is not None:
            found[f"{name}_bytes_per_command"] = (bytes_after - bytes_before) / count
    return found


def work(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Count the Python calls and instructions of a lone command, for each role."""
    return {role: total for (role,), total in counts.totals(counts.measure(subject, folder), 1).items()}


def idle(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure the percentage of a core that the leader and a follower use while the cluster is idle."""
    seconds = group.options.get("seconds", 15)
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        leader = cluster.leader()
        warm_up(cluster, leader)
        time.sleep(1)
        before = {server.id: process_metrics(server.process.pid) for server in cluster.servers}
        start = time.monotonic()
        time.sleep(seconds)
        elapsed = time.monotonic() - start
        shares = {
            server.id: 100
            * (process_metrics(server.process.pid)["cpu_seconds"] - before[server.id]["cpu_seconds"])
            for server in cluster.servers
        }
        others = [shares[id] for id in shares if id != leader.id]
        return {
            "idle-leader": {"core_percent": shares[leader.id] / elapsed},
            "idle-follower": {"core_percent": sum(others) / len(others) / elapsed},
        }


def length(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure speed and memory usage at increasing log lengths."""
    found: Metrics = {}
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        leader = cluster.leader()
        for entries in group.options["lengths"]:
            _fill(cluster, leader, entries - cluster.submitted)
            for case in (
                Case(f"one-at-{entries}", "", "clients", {"clients": 1}),
                Case(f"outstanding-at-{entries}", "", "outstanding", {"window": 1024}),
            ):
                found[case.name] = measure(cluster, leader, case, group)
            cluster.check_equal(seconds=600)
    return found


def _fill(cluster: Cluster, leader: Member, count: int, window: int = 4096) -> None:
    if count > 0:
        cluster.run(leader, _FILL_SECONDS, workload="fill", size=SIZE, count=count, window=window)


def restart(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure the time from starting a follower's process until it has applied its log, for each log length.

    The time includes the startup of the language runtime. Each length is measured first without a snapshot
    and then with one.
    """
    found: Metrics = {}
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        for entries in group.options["lengths"]:
            leader = cluster.leader()
            _fill(cluster, leader, entries - cluster.submitted)
            cluster.check_equal(seconds=3600)
            found[f"restart-{entries}"] = {"seconds": _restart_follower(cluster)}
            leader = cluster.leader()
            follower = next(server for server in cluster.servers if server.id != leader.id)
            follower.call("snapshot")
            seconds = _restart_follower(cluster, follower)
            found[f"restart-{entries}-behind-snapshot"] = {"seconds": seconds}
    return found


def _restart_follower(cluster: Cluster, follower: Member | None = None) -> float:
    leader = cluster.leader()
    if follower is None:
        follower = next(server for server in cluster.servers if server.id != leader.id)
    index = leader.call("last_index")
    follower.close()
    start = time.monotonic()
    cluster.restart(follower)
    follower.call("applied", 3600, index=index, seconds=3590)
    elapsed = time.monotonic() - start
    cluster.check_equal(seconds=3600)
    return elapsed


def catch_up(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure how long a restarted follower takes to catch up, and the leader's memory growth while it is
    down.
    """
    count = group.options["count"]
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        leader = cluster.leader()
        warm_up(cluster, leader)
        follower = next(server for server in cluster.servers if server.id != leader.id)
        follower.close()
        before = process_metrics(leader.process.pid)
        _fill(cluster, leader, count)
        index = leader.call("last_index")
        after = process_metrics(leader.process.pid)
        start = time.monotonic()
        cluster.restart(follower)
        follower.call("applied", 3600, index=index, seconds=3590)
        elapsed = time.monotonic() - start
        cluster.check_equal(seconds=600)
        metrics = {"seconds": elapsed, "per_second": count / elapsed}
        if before:
            metrics["leader_grew_mib"] = (after["rss_anon_bytes"] - before["rss_anon_bytes"]) / 2**20
        return {"catch-up": metrics}


def disturbed(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure write latency while a follower is down, while it catches up, and after it has caught up.

    ``p99_times`` is the p99 latency relative to the phase in which the follower is down.
    """
    count = group.options["count"]
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        leader = cluster.leader()
        warm_up(cluster, leader)
        follower = next(server for server in cluster.servers if server.id != leader.id)
        follower.close()
        _fill(cluster, leader, count)
        index = leader.call("last_index")
        found = {"without it": _one_at_a_time(cluster, leader, group)}
        cluster.restart(follower)
        found["while it catches up"] = _one_at_a_time(cluster, leader, group)
        if follower.call("applied", index=0, seconds=0)["count"] >= count:
            raise RuntimeError(
                "the follower caught up before the measurement ended; increase the count option"
            )
        follower.call("applied", 3600, index=index, seconds=3590)
        found["when it has"] = _one_at_a_time(cluster, leader, group)
        cluster.check_equal(seconds=600)
    base = found["without it"]["p99_us"]
    return {case: {**metrics, "p99_times": metrics["p99_us"] / base} for case, metrics in found.items()}


def _one_at_a_time(cluster: Cluster, leader: Member, group: Group) -> dict[str, float]:
    metrics = cluster.run(
        leader, workload="clients", clients=1, size=SIZE, seconds=group.seconds, warm_up=group.warm_up
    )
    return {name: metrics[name] for name in ("p50_us", "p99_us", "p999_us")}


def failover(group: Group, subject: Subject, round: int, folder: Path) -> Metrics:
    """Measure the time from killing the leader under load to the next acknowledged write."""
    rng = random.Random(f"{subject.name} {round}")
    found: Metrics = {}
    with Cluster(subject, folder, group.servers, group.config) as cluster:
        warm_up(cluster, cluster.leader())
        for kill in range(group.options["kills"]):
            leader = cluster.leader()
            others = [server for server in cluster.servers if server is not leader]
            leader.send("run", workload="outstanding", window=64, size=SIZE, seconds=60, warm_up=0)
            time.sleep(0.5 + 0.2 * rng.random())  # kill at a random point between heartbeats
            start = time.monotonic()
            leader.kill()
            found[f"failover-{kill}"] = {"seconds": first_to_write(others, leader.id, 30) - start}
            cluster.restart(leader)
            cluster.check_equal(exactly=False)
    return found


KINDS: dict[str, Callable[[Group, Subject, int, Path], Any]] = {
    "load": load,
    "work": work,
    "idle": idle,
    "length": length,
    "restart": restart,
    "catch_up": catch_up,
    "disturbed": disturbed,
    "failover": failover,
}
