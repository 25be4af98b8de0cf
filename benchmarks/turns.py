"""Keep the clusters of all subjects running, and let them take short turns at each case.

The figures that a round compares are then measured seconds apart, so a drift in the machine's speed cancels out.
"""

import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from . import sessions
from .cluster import Cluster, WrongResultError
from .plan import Group
from .results import Metrics, Results, Session
from .rounds import ATTEMPTS, rotated
from .subjects import Subject
from .workloads import UnsupportedError


def run(group: Group, results: Results, home: Path, log: Callable[[str], None]) -> bool:
    """Run each round that is not yet in ``results``, and return whether all succeeded.

    A failure voids its round for all subjects, and the round is repeated on fresh clusters.
    """
    for _ in range(ATTEMPTS):
        if not _missing_rounds(group, results):
            break
        try:
            _run_on_fresh_clusters(group, results, home, log)
        except (RuntimeError, OSError, WrongResultError) as error:
            void = f"{type(error).__name__}: {error}"
            round = min(_missing_rounds(group, results), default=group.rounds - 1)
            results.add(Session(group.name, "all subjects", round, group.digest(), {}, void))
            log(f"{group.name}, round {round + 1}: VOID: {void}")
    return not _missing_rounds(group, results)


def _missing_rounds(group: Group, results: Results) -> list[int]:
    return [
        round
        for round in range(group.rounds)
        if not all(results.done(group.name, each.name, round, group.digest()) for each in group.subjects)
    ]


def _run_on_fresh_clusters(group: Group, results: Results, home: Path, log: Callable[[str], None]) -> None:
    # Otherwise, an idle cluster could compact its log during another cluster's turn.
    config = {"snapshot_threshold": 1 << 40, "snapshot_interval": 86_400.0, **group.config}
    with tempfile.TemporaryDirectory(prefix="running-", dir=home) as folder, ExitStack() as stack:
        clusters = {}
        for subject in group.subjects:
            cluster = Cluster(subject, Path(folder, subject.name), group.servers, config)
            stack.enter_context(cluster)
            sessions.warm_up(cluster, cluster.leader())
            clusters[subject] = cluster
        for round in _missing_rounds(group, results):
            start = time.monotonic()
            for subject, metrics in _run_round(group, round, clusters).items():
                results.add(Session(group.name, subject.name, round, group.digest(), metrics))
            log(f"[{time.monotonic() - start:5.1f} s] {group.name}, round {round + 1} of {group.rounds}")


def _run_round(group: Group, round: int, clusters: dict[Subject, Cluster]) -> dict[Subject, Metrics]:
    found: dict[Subject, Metrics] = {subject: {} for subject in clusters}
    for case in group.cases:
        for subject in rotated(group.subjects, round):
            cluster = clusters[subject]
            if subject.library in case.libraries:
                with suppress(UnsupportedError):
                    found[subject][case.name] = sessions.measure(cluster, cluster.leader(), case, group)
                cluster.check_equal()  # This also lets the slower follower finish before the next turn.
    return found
