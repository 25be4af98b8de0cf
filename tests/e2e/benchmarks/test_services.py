"""A smoke test of the benchmark for the parts of a service. It asserts nothing about speed."""

import pytest

from benchmarks.services import PARTS


@pytest.mark.nightly(promises=["commands", "snapshots"])
@pytest.mark.parametrize("name", PARTS)
def test_a_tiny_run_fills_its_table(tmp_path, name):
    header, *rows = PARTS[name](tmp_path, 0.02)

    assert len(rows) >= 2
    assert all(len(row) == len(header) and all(cell[0].isdigit() for cell in row) for row in rows)
