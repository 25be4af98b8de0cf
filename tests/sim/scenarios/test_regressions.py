"""Replay the regression scenarios. Each file in ``regressions/`` was written by ``shrink``.

To add a scenario, run ``python -m tests.fuzz shrink --seed N --out FILE`` with a descriptive file name in
``tests/sim/scenarios/regressions/``, and describe the failure in the file's ``note`` field.
"""

from pathlib import Path

import pytest

from pyraft.core import node
from pyraft.core.rules.election import HardState
from pyraft.testing.scenario import load_scenario, run_scenario

SCENARIO_FILES = sorted((Path(__file__).parent / "regressions").glob("*.json"))


@pytest.mark.nightly
@pytest.mark.parametrize("path", SCENARIO_FILES, ids=lambda path: path.stem)
def test_regression_scenario_passes(path):
    result = run_scenario(load_scenario(path))

    if result.failure is not None:
        raise result.failure


def test_regression_scenario_fails_when_its_bug_is_reintroduced(monkeypatch):
    load = node.load_hard_state
    monkeypatch.setattr(node, "load_hard_state", lambda store: HardState(load(store).term))
    path = Path(__file__).parent / "regressions" / "vote_survives_power_loss.json"

    assert run_scenario(load_scenario(path)).invariant == "I8"


@pytest.mark.nightly
@pytest.mark.usefixtures("unconfirmed_restores")
@pytest.mark.parametrize(
    "path", [p for p in SCENARIO_FILES if "restore" in p.stem], ids=lambda path: path.stem
)
def test_restore_scenario_passes_if_the_quorum_fails_after_its_confirmation(path):
    assert run_scenario(load_scenario(path)).failure is None
