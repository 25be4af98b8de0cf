"""Tests for the step-by-step latency breakdown, which patches private methods of the library."""

import pytest

from benchmarks import steps


@pytest.mark.slow
def test_every_step_of_a_command_is_recorded(tmp_path):
    rows = steps.measure("pyraft-lmdb-tcp", tmp_path, count=20)

    assert {step for _, step, _ in rows} == {*steps.LEADER, *steps.FOLLOWER}
