"""Medians, ranges and confidence intervals. All methods are exact and deterministic."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from statistics import median


@dataclass(frozen=True)
class Spread:
    """The median and the range of a metric over several rounds."""

    median: float
    low: float
    high: float
    rounds: int


def spread(values: Sequence[float]) -> Spread:
    """Return the median and the range of ``values``, which must not be empty."""
    return Spread(median(values), min(values), max(values), len(values))


def median_interval(values: Sequence[float], confidence: float = 0.95) -> tuple[float, float]:
    """Return a confidence interval for the median of ``values``.

    The interval uses order statistics, so it assumes nothing about the distribution. With too few values
    (fewer than 6 for 95%), it is their full range.
    """
    ordered = sorted(values)
    count = len(ordered)
    tail = 0.0
    cut = 0
    while cut < (count - 1) // 2:
        tail += math.comb(count, cut) / 2**count
        if 2 * tail > 1 - confidence:
            break
        cut += 1
    outermost = max(0, cut - 1)
    return ordered[outermost], ordered[count - 1 - outermost]


@dataclass(frozen=True)
class Ratio:
    """An estimated ratio to a baseline, computed from paired rounds."""

    estimate: float
    low: float
    high: float
    """The upper bound of the confidence interval that starts at ``low``."""
    confidence: float
    """The confidence level achieved, which is lower than requested if there were too few pairs."""
    pairs: int
    has_enough_pairs: bool = True
    """Whether there were enough pairs for the requested confidence level."""


def paired_ratio(pairs: Sequence[tuple[float, float]], confidence: float = 0.95) -> Ratio:
    """Estimate the ratio of the second value of each pair to the first.

    The method works on log ratios. The estimate is the median of their pairwise averages (Hodges-Lehmann),
    and the interval inverts the exact Wilcoxon signed-rank test. Both are robust against an outlier round.
    """
    logs = [math.log(new / base) for base, new in pairs]
    averages = sorted((a + b) / 2 for i, a in enumerate(logs) for b in logs[i:])
    below = _critical_rank(len(logs), confidence)
    outside = 2 * sum(_rank_sum_counts(len(logs))[:below]) / 2 ** len(logs)
    return Ratio(
        math.exp(median(averages)),
        math.exp(averages[max(0, below - 1)]),
        math.exp(averages[len(averages) - max(1, below)]),
        min(confidence, 1 - outside if below else 1 - 2 / 2 ** len(logs)),
        len(logs),
        below > 0,
    )


def _critical_rank(pairs: int, confidence: float) -> int:
    """Return the largest k for which the k-th smallest and k-th largest averages reach ``confidence``, or 0."""
    total = 0
    for cut, ways in enumerate(_rank_sum_counts(pairs)):
        total += ways
        if 2 * total / 2**pairs > 1 - confidence:
            return cut
    return 0


@cache
def _rank_sum_counts(pairs: int) -> tuple[int, ...]:
    """Return, for each possible sum, the number of subsets of the ranks 1 to ``pairs`` with that sum."""
    counts = [1]
    for rank in range(1, pairs + 1):
        longer = [*counts, *([0] * rank)]
        for i, ways in enumerate(counts):
            longer[i + rank] += ways
        counts = longer
    return tuple(counts)


FASTER = "faster"
SLOWER = "slower"
SAME = "the same"
UNDECIDED = "undecided"


def verdict(ratio: Ratio, threshold: float = 0.05) -> str:
    """Classify a ratio for which higher is better.

    Args:
        threshold: The smallest relative change that is of interest.

    Returns:
        ``FASTER`` or ``SLOWER`` if the interval excludes 1 and the estimated change exceeds ``threshold``.
        ``SAME`` if the interval lies within twice ``threshold``. Otherwise ``UNDECIDED``, which calls for
        more rounds or a quieter machine.
    """
    if not ratio.has_enough_pairs:
        return UNDECIDED
    if ratio.low > 1 and ratio.estimate > 1 + threshold:
        return FASTER
    if ratio.high < 1 and ratio.estimate < 1 / (1 + threshold):
        return SLOWER
    if ratio.low > 1 / (1 + 2 * threshold) and ratio.high < 1 + 2 * threshold:
        return SAME
    return UNDECIDED
