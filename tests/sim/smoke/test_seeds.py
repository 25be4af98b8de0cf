"""A few seeds of the simulator, small ones: drawn faults, drawn policies, all judges.

``make simulate`` runs these and all others from 0 on, for longer; ``PYRAFT_SIM_SEEDS=100:400`` does so here.
"""

from __future__ import annotations

import os

import pytest

from pyraft.testing.scenario import draw_scenario, run_scenario

SMALL = (1, 5, 9, 11)
CHOSEN = os.environ.get("PYRAFT_SIM_SEEDS")


@pytest.mark.parametrize("seed", range(*map(int, CHOSEN.split(":"))) if CHOSEN else SMALL)
def test_seed(seed):
    result = run_scenario(draw_scenario(seed, seconds=8))

    if result.failure is not None:
        raise result.failure
    assert result.operations
