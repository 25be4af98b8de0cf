"""Tests for the counts of calls and instructions."""

import threading

import pytest

from benchmarks import counts
from benchmarks.subjects import PYRAFT_TCP


def test_every_call_counts_the_same_instructions():
    def double(number):
        return 2 * number

    def count(calls):
        thread = threading.Thread(target=lambda: list(map(double, range(calls))), name="pyraft-n1-main")
        thread.start()
        thread.join()
        return [(name, *work) for name, function, *work in counter.take() if function.endswith("double")]

    before, counter = threading.gettrace(), counts.WorkCounter()
    try:
        [(name, calls, instructions)] = count(1)
        assert (name, calls) == ("main", 1)
        assert count(10) == [("main", 10, 10 * instructions)]
    finally:
        threading.settrace(before)


@pytest.mark.slow
def test_work_is_counted_per_command_by_role_and_thread(tmp_path):
    rows = counts.measure(PYRAFT_TCP, tmp_path, count=20)

    assert counts.totals(rows, 3)["leader", "caller", "pyraft/raft.py:Raft.apply"]["calls"] == 1
    assert "follower" in counts.report(rows)
