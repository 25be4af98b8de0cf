"""A smoke test of the benchmark for keyed calls. It asserts nothing about speed."""

import pytest

from benchmarks.keyed_calls import run


@pytest.mark.nightly
def test_a_tiny_run_fills_its_table(tmp_path):
    assert run(tmp_path, 1, 0.05).count(" ms = ") == 24
