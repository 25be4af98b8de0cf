"""Tests for medians, confidence intervals and verdicts."""

import math
import random

import pytest

from benchmarks.statistics import (
    FASTER,
    SAME,
    SLOWER,
    UNDECIDED,
    Ratio,
    median_interval,
    paired_ratio,
    spread,
    verdict,
)


def test_spread_has_median_and_range():
    found = spread([3.0, 1.0, 2.0])

    assert (found.median, found.low, found.high, found.rounds) == (2.0, 1.0, 3.0, 3)


# The expected ranks come from the binomial distribution: 2 P(X <= k) is at most 5% for X ~ B(n, 1/2).
@pytest.mark.parametrize(
    ("count", "low", "high"), [(1, 0, 0), (5, 0, 4), (6, 0, 5), (9, 1, 7), (20, 5, 14), (100, 39, 60)]
)
def test_median_interval_matches_binomial_ranks(count, low, high):
    assert median_interval(list(reversed(range(count)))) == (low, high)


def test_pairs_with_equal_ratios_give_that_ratio():
    ratio = paired_ratio([(100, 110), (10, 11), (1000, 1100), (50, 55), (1, 1.1), (2, 2.2)])

    assert ratio.estimate == pytest.approx(1.1)
    assert (ratio.low, ratio.high) == (pytest.approx(1.1), pytest.approx(1.1))


def test_too_few_pairs_lower_confidence_and_are_undecided():
    ratio = paired_ratio([(1, 2), (1, 3), (1, 4)])

    assert ratio.confidence == 0.75
    assert (ratio.low, ratio.high) == (pytest.approx(2), pytest.approx(4))
    assert verdict(ratio) == UNDECIDED


def test_outlier_round_barely_moves_estimate():
    quiet = [(100.0, 102.0 + number / 10) for number in range(9)]

    disturbed = paired_ratio([*quiet, (100.0, 20.0)])

    assert disturbed.estimate == pytest.approx(1.02, abs=0.01)


def test_interval_coverage_matches_confidence_level():
    rng = random.Random(1)
    hits = 0
    for _ in range(400):
        pairs = [(1.0, 1.1 * math.exp(rng.gauss(0, 0.1))) for _ in range(8)]
        ratio = paired_ratio(pairs)
        hits += ratio.low <= 1.1 <= ratio.high

    assert 0.92 < hits / 400 < 0.99


@pytest.mark.parametrize(
    ("low", "estimate", "high", "expected"),
    [
        (1.02, 1.10, 1.18, FASTER),
        (0.85, 0.90, 0.96, SLOWER),
        (0.97, 1.00, 1.03, SAME),
        (1.01, 1.02, 1.04, SAME),  # significant, but below the threshold
        (0.80, 0.95, 1.10, UNDECIDED),
        (0.98, 1.07, 1.16, UNDECIDED),
    ],
)
def test_verdict_accounts_for_interval_width(low, estimate, high, expected):
    assert verdict(Ratio(estimate, low, high, 0.95, 8), threshold=0.05) == expected


def test_12_percent_slowdown_is_detected_with_5_percent_noise():
    rng = random.Random(2)
    pairs = [(math.exp(rng.gauss(0, 0.05)), 0.88 * math.exp(rng.gauss(0, 0.05))) for _ in range(8)]

    assert verdict(paired_ratio(pairs)) == SLOWER


def test_noise_alone_is_rarely_reported_as_change():
    rng = random.Random(3)
    messages = [
        verdict(paired_ratio([(math.exp(rng.gauss(0, 0.1)), math.exp(rng.gauss(0, 0.1))) for _ in range(8)]))
        for _ in range(300)
    ]

    assert messages.count(SLOWER) + messages.count(FASTER) <= 300 * 0.06
