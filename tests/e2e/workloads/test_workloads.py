"""Locks, queues, watches and the like keep their promises while real servers and programs are killed and frozen.

The judges can say no.  ``make workloads`` does it for as long as you like.
"""

from __future__ import annotations

import pytest

from tests.e2e.workloads.__main__ import KINDS, run
from tests.e2e.workloads.checkers import (
    Held,
    Taken,
    check_alone,
    check_followed,
    check_queue,
    check_set,
    check_transfers,
)


@pytest.mark.slow
@pytest.mark.timeout(300)  # ten seconds where nothing else runs
@pytest.mark.parametrize("kind", KINDS)
def test_promises_hold_while_servers_die(kind, tmp_path):
    assert run(kind, tmp_path, seed=1, blows=2)


ALONE = [Held(5, 1.0, 2.0), Held(9, 2.5, 2.5), Held(12, 3.0, 4.0)]


def test_one_after_the_other_is_good():
    check_alone(reversed(ALONE))


@pytest.mark.parametrize(
    ("more", "problem"),
    [(Held(7, 1.5, 1.6), "two had it"), (Held(7, 2.8, 2.9), "an older token"), (Held(9, 2.8, 2.9), "older")],
)
def test_two_that_have_it_are_found(more, problem):
    with pytest.raises(AssertionError, match=problem):
        check_alone([*ALONE, more])


@pytest.mark.parametrize(
    ("found", "problem"),
    [(["a", "b", "a"], "more than once"), (["b"], "lost"), (["a", "c"], "refused")],
)
def test_a_set_that_is_wrong_is_found(found, problem):
    check_set(["a", "b"], {"a"}, {"b"})
    check_set(["a"], {"a"}, {"b"})
    with pytest.raises(AssertionError, match=problem):
        check_set(found, {"a"}, {"b"})


def turn(at: float, attempt: int, was_done: bool | None, item: bytes = b"a") -> Taken:
    return Taken(item, attempt, Held(int(at), at, at), was_done)


@pytest.mark.parametrize(
    ("taken", "problem"),
    [
        ([], "never handed out"),
        ([turn(1, 1, False)], "never done"),
        ([turn(1, 1, True), turn(2, 2, True)], "taken again"),
        ([turn(1, 1, False), turn(2, 1, True)], "attempts"),
        ([turn(1, 1, True), turn(2, 1, True, b"c")], "refused"),
    ],
)
def test_a_queue_that_is_wrong_is_found(taken, problem):
    check_queue([turn(1, 1, False), turn(2, 2, None), turn(3, 4, True)], {b"a"}, {b"b"})
    with pytest.raises(AssertionError, match=problem):
        check_queue(taken, {b"a"}, {b"b"})


@pytest.mark.parametrize(
    ("accounts", "problem"),
    [
        ({"x": ["1"], "y": []}, "half of 1"),
        ({"x": ["1", "1"], "y": ["1"]}, "more than once"),
        ({"x": ["2"], "y": ["2"]}, "lost"),
        ({"x": ["1", "3"], "y": ["1", "3"]}, "refused"),
    ],
)
def test_transfers_that_are_wrong_are_found(accounts, problem):
    check_transfers({"x": ["1", "2"], "y": ["1"], "z": ["2"]}, {"1"}, {"3"})
    with pytest.raises(AssertionError, match=problem):
        check_transfers(accounts, {"1"}, {"3"})


def changes(index, is_whole=False, deletes=(), **puts):
    return {"index": index, "is_whole": is_whole, "deletes": [*deletes], "puts": puts}


FOLLOWED = [changes(5, True, x=[3, "1"]), changes(7, y=[6, "2"], z=[7, "3"]), changes(9, deletes=["x"])]


@pytest.mark.parametrize(
    ("told", "problem"),
    [
        (FOLLOWED[:2], "never told that they were deleted"),
        ([FOLLOWED[0], FOLLOWED[2]], "never told"),
        ([*FOLLOWED, changes(9, z=[7, "3"])], "again"),
        ([*FOLLOWED, changes(7, True, y=[6, "2"], z=[7, "3"])], "went back"),
        ([*FOLLOWED, changes(10, **{"p/a": [10, "4"]})], "half"),
    ],
)
def test_changes_that_are_told_wrongly_are_found(told, problem):
    there = {"y": [6, "2"], "z": [7, "3"]}
    check_followed(FOLLOWED, there)
    check_followed([*FOLLOWED, changes(9, True, **there)], there)
    with pytest.raises(AssertionError, match=problem):
        check_followed(told, there)
