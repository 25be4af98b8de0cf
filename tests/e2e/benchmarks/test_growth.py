"""A smoke test of the benchmark for the costs that grow with a database. It asserts nothing about speed."""

import pytest

from benchmarks import growth
from benchmarks.processes import HAS_PROC


@pytest.mark.nightly
@pytest.mark.skipif(not HAS_PROC, reason="the benchmark reads /proc")
def test_a_tiny_run_reports_every_figure_for_both_sizes(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(growth, "_TIMEOUT", 120.0)

    growth.run(tmp_path, growth.Plan(rows=1000, rounds=1, trailing_logs=100))

    lines = [line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    rows = {name: (small, large) for name, small, large in lines}
    assert all(figure.endswith("from the log") for figure in rows["Shorter absence"])
    assert all(figure.endswith("from the whole database") for figure in rows["Longer absence"])
    assert "Migration that adds an index: pause" in rows
