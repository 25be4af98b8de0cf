"""Compute pyraft's results relative to other libraries in the same run, and compare them with targets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from .plan import Group
from .subjects import MIXED, PYRAFT_GRPC, PYRAFT_TCP, SUBJECTS_BY_NAME, Subject, baselines_for
from .tables import Values, failover_seconds, markdown, peak


@dataclass(frozen=True)
class Comparison:
    """A pyraft result divided by another library's result, with the target for that ratio."""

    title: str
    ratio: float
    target: float | None
    """The target ratio, or None if the ratio is only reported."""
    higher_is_better: bool = True

    @property
    def is_met(self) -> bool:
        if self.target is None:
            return True
        return self.ratio >= self.target if self.higher_is_better else self.ratio <= self.target

    def line(self) -> list[str]:
        if self.target is None:
            return [self.title, f"{self.ratio:.2f} ×", "–", "–"]
        sign = "≥" if self.higher_is_better else "≤"
        met = "yes" if self.is_met else "no"
        return [self.title, f"{self.ratio:.2f} ×", f"{sign} {self.target:g} ×", met]


def table(groups: Sequence[Group], values: Values) -> str:
    """Format the comparisons as a table, or return an empty string if there are none."""
    found = comparisons(groups, values)
    if not found:
        return ""
    return "### Comparison with other libraries\n\n" + markdown(
        [["pyraft / other library", "ratio", "target", "met"], *(each.line() for each in found)]
    )


def comparisons(groups: Sequence[Group], values: Values) -> list[Comparison]:
    """Return every comparison for which ``values`` has data."""
    found: list[Comparison] = []
    for group in groups:
        if group.name == "load":
            for ours in (each for each in group.subjects if each.library == "pyraft" and each.is_durable):
                found += _peaks(group, ours, values)
                found += _latency(group, ours, values)
                found += _clients(group, ours, values)
                found += _pysyncobj(group, ours, values)
        elif group.kind == "failover":
            found += _failover(group, values)
        elif group.name == "mixed":
            found += _mixed(group, values)
    return found


def _go_subjects(store: str) -> list[Subject]:
    """Return the hashicorp/raft subjects that use ``store``: both transports, default and tuned."""
    return [each for each in SUBJECTS_BY_NAME.values() if each.library == "hashicorp" and each.store == store]


def _best(values: Values, group: Group, subjects: Sequence[Subject], cases: Sequence[str]) -> float | None:
    """Return the highest median throughput of any of ``subjects`` in any of ``cases``."""
    found = [
        median(by_round.values())
        for subject in subjects
        for case in cases
        if (by_round := values.get((group.name, case, subject.name, "per_second")))
    ]
    return max(found, default=None)


def _median(values: Values, group: Group, subject: Subject, case: str, figure: str) -> float | None:
    by_round = values.get((group.name, case, subject.name, figure))
    return median(by_round.values()) if by_round else None


def _compare(
    title: str, ours: float | None, theirs: float | None, target: float | None, higher_is_better: bool = True
) -> list[Comparison]:
    if not ours or not theirs:
        return []
    return [Comparison(title, ours / theirs, target, higher_is_better)]


def _peaks(group: Group, ours: Subject, values: Values) -> list[Comparison]:
    found = []
    for store, target in (("boltdb", 4.0), ("wal", 2.0), ("boltdb-cached", None), ("wal-cached", 1.0)):
        theirs = max((peak(values, group, each) or 0 for each in _go_subjects(store)), default=0)
        title = f"largest throughput, {ours.title} / Go, {store.replace('-cached', ' with LogCache')}, at its best"
        found += _compare(title, peak(values, group, ours), theirs, target)
    return found


def _latency(group: Group, ours: Subject, values: Values) -> list[Comparison]:
    """Compare p50 latency with the fastest hashicorp/raft subject on the same transport."""
    found = []
    for store, targets in (("boltdb", {"tcp": 0.8, "grpc": 1.0}), ("wal", {"tcp": 1.4})):
        peers = [each for each in _go_subjects(store) if each.transport == ours.transport]
        mine, *theirs = (_median(values, group, each, "one", "p50_us") for each in (ours, *peers))
        title = (
            f"one at a time, p50, {ours.title} / Go, {store}, {'gRPC' if ours.transport == 'grpc' else 'TCP'}"
        )
        target = targets.get(ours.transport)
        found += _compare(
            title, mine, min(filter(None, theirs), default=None), target, higher_is_better=False
        )
    return found


def _clients(group: Group, ours: Subject, values: Values) -> list[Comparison]:
    found = []
    for store, targets in (("boltdb", (1.0, 1.0, 0.8)), ("wal", (1.5, 1.0, 0.6))):
        peers = _go_subjects(store)
        for number, target in zip((16, 64, 256), targets, strict=True):
            best = [_best(values, group, side, [f"clients-{number}"]) for side in ([ours], peers)]
            found += _compare(
                f"{number} blocking clients, {ours.title} / Go, {store}, at its best", *best, target
            )
        for number in (1024, 4096):
            mine = _best(values, group, [ours], [f"tasks-{number}"])
            theirs = _best(values, group, peers, [f"clients-{number}"])
            title = f"{number:,} asyncio tasks, {ours.title} / goroutines, {store}, at its best"
            found += _compare(title, mine, theirs, 1.0)
    return found


def _pysyncobj(group: Group, ours: Subject, values: Values) -> list[Comparison]:
    """Return the lowest throughput ratio over all cases that both libraries ran."""
    theirs = SUBJECTS_BY_NAME["pysyncobj-journal-tcp"]
    ratios = []
    for case in group.cases:
        pair = [_best(values, group, [side], [case.name]) for side in (ours, theirs)]
        if pair[0] and pair[1] and not case.name.startswith("busy"):
            ratios.append((pair[0] / pair[1], case.title.removesuffix(", p50")))
    if not ratios:
        return []
    ratio, title = min(ratios)
    return [Comparison(f"{ours.title} / PySyncObj, which never flushes, at worst ({title})", ratio, 3.0)]


def _failover(group: Group, values: Values) -> list[Comparison]:
    found = []
    for ours in (PYRAFT_TCP, PYRAFT_GRPC):
        theirs = SUBJECTS_BY_NAME[f"hashicorp-boltdb-{ours.transport}"]
        seconds = [failover_seconds(group, subject, values) for subject in (ours, theirs)]
        medians = [median(each) if each else None for each in seconds]
        found += _compare(f"failover, {ours.title} / {theirs.title}", *medians, 1.0, higher_is_better=False)
    return found


def _mixed(group: Group, values: Values) -> list[Comparison]:
    """Compare each mixed cluster with the slower of the two single-library clusters."""
    found = []
    for subject in MIXED:
        for case in group.cases:
            higher_is_better = case.figure == "per_second"
            mine, *theirs = (
                values.get((group.name, case.name, each.name, case.figure), {})
                for each in (subject, *baselines_for(subject))
            )
            if not mine or not all(theirs):
                continue
            medians = [median(by_round.values()) for by_round in theirs]
            slower = min(medians) if higher_is_better else max(medians)
            title = f"{case.title}, {subject.title} / the slower library alone"
            found += _compare(
                title, median(mine.values()), slower, 0.8 if higher_is_better else 1.2, higher_is_better
            )
    return found
