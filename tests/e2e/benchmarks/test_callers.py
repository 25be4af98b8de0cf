"""A smoke test of the benchmark for concurrent callers. It asserts nothing about speed."""

import pytest

from benchmarks import callers


@pytest.mark.nightly
def test_every_case_succeeds_with_two_callers(capsys):
    callers.main(["--callers", "2"])

    lines = capsys.readouterr().out.splitlines()
    assert len(lines) > 40
    assert [line for line in lines if not line.endswith("entries")] == []
