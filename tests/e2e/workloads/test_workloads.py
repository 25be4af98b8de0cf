"""Run each workload briefly under faults, and test that the checkers detect violations.

Use ``make workloads`` for longer runs.
"""

import pytest

from tests.e2e.workloads.__main__ import KINDS, run
from tests.e2e.workloads.checkers import (
    Held,
    Taken,
    check_mutual_exclusion,
    check_queue,
    check_set,
    check_transfers,
    check_watch,
)


@pytest.mark.nightly
@pytest.mark.timeout(300)  # Takes about ten seconds on an idle machine.
@pytest.mark.parametrize("kind", KINDS)
def test_invariants_hold_under_faults(kind, tmp_path):
    assert run(kind, tmp_path, seed=1, faults=2)


SEQUENTIAL = [Held(5, 1.0, 2.0), Held(9, 2.5, 2.5), Held(12, 3.0, 4.0)]


def test_lock_checker_accepts_sequential_holders():
    check_mutual_exclusion(reversed(SEQUENTIAL))


@pytest.mark.parametrize(
    ("more", "problem"),
    [
        (Held(7, 1.5, 1.6), "two holders overlapped"),
        (Held(7, 2.8, 2.9), "an older token"),
        (Held(9, 2.8, 2.9), "older"),
    ],
)
def test_lock_checker_detects_overlaps_and_stale_tokens(more, problem):
    with pytest.raises(AssertionError, match=problem):
        check_mutual_exclusion([*SEQUENTIAL, more])


@pytest.mark.parametrize(
    ("found", "problem"),
    [(["a", "b", "a"], "more than once"), (["b"], "lost"), (["a", "c"], "rejected")],
)
def test_set_checker_detects_violations(found, problem):
    check_set(["a", "b"], {"a"}, {"b"})
    check_set(["a"], {"a"}, {"b"})
    with pytest.raises(AssertionError, match=problem):
        check_set(found, {"a"}, {"b"})


def turn(at: float, attempt: int, was_done: bool | None, item: bytes = b"a") -> Taken:
    return Taken(item, attempt, Held(int(at), at, at), was_done)


@pytest.mark.parametrize(
    ("taken", "problem"),
    [
        ([], "never delivered"),
        ([turn(1, 1, False)], "never completed"),
        ([turn(1, 1, True), turn(2, 2, True)], "taken again"),
        ([turn(1, 1, False), turn(2, 1, True)], "decreasing attempt numbers"),
        ([turn(1, 1, True), turn(2, 1, True, b"c")], "rejected"),
    ],
)
def test_queue_checker_detects_violations(taken, problem):
    check_queue([turn(1, 1, False), turn(2, 2, None), turn(3, 4, True)], {b"a"}, {b"b"})
    with pytest.raises(AssertionError, match=problem):
        check_queue(taken, {b"a"}, {b"b"})


@pytest.mark.parametrize(
    ("accounts", "problem"),
    [
        ({"x": ["1"], "y": []}, "half of 1"),
        ({"x": ["1", "1"], "y": ["1"]}, "more than once"),
        ({"x": ["2"], "y": ["2"]}, "lost"),
        ({"x": ["1", "3"], "y": ["1", "3"]}, "rejected"),
    ],
)
def test_transfer_checker_detects_violations(accounts, problem):
    check_transfers({"x": ["1", "2"], "y": ["1"], "z": ["2"]}, {"1"}, {"3"})
    with pytest.raises(AssertionError, match=problem):
        check_transfers(accounts, {"1"}, {"3"})


def changes(index, is_whole=False, deletes=(), **puts):
    return {"index": index, "is_whole": is_whole, "deletes": [*deletes], "puts": puts}


EVENTS = [changes(5, True, x=[3, "1"]), changes(7, y=[6, "2"], z=[7, "3"]), changes(9, deletes=["x"])]


@pytest.mark.parametrize(
    ("events", "problem"),
    [
        (EVENTS[:2], "deletes never reported"),
        ([EVENTS[0], EVENTS[2]], "puts never reported"),
        ([*EVENTS, changes(9, z=[7, "3"])], "again"),
        ([*EVENTS, changes(7, True, y=[6, "2"], z=[7, "3"])], "went back"),
        ([*EVENTS, changes(10, **{"p/a": [10, "4"]})], "half"),
    ],
)
def test_watch_checker_detects_violations(events, problem):
    expected = {"y": [6, "2"], "z": [7, "3"]}
    check_watch(EVENTS, expected)
    check_watch([*EVENTS, changes(9, True, **expected)], expected)
    with pytest.raises(AssertionError, match=problem):
        check_watch(events, expected)
