"""Schedule sessions so that subjects alternate, and retry sessions that fail."""

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from .plan import Group
from .results import Metrics, Results, Session
from .subjects import Subject

Measure = Callable[[Group, Subject, int, Path], Metrics]

ATTEMPTS = 3


def order(groups: list[Group]) -> Iterator[tuple[Group, int, Subject]]:
    """Yield the sessions of a plan in the order in which they run.

    Each round runs every subject once and starts with a different one, so that background load affects all
    subjects equally.
    """
    for group in groups:
        for round in range(group.rounds):
            for subject in rotated(group.subjects, round):
                yield group, round, subject


def rotated(subjects: list[Subject], round: int) -> list[Subject]:
    shift = round % len(subjects)
    return [*subjects[shift:], *subjects[:shift]]


def run(
    groups: list[Group],
    results: Results,
    measure: Measure,
    home: Path,
    log: Callable[[str], None] = print,
) -> list[Session]:
    """Run each session that is not yet in ``results``, and return those that failed ``ATTEMPTS`` times.

    Args:
        home: The parent of the servers' temporary data directories.
    """
    missing = []
    for group, round, subject in order(groups):
        if results.done(group.name, subject.name, round, group.digest()):
            continue
        start = time.monotonic()
        session = _attempt(group, subject, round, results, measure, home)
        elapsed = time.monotonic() - start
        summary = (
            f"VOID: {session.void.strip().splitlines()[-1]}"
            if session.void
            else _summarize(group, session.figures)
        )
        log(
            f"[{elapsed:5.1f} s] {group.name}, round {round + 1} of {group.rounds}, {subject.name}: {summary}"
        )
        if session.void:
            missing.append(session)
    return missing


def _attempt(
    group: Group, subject: Subject, round: int, results: Results, measure: Measure, home: Path
) -> Session:
    for _ in range(ATTEMPTS):
        folder = Path(tempfile.mkdtemp(prefix="running-", dir=home))
        metrics: Metrics = {}
        void = ""
        try:
            metrics = measure(group, subject, round, folder)
        except Exception as error:
            void = f"{type(error).__name__}: {error}"
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        session = Session(group.name, subject.name, round, group.digest(), metrics, void)
        results.add(session)
        if not void:
            break
    return session


def _summarize(group: Group, metrics: Metrics) -> str:
    """Format the main metric of each case for a progress line."""
    shown = {case.name: case.figure for case in group.cases}
    parts = []
    for name, values in metrics.items():
        for figure in (
            shown.get(name, ""),
            "seconds",
            "core_percent",
            "per_second",
            "instructions",
            "p50_us",
            "failed",
        ):
            if figure in values:
                parts.append(f"{name} {_number(values[figure])}" if figure != "failed" else f"{name} FAILED")
                break
    return ", ".join(parts)


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
