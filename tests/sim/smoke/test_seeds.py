"""Run the beginning of a few long seeds, with random faults, random scheduling policies and all checkers.

``make simulate`` runs all seeds from 0 upward, for longer. Set ``PYRAFT_SIM_SEEDS=100:400`` to run another
range here.
"""

import os

import pytest

from pyraft.testing.scenario import run_scenario
from tests.fuzz.scenarios import draw_scenario

SMALL = (1, 5, 9, 11)
CHOSEN = os.environ.get("PYRAFT_SIM_SEEDS")


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(*map(int, CHOSEN.split(":"))) if CHOSEN else SMALL)
def test_seed(seed):
    result = run_scenario(draw_scenario(seed, seconds=8, long=1))

    if result.failure is not None:
        raise result.failure
    assert result.operations


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(*map(int, CHOSEN.split(":"))) if CHOSEN else (1, 12, 16))
def test_seed_of_the_service_workload(seed):
    result = run_scenario(draw_scenario(seed, seconds=5, workload="service", long=1))

    if result.failure is not None:
        raise result.failure
    assert result.operations
