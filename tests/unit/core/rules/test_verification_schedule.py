"""Tests of the rules for when a server starts a verification."""

from itertools import pairwise

import pytest

from pyraft.core.rules.verification_schedule import VerificationSchedule

DAY = 86_400


def starts(schedule, hold=0, is_in_doubt=False, is_refusing=False, seconds=DAY):
    """Return the times of the runs that a server starts, each of which holds up commands for ``hold``."""
    times, now = [], 0
    while (now := now + 1) < seconds:
        if is_in_doubt and schedule.is_doubt_due(now, is_refusing):
            schedule.begin_doubt(now)
        elif schedule.is_periodic_due(now):
            schedule.begin_period(now)
        else:
            continue
        times.append(now)
        schedule.record_hold(now + hold, hold)
        schedule.record_end(now, now := now + hold)
    return times


@pytest.mark.parametrize("is_refusing", [False, True])
@pytest.mark.parametrize("hold", [0.01, 0.5, 12])
def test_commands_are_held_up_for_less_than_half_a_percent_of_the_time(hold, is_refusing):
    times = starts(VerificationSchedule(1), hold, is_refusing, is_refusing)

    assert 0.003 < len(times) * hold / DAY < 0.005


def test_fast_runs_keep_the_interval():
    assert starts(VerificationSchedule(60), seconds=200) == [60, 120, 180]
    assert starts(VerificationSchedule(0), seconds=200) == []


@pytest.mark.parametrize(("is_refusing", "longest"), [(True, 30), (False, 300)])
def test_doubt_is_decided_at_once_and_then_with_a_backoff(is_refusing, longest):
    times = starts(VerificationSchedule(0), 0, True, is_refusing, 2000)

    assert times[:4] == [1, 2, 4, 8]
    assert max(later - earlier for earlier, later in pairwise(times)) == longest


def test_slow_run_lengthens_the_pause_and_the_next_timeout():
    schedule = VerificationSchedule(1)
    assert schedule.begin_period(0) == 30
    schedule.record_end(0, 30)

    assert (schedule.is_periodic_due(149), schedule.is_periodic_due(150)) == (False, True)
    assert schedule.begin_period(150) == 120


def test_run_that_comes_early_adds_its_pause_to_the_previous_one():
    schedule = VerificationSchedule(1)
    for now in 0, 20:
        schedule.record_hold(now, 1)

    assert (schedule.is_periodic_due(439), schedule.is_periodic_due(440)) == (False, True)


def test_runs_of_an_operator_postpone_the_periodic_one_by_two_pauses_at_most():
    schedule = VerificationSchedule(1)
    for _ in range(100):
        schedule.record_hold(0, 1)

    assert schedule.is_periodic_due(440)
