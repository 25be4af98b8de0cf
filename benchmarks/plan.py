"""Benchmark plans. A plan is a list of groups, and a group runs its cases on each of its subjects."""

import hashlib
import json
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from .subjects import (
    GO,
    PYRAFT,
    PYRAFT_GRPC,
    PYRAFT_SECRET,
    PYRAFT_TCP,
    PYSYNCOBJ,
    SUBJECTS_BY_NAME,
    Subject,
)

SIZE = 128


@dataclass(frozen=True)
class Case:
    """A workload with its arguments, and the metric that the tables show for it."""

    name: str
    title: str
    workload: str
    arguments: dict[str, Any]
    figure: str = "per_second"
    """The metric to show. Higher is better for ``per_second``; the others are times, where lower is better."""
    libraries: tuple[str, ...] = ("pyraft", "hashicorp", "pysyncobj")
    on_follower: bool = False


@dataclass(frozen=True)
class Group:
    """Cases that run in sequence on a fresh cluster. One such run, for one subject and round, is a session."""

    name: str
    subjects: list[Subject]
    rounds: int
    cases: list[Case] = field(default_factory=list)
    kind: str = "load"
    """The key of the function in ``sessions.KINDS`` that runs the group."""
    servers: int = 3
    seconds: float = 1.5
    warm_up: float = 0.4
    config: dict[str, Any] = field(default_factory=dict)
    options: dict[str, Any] = field(default_factory=dict)
    takes_turns: bool = False
    """Whether the clusters keep running, and alternate after each case (see turns.py)."""

    def digest(self) -> str:
        """Return a digest of the settings that affect what a session measures."""
        own = {**asdict(replace(self, subjects=[])), "rounds": None}
        return hashlib.sha256(json.dumps(own, sort_keys=True).encode()).hexdigest()[:12]


def clients(number: int, **more: Any) -> Case:
    return Case(f"clients-{number}", f"{number:,} blocking clients", "clients", {"clients": number, **more})


def outstanding(window: int) -> Case:
    return Case(
        f"outstanding-{window}", f"one producer, {window:,} outstanding", "outstanding", {"window": window}
    )


def tasks(number: int) -> Case:
    title = f"{number:,} asyncio tasks"
    return Case(f"tasks-{number}", title, "tasks", {"clients": number}, libraries=("pyraft",))


def arrivals(rate: int) -> Case:
    title = f"{rate:,} arrivals per second, p50"
    return Case(f"arrivals-{rate}", title, "arrivals", {"rate": rate}, "p50_us", ("pyraft", "hashicorp"))


def forwarded(*cases: Case) -> list[Case]:
    """Return each case with ``forward=True``, on the leader and on a follower."""
    return [
        replace(
            case,
            name=f"{role}-{case.name}",
            title=f"forwarded by the {role}: {case.title}",
            arguments={**case.arguments, "forward": True},
            libraries=("pyraft",),
            on_follower=role == "follower",
        )
        for case in cases
        for role in ("leader", "follower")
    ]


def delayed(group: Group, milliseconds: float, **changes: Any) -> Group:
    """Return ``group`` with a delay added to each sync of each subject."""
    subjects = [replace(subject, sync_delay_ms=milliseconds) for subject in group.subjects]
    return replace(group, name=f"{group.name}-{milliseconds:g}ms", subjects=subjects, **changes)


ONE = Case("one", "one at a time, p50", "clients", {"clients": 1}, "p50_us")
BUSY = [
    Case(
        "busy", "one at a time, p50, beside a busy thread", "clients", {"clients": 1, "busy": True}, "p50_us"
    ),
    Case(
        "busy-switching",
        "the same with the switch interval of pyraft.run",
        "clients",
        {"clients": 1, "busy": True, "switch_interval": 0.001},
        "p50_us",
        ("pyraft",),
    ),
]
READS = [
    Case(
        f"{operation}-{number}",
        f"{operation}, {'one at a time, p50' if number == 1 else f'{number} blocking clients'}",
        "clients",
        {"clients": number, "operation": operation},
        "p50_us" if number == 1 else "per_second",
        libraries,
    )
    for operation, libraries in (("verify_leader", ("pyraft", "hashicorp")), ("read_index", ("pyraft",)))
    for number in (1, 64)
]
PEAK = [outstanding(1024), outstanding(8192)]
"""The windows from which a peak is taken. The libraries do not all reach theirs at the same window."""
LOAD = [ONE, *(clients(number) for number in (16, 64, 256, 1024, 4096))]
LOAD += [tasks(number) for number in (256, 1024, 4096)]
LOAD += [outstanding(window) for window in (64, 1024, 8192)]


def sizes() -> list[Case]:
    """Return latency and throughput cases for commands of 16 bytes to 256 KiB, with at most 8 MiB
    outstanding.
    """
    cases = []
    for size in (16, 128, 1024, 16 * 1024, 256 * 1024):
        text = f"{size:,} B" if size < 1024 else f"{size // 1024:,} KiB"
        window = min(1024, 8 * 1024 * 1024 // size)
        cases += [
            replace(ONE, name=f"one-{size}b", title=f"{text}: one at a time, p50"),
            replace(
                outstanding(window), name=f"outstanding-{size}b", title=f"{text}: {window:,} outstanding"
            ),
            replace(clients(64), name=f"clients-{size}b", title=f"{text}: 64 blocking clients"),
        ]
        for i in (-3, -2, -1):
            cases[i] = replace(cases[i], arguments={**cases[i].arguments, "size": size})
    return cases


def ours() -> list[Group]:
    """Return the plan that measures pyraft only, which takes about two minutes."""
    load = [case for case in LOAD if case.name not in ("clients-1024", "clients-4096", "tasks-256")]
    return [
        Group("idle", [PYRAFT_TCP, PYRAFT_GRPC], 1, kind="idle", options={"seconds": 8}),
        Group("load", [PYRAFT_TCP, PYRAFT_GRPC], 3, [*load, *BUSY], seconds=0.5, warm_up=0.2),
        Group("length", [PYRAFT_TCP], 1, kind="length", seconds=1.0, options={"lengths": [10_000, 300_000]}),
    ]


def with_peers() -> list[Group]:
    """Return the plan that compares pyraft with other libraries, which takes under 40 minutes."""
    scaled = [
        PYRAFT_TCP,
        PYRAFT_GRPC,
        SUBJECTS_BY_NAME["hashicorp-boltdb-tcp-tuned"],
        SUBJECTS_BY_NAME["hashicorp-wal-tcp-tuned"],
    ]
    return [
        Group("load", [*PYRAFT, *GO, PYSYNCOBJ], 3, [*LOAD, READS[0], BUSY[0]], seconds=1.2),
        *scaling(scaled, (1, 3, 5, 7), 3),
        failover(4),
    ]


def everything() -> list[Group]:
    """Return the full plan, which takes several hours."""
    all_subjects = list(SUBJECTS_BY_NAME.values())
    some = [
        PYRAFT_TCP,
        PYRAFT_GRPC,
        SUBJECTS_BY_NAME["hashicorp-boltdb-tcp-tuned"],
        SUBJECTS_BY_NAME["hashicorp-wal-tcp-tuned"],
    ]
    no_snapshots = {"snapshot_threshold": 1 << 40}
    lengths = [10**4, 10**5, 10**6, 10**7]
    return [
        Group(
            "idle",
            [*PYRAFT, SUBJECTS_BY_NAME["hashicorp-boltdb-tcp"], SUBJECTS_BY_NAME["hashicorp-boltdb-grpc"]],
            3,
            kind="idle",
        ),
        Group("load", all_subjects, 5, [*LOAD, *READS, *BUSY], seconds=4, warm_up=1),
        Group("lease-reads", PYRAFT, 3, READS, seconds=2, config={"lease_reads": True}),
        *scaling([*PYRAFT, *GO], (1, 3, 5, 7), 3),
        Group("sizes", [*PYRAFT, *GO], 3, sizes(), seconds=3, warm_up=1),
        failover(20),
        Group("length", some, 3, kind="length", seconds=4, config=no_snapshots, options={"lengths": lengths}),
        Group("restart", some, 3, kind="restart", config=no_snapshots, options={"lengths": lengths[:3]}),
        Group("restart-10m", some, 1, kind="restart", config=no_snapshots, options={"lengths": lengths[3:]}),
        Group("catch-up", some, 3, kind="catch_up", config=no_snapshots, options={"count": 10**6}),
        *catching_up(),
    ]


def scaling(subjects: list[Subject], servers: tuple[int, ...], rounds: int) -> list[Group]:
    cases = [ONE, clients(256), outstanding(1024)]
    return [Group(f"servers-{number}", subjects, rounds, cases, servers=number) for number in servers]


def failover(rounds: int) -> Group:
    """Return a group that kills the leader five times per session, with one-second timeouts in every library."""
    go = [SUBJECTS_BY_NAME[f"hashicorp-boltdb-{transport}"] for transport in ("tcp", "grpc")]
    timeouts = {"heartbeat_timeout": 1.0, "election_timeout": 1.0, "leader_lease_timeout": 0.5}
    subjects = [PYRAFT_TCP, PYRAFT_GRPC, *go, PYSYNCOBJ]
    return Group("failover", subjects, rounds, kind="failover", config=timeouts, options={"kills": 5})


def catching_up() -> list[Group]:
    """Return the plan that measures write latency while a follower catches up on a million entries (ten
    minutes).
    """
    return [
        Group(
            "disturbed",
            [PYRAFT_TCP, PYRAFT_GRPC],
            3,
            kind="disturbed",
            seconds=4,
            config={"snapshot_threshold": 1 << 40},
            options={"count": 10**6},
        )
    ]


def published() -> list[Group]:
    """Return the plan behind the documentation's comparison with hashicorp/raft (15 minutes)."""
    boltdb, wal, cached, cached_grpc = (
        SUBJECTS_BY_NAME[f"hashicorp-{name}-tuned"]
        for name in ("boltdb-tcp", "wal-tcp", "wal-cached-tcp", "wal-cached-grpc")
    )
    in_readme = [PYRAFT_GRPC, PYRAFT_TCP, boltdb, cached]
    short_turns = {"seconds": 0.5, "warm_up": 0.1, "takes_turns": True}
    cases = [ONE, arrivals(1000), clients(64), *PEAK]
    load = Group("load", [*in_readme, cached_grpc, wal], 9, [*cases, *forwarded(*cases)], **short_turns)
    rates = [arrivals(rate) for rate in (300, 1000, 3000, 10_000)]
    random = Group("arrivals", [PYRAFT_GRPC, cached_grpc], 9, rates, **short_turns)
    return [
        load,
        delayed(load, 2),
        random,
        delayed(random, 2),
        delayed(random, 8, cases=[arrivals(1000)], seconds=1.0, warm_up=0.2),
        # In this harness, the raft-wal servers have failed to restart after these kills.
        replace(failover(1), subjects=in_readme[:-1]),
    ]


def other() -> list[Group]:
    """Return the plan for the workloads that ``published`` leaves out."""
    both = [PYRAFT_GRPC, PYRAFT_TCP]
    subjects = [*both, SUBJECTS_BY_NAME["hashicorp-wal-tcp-tuned"]]
    large = [case for case in sizes() if case.name in ("one-16384b", "outstanding-16384b")]
    no_snapshots = {"snapshot_threshold": 1 << 40}
    return [
        Group("load", subjects, 3, [ONE, tasks(1024), *PEAK], seconds=1.0, warm_up=0.3),
        Group("other", subjects, 3, [*READS, ONE, *BUSY, *large], seconds=0.7, warm_up=0.1),
        Group("servers-5", subjects, 3, PEAK, servers=5, seconds=1.0, warm_up=0.3),
        Group("idle", both, 1, kind="idle"),
        Group("catch-up", both, 1, kind="catch_up", config=no_snapshots, options={"count": 10**6}),
    ]


def with_tls() -> list[Group]:
    """Return the plan that compares TLS from a secret with plain text (two minutes)."""
    grpc, tcp = PYRAFT_SECRET
    subjects = [PYRAFT_GRPC, grpc, PYRAFT_TCP, tcp]
    return [Group("tls", subjects, 12, [ONE, *PEAK], seconds=0.4, warm_up=0.1, takes_turns=True)]


PLANS = {
    "ours": ours,
    "peers": with_peers,
    "published": published,
    "other": other,
    "tls": with_tls,
    "all": everything,
    "catch-up": catching_up,
}
